//! Shows the progress of a backup or a restore. The CLI cannot derive that progress from the
//! transferred file, so it polls the node during the transfer.

use std::time::Duration;

use crate::client::Client;
use crate::output;
use crate::transfer::TransferProgress;
use ringfort_api::backup::Backups;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work`. `job` holds the name of a backup or restore, and a progress bar. While `work` runs,
/// that bar shows the job's progress instead of the transferred bytes.
pub(super) async fn with_job_progress<T>(
    client: &Client,
    job: Option<(String, TransferProgress)>,
    work: impl Future<Output = T>,
) -> T {
    let Some((name, mut progress)) = job else {
        return work.await;
    };
    let poll = async {
        let mut restored_bucket_count = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;

            // A failed poll is ignored, because the transfer itself reports a failure of the node.
            let Ok(Backups { machines, .. }) = client.get("/v1/backups").await else {
                continue;
            };
            let mut matching_jobs = machines
                .into_iter()
                .flat_map(|machine| machine.running)
                .filter(|it| it.name == name);
            // If two jobs have this name, it is unknown which one belongs to this command.
            let (Some(running_job), None) = (
                matching_jobs.next().filter(|it| it.percent.is_some()),
                matching_jobs.next(),
            ) else {
                continue;
            };

            if let Some(newly_restored) = running_job
                .open
                .get(restored_bucket_count..)
                .filter(|newly_restored| !newly_restored.is_empty())
            {
                progress.bar.suspend(|| {
                    output::note(format_args!("in service: {}", newly_restored.join(", ")))
                });
                restored_bucket_count = running_job.open.len();
            }
            progress.show_text(running_job.summary());
        }
    };

    tokio::select! {
        outcome = work => outcome,
        outcome = poll => outcome,
    }
}
