//! Shows how far a backup or a restore is. Only the node knows, because the file's size and content
//! are hidden from the command. So it is polled beside the transfer.

use std::time::Duration;

use crate::client::Client;
use crate::output;
use crate::transfer::Progress;
use ringfort_api::backup::Backups;

const POLL_EVERY: Duration = Duration::from_secs(1);

/// Runs `work`, and meanwhile shows the node's job of this name in place of the transferred bytes.
pub(crate) async fn showing<T>(
    client: &Client,
    job: Option<(String, Progress)>,
    work: impl Future<Output = T>,
) -> T {
    let Some((name, mut progress)) = job else {
        return work.await;
    };
    let poll = async {
        let mut opened = 0;
        loop {
            tokio::time::sleep(POLL_EVERY).await;

            // The transfer itself reports a node that fails.
            let Ok(Backups { machines, .. }) = client.get("/v1/backups").await else {
                continue;
            };
            let mut all = machines
                .into_iter()
                .flat_map(|machine| machine.running)
                .filter(|it| it.name == name);
            // With two of one name, it is not known which is this command's.
            let (Some(running), None) = (all.next().filter(|it| it.percent.is_some()), all.next())
            else {
                continue;
            };

            if let Some(new) = running.open.get(opened..).filter(|new| !new.is_empty()) {
                progress
                    .bar
                    .suspend(|| output::note(format_args!("in service: {}", new.join(", "))));
                opened = running.open.len();
            }
            progress.show_text(running.summary());
        }
    };

    tokio::select! {
        outcome = work => outcome,
        outcome = poll => outcome,
    }
}
