//! Shows the progress of a backup or a restore. The CLI cannot derive that progress from the
//! transferred file, so it polls the node during the transfer.

use std::time::Duration;

use crate::client::Client;
use crate::output;
use crate::transfer::TransferProgress;
use ringfort_api::backup::Backups;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work`, a file transfer. For a backup or restore, `job` holds its name and the transfer's
/// progress bar. The bar then shows the progress of the backup or restore instead of the
/// transferred bytes.
pub(super) async fn with_job_progress<T>(
    client: &Client,
    job: Option<(String, TransferProgress)>,
    work: impl Future<Output = T>,
) -> T {
    let Some((job_name, mut progress)) = job else {
        return work.await;
    };
    let poll_loop = async {
        let mut restored_bucket_count = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;

            // Ignore a failed poll. If the node has failed, the transfer itself reports the error.
            let Ok(Backups { machines, .. }) = client.get("/v1/backups").await else {
                continue;
            };
            let mut matching_jobs = machines
                .into_iter()
                .flat_map(|machine| machine.running)
                .filter(|it| it.name == job_name);
            // Skip this update if the job has reported no percentage yet. Also skip it if several
            // jobs have this name, because any of them could be the one that this command started.
            let (Some(running_job), None) = (
                matching_jobs.next().filter(|it| it.percent.is_some()),
                matching_jobs.next(),
            ) else {
                continue;
            };

            if let Some(newly_restored_buckets) = running_job
                .open
                .get(restored_bucket_count..)
                .filter(|newly_restored_buckets| !newly_restored_buckets.is_empty())
            {
                progress.bar.suspend(|| {
                    output::note(format_args!(
                        "in service: {}",
                        newly_restored_buckets.join(", ")
                    ))
                });
                restored_bucket_count = running_job.open.len();
            }
            progress.show_job_status(running_job.summary());
        }
    };

    tokio::select! {
        outcome = work => outcome,
        outcome = poll_loop => outcome,
    }
}
