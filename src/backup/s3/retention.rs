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
    pub(super) fn own_backups<'l>(&self, listing: &'l Listing) -> Vec<(SavedBackup, &'l Object)> {
        let cluster = self.backups.cluster.identity.cluster.to_string();
        let parse_if_own = |it: &'l Object| {
            Some((
                BackupName::parse(&it.name)
                    .filter(|name| name.cluster == cluster)?
                    .saved,
                it,
            ))
        };
        listing.objects.iter().filter_map(parse_if_own).collect()
    }

    /// Deletes the old backups that `new_backup` pushes beyond the retention limit. Continues after
    /// a failed deletion, and returns the first error.
    pub(super) async fn prune(
        &self,
        client: &Client,
        schedule: &Schedule<S3Folder>,
        listing: &Listing,
        new_backup: SavedBackup,
    ) -> Result<(), S3Error> {
        let mut result = Ok(());
        for object in backups_to_prune(schedule, &self.own_backups(listing), new_backup) {
            result = result.and(client.delete(listing, object).await);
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
        let own_backups = self.own_backups(listing);
        let mut visible = own_backups
            .iter()
            .filter(|(_, object)| !object.is_hidden)
            .map(|(saved, _)| *saved);
        let newest_ms = schedule.newest_backup_ms(
            visible.clone().map(|saved| saved.at_ms),
            cluster.earliest_time_ms(),
        )?;
        let surplus = backups_to_prune(
            schedule,
            &own_backups,
            visible.find(|saved| saved.at_ms == newest_ms)?,
        );

        let (lock_description, (announcements, _)) = tokio::join!(
            timeout(DETAIL_TIMEOUT, client.describe_lock(surplus.last()?)),
            cluster.ask_all(DiagnosisQuery::S3Upload, DIAGNOSIS_TIMEOUT, async {
                self.announcement()
            }),
        );
        let cause = lock_description.ok().flatten().or_else(|| {
            announcements
                .into_iter()
                .find_map(|node| node.prune_failure)
        });
        let cause = cause.as_deref().unwrap_or(
            "the next upload tries to delete them, and `ringfort config test s3` shows whether the key may do that",
        );

        let size = units::size(surplus.iter().map(|object| object.bytes).sum::<u64>());
        let noun = if surplus.len() == 1 {
            "backup"
        } else {
            "backups"
        };
        Some(format!(
            "the bucket has {} {noun} ({size}) more than `backup_keep`: {cause}",
            surplus.len()
        ))
    }
}

/// The objects that `new_backup` pushes beyond the retention limit, in the order of `own_backups`.
/// A backup behind an S3 delete marker never causes a visible backup to be pruned. The hidden
/// backup is unreliable: it may be a truncated upload, and a lifecycle rule may remove it at any
/// time.
fn backups_to_prune<'l>(
    schedule: &Schedule<S3Folder>,
    own_backups: &[(SavedBackup, &'l Object)],
    new_backup: SavedBackup,
) -> Vec<&'l Object> {
    let visible = own_backups.iter().filter(|(_, object)| !object.is_hidden);
    let surplus_among_visible =
        schedule.backups_to_delete(visible.map(|(saved, _)| *saved).collect(), new_backup);
    let surplus_among_all = schedule.backups_to_delete(
        own_backups.iter().map(|(saved, _)| *saved).collect(),
        new_backup,
    );

    let is_displaced = |(saved, object): &&(SavedBackup, &Object)| {
        if object.is_hidden {
            &surplus_among_all
        } else {
            &surplus_among_visible
        }
        .contains(&saved.at_ms)
    };
    own_backups
        .iter()
        .filter(is_displaced)
        .map(|(_, object)| *object)
        .collect()
}
