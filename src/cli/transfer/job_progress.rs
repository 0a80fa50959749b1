//! Shows the progress of a backup or a restore. The command cannot see the file's size and content,
//! so it polls the node during the transfer.

use std::time::Duration;

use crate::client::Client;
use crate::output;
use crate::transfer::TransferProgress;
use ringfort_api::backup::Backups;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work`, and meanwhile shows the node's job of this name in place of the transferred bytes.
pub(super) async fn with_job_progress<T>(
    client: &Client,
    job: Option<(String, TransferProgress)>,
    work: impl Future<Output = T>,
) -> T {
    let Some((name, mut progress)) = job else {
        return work.await;
    };
    let poll = async {
        let mut opened_count = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;

            // If the node fails, the transfer reports that.
            let Ok(Backups { machines, .. }) = client.get("/v1/backups").await else {
                continue;
            };
            let mut matching = machines
                .into_iter()
                .flat_map(|machine| machine.running)
                .filter(|it| it.name == name);
            // If two jobs have this name, it is unknown which one belongs to this command.
            let (Some(running), None) = (
                matching.next().filter(|it| it.percent.is_some()),
                matching.next(),
            ) else {
                continue;
            };

            if let Some(newly_opened) = running
                .open
                .get(opened_count..)
                .filter(|newly_opened| !newly_opened.is_empty())
            {
                progress.bar.suspend(|| {
                    output::note(format_args!("in service: {}", newly_opened.join(", ")))
                });
                opened_count = running.open.len();
            }
            progress.show_text(running.summary());
        }
    };

    tokio::select! {
        outcome = work => outcome,
        outcome = poll => outcome,
    }
}
