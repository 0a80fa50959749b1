//! Prints the log of the JavaScript app that runs in the cluster.

use std::time::Duration;

use serde_json::json;

use crate::client::Client;
use crate::output::{self, CommandResult};
use ringfort_apps::log::{Line, LogView};

const LOG_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Formats a log entry. Continuation lines are indented, so that untrusted text with a newline
/// cannot pass for a separate entry.
pub(crate) fn format_log_line(
    Line {
        at,
        machine,
        version,
        level,
        text,
    }: &Line,
) -> String {
    format!(
        "{at} {machine} {version} {level}: {}",
        text.replace('\n', "\n  ")
    )
}

pub(crate) async fn print_logs(client: &Client, follow: bool, as_json: bool) -> CommandResult {
    let mut previous_page = LogView::default();
    loop {
        let page: LogView = client
            .get(&format!("/v1/app/logs?after={}", previous_page.next))
            .await?;
        for unresponsive_machine in page
            .unanswered
            .iter()
            .filter(|machine| !previous_page.unanswered.contains(machine))
        {
            output::note(format_args!(
                "{} is left out: {}",
                unresponsive_machine.machine, unresponsive_machine.why
            ));
        }
        for line in &page.lines {
            if as_json {
                output::line(json!(line).to_string());
            } else {
                output::line(format_log_line(line));
            }
        }

        if !follow {
            return Ok(());
        }
        previous_page = page;
        tokio::time::sleep(LOG_POLL_INTERVAL).await;
    }
}
