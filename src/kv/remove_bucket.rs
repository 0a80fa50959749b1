//! Removes a bucket. Each node then deletes the bucket's data in the background
//! (`cluster::handoff::removal`).

use crate::Keys;
use ringfort_base::time::WallTime;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::app::DeclaredBuckets;
use ringfort_proto::control::Command;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

impl Keys {
    /// Removes a bucket with all its data, and cancels any unfinished restore of the bucket.
    /// Refuses to remove a bucket that the deployed app declares.
    ///
    /// `app_buckets` are the buckets that the app declares. The caller must pass them, because the
    /// cluster's replicated state does not list them before version 4 of its data format.
    pub async fn remove_bucket(
        &self,
        caller: &Caller,
        name: &str,
        app_buckets: &DeclaredBuckets,
    ) -> Result<(), NodeError> {
        match self.0.control.find_bucket(name).await {
            Ok(_) => {
                self.0
                    .control
                    .state()
                    .check_not_declared_by_app(app_buckets, name)?;
                self.0
                    .control
                    .submit(
                        caller,
                        Command::RemoveBucket {
                            name: name.to_owned(),
                        },
                    )
                    .await?;
            }
            // A restore is about to create this bucket. Only the restore needs to be cancelled.
            Err(NodeError::Restoring { .. }) => {}
            Err(error) => return Err(error),
        }

        let restore = self
            .0
            .control
            .state()
            .unfinished_restores()
            .find(|restore| restore.closed_buckets.contains(name));
        if let Some(restore) = restore {
            let cancel_command = restore.open_buckets_command(|bucket_name| bucket_name != name);
            self.0
                .control
                .submit_with_record(
                    caller,
                    AuditAction::Restore,
                    format!("gives up the restore of `{name}`"),
                    cancel_command,
                )
                .await?;
        }

        tracing::info!(
            bucket = name,
            at = WallTime::now().rfc3339(),
            "bucket removed"
        );
        Ok(())
    }
}
