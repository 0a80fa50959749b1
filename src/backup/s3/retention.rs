//! Deletes the backups in S3 that exceed the retention limit, and explains why some could not be
//! deleted.

use std::time::Duration;

use tokio::time::timeout;

use super::client::Client;
use super::error::S3Error;
use super::objects::{Listing, Object};
use super::{BackupName, S3Backups};
use ringfort_base::units;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::kv::backup::{SavedBackup, Schedule};
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::settings::s3::S3Folder;

/// The timeout for an S3 request that only adds detail to a warning. It is short, because a page of
/// the web console waits for the result.
const DETAIL_TIMEOUT: Duration = Duration::from_secs(2);

impl S3Backups {
    /// The backups in `listing` that this cluster made. Other clusters may use the same folder.
    pub(super) fn this_cluster_backups<'l>(
        &self,
        listing: &'l Listing,
    ) -> Vec<(SavedBackup, &'l Object)> {
        let cluster_id = self.backups.cluster.identity.cluster.to_string();
        let parse_if_this_cluster = |object: &'l Object| {
            Some((
                BackupName::parse(&object.name)
                    .filter(|name| name.cluster == cluster_id)?
                    .summary,
                object,
            ))
        };
        listing
            .objects
            .iter()
            .filter_map(parse_if_this_cluster)
            .collect()
    }

    /// Deletes the old backups that exceed the retention limit now that `new_backup` exists.
    /// Continues after a failed deletion, and returns the first error.
    pub(super) async fn prune(
        &self,
        client: &Client,
        schedule: &Schedule<S3Folder>,
        listing: &Listing,
        new_backup: SavedBackup,
    ) -> Result<(), S3Error> {
        let mut result = Ok(());
        for object in backups_to_prune(schedule, &self.this_cluster_backups(listing), new_backup) {
            // Delete the full backup last, because its incremental backups can be found only
            // through its name.
            let delete = async {
                client.delete_increments(&object.name).await?;
                client.delete(listing, object).await
            };
            result = result.and(Box::pin(delete).await);
        }
        result
    }

    /// Returns the warnings to show beside a listing. The listing's objects must be sorted newest
    /// first.
    pub(super) async fn listing_warnings(
        &self,
        client: &Client,
        schedule: &Schedule<S3Folder>,
        listing: &mut Listing,
    ) -> Vec<String> {
        if listing.has_version_listing_failed()
            && let Some(object) = listing.objects.first()
            && let Ok(Ok(headers)) = timeout(DETAIL_TIMEOUT, client.fetch_headers(object)).await
        {
            listing.detect_versioning(&headers);
        }
        listing
            .warning()
            .into_iter()
            .chain(self.explain_surplus(client, schedule, listing).await)
            .collect()
    }

    /// Explains why there are more backups than the setting `backup_keep` allows. The surplus is
    /// computed from the listing, so every node can report it, even after a restart.
    async fn explain_surplus(
        &self,
        client: &Client,
        schedule: &Schedule<S3Folder>,
        listing: &Listing,
    ) -> Option<String> {
        let cluster = &self.backups.cluster;
        let cluster_backups = self.this_cluster_backups(listing);
        let mut visible_backups = cluster_backups
            .iter()
            .filter(|(_, object)| !object.is_hidden)
            .map(|(summary, _)| *summary);
        let newest_ms = schedule.newest_backup_ms(
            visible_backups.clone().map(|summary| summary.started_at_ms),
            cluster.earliest_time_ms(),
        )?;
        let surplus_backups = backups_to_prune(
            schedule,
            &cluster_backups,
            visible_backups.find(|summary| summary.started_at_ms == newest_ms)?,
        );

        let (lock_description, (upload_reports, _)) = tokio::join!(
            timeout(
                DETAIL_TIMEOUT,
                client.describe_lock(surplus_backups.last()?)
            ),
            cluster.query_all(DiagnosisQuery::S3Upload, DIAGNOSIS_TIMEOUT, async {
                self.announcement()
            }),
        );
        let cause = lock_description.ok().flatten().or_else(|| {
            upload_reports
                .into_iter()
                .find_map(|report| report.prune_failure)
        });
        let cause = cause.as_deref().unwrap_or(
            "the next upload tries to delete them, and `ringfort config test s3` shows whether the key may do that",
        );

        let size = units::size(
            surplus_backups
                .iter()
                .map(|object| object.bytes)
                .sum::<u64>(),
        );
        let noun = if surplus_backups.len() == 1 {
            "backup"
        } else {
            "backups"
        };
        Some(format!(
            "the bucket has {} {noun} ({size}) more than `backup_keep`: {cause}",
            surplus_backups.len()
        ))
    }
}

/// The backups that exceed the retention limit now that `new_backup` exists, in the order of
/// `cluster_backups`.
///
/// A hidden backup (one behind an S3 delete marker) never causes a visible backup to be deleted.
/// Hidden backups are unreliable: one may be a truncated upload, and an S3 lifecycle rule may
/// remove it at any time.
fn backups_to_prune<'l>(
    schedule: &Schedule<S3Folder>,
    cluster_backups: &[(SavedBackup, &'l Object)],
    new_backup: SavedBackup,
) -> Vec<&'l Object> {
    let visible_backups = cluster_backups
        .iter()
        .filter(|(_, object)| !object.is_hidden);
    let surplus_among_visible = schedule.backups_to_delete(
        visible_backups.map(|(summary, _)| *summary).collect(),
        new_backup,
    );
    let surplus_among_all = schedule.backups_to_delete(
        cluster_backups
            .iter()
            .map(|(summary, _)| *summary)
            .collect(),
        new_backup,
    );

    let is_surplus = |(summary, object): &&(SavedBackup, &Object)| {
        if object.is_hidden {
            &surplus_among_all
        } else {
            &surplus_among_visible
        }
        .contains(&summary.started_at_ms)
    };
    cluster_backups
        .iter()
        .filter(is_surplus)
        .map(|(_, object)| *object)
        .collect()
}
