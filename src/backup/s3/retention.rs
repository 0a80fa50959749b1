//! Deletes the backups in S3 that the schedule no longer keeps, and explains why some of them stay.

use std::time::Duration;

use tokio::time::timeout;

use super::client::Client;
use super::error::S3Error;
use super::objects::{Listing, Object};
use super::{BackupName, S3Backups};
use ringfort_base::units;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::kv::backup::{Saved, Schedule};
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::settings::s3::S3Folder;

/// The timeout for a request that only adds detail to a note. A console page waits for it.
const DETAIL_TIMEOUT: Duration = Duration::from_secs(2);

impl S3Backups {
    pub(super) fn own_backups<'l>(&self, listing: &'l Listing) -> Vec<(Saved, &'l Object)> {
        let cluster = self.backups.cluster.who.cluster.to_string();
        let own = |it: &'l Object| {
            Some((
                BackupName::parse(&it.name)
                    .filter(|name| name.cluster == cluster)?
                    .saved,
                it,
            ))
        };
        listing.objects.iter().filter_map(own).collect()
    }

    /// Deletes the backups that `new` displaces. Tries all of them, and returns the first error.
    pub(super) async fn prune(
        &self,
        client: &Client,
        schedule: &Schedule<S3Folder>,
        listing: &Listing,
        new: Saved,
    ) -> Result<(), S3Error> {
        let mut pruned = Ok(());
        for object in displaced(schedule, &self.own_backups(listing), new) {
            pruned = pruned.and(client.delete(listing, object).await);
        }
        pruned
    }

    /// What an admin should know about a listing, whose objects are sorted from the newest to the
    /// oldest.
    pub(super) async fn notes(
        &self,
        client: &Client,
        schedule: &Schedule<S3Folder>,
        listing: &mut Listing,
    ) -> Vec<String> {
        if listing.lacks_versions()
            && let Some(object) = listing.objects.first()
            && let Ok(Ok(headers)) = timeout(DETAIL_TIMEOUT, client.head(object)).await
        {
            listing.detect_versioning(&headers);
        }
        listing
            .warning()
            .into_iter()
            .chain(self.explain_surplus(client, schedule, listing).await)
            .collect()
    }

    /// Explains the backups beyond `backup_keep`. They are counted in the listing, so every node
    /// finds them, also after a restart.
    async fn explain_surplus(
        &self,
        client: &Client,
        schedule: &Schedule<S3Folder>,
        listing: &Listing,
    ) -> Option<String> {
        let cluster = &self.backups.cluster;
        let own = self.own_backups(listing);
        let mut visible = own
            .iter()
            .filter(|(_, object)| !object.is_hidden)
            .map(|(saved, _)| *saved);
        let newest_ms =
            schedule.newest(visible.clone().map(|saved| saved.at_ms), cluster.time_ms())?;
        let surplus = displaced(
            schedule,
            &own,
            visible.find(|saved| saved.at_ms == newest_ms)?,
        );

        let (lock, (nodes, _)) = tokio::join!(
            timeout(DETAIL_TIMEOUT, client.describe_lock(surplus.last()?)),
            cluster.ask_all(DiagnosisQuery::S3Upload, DIAGNOSIS_TIMEOUT, async {
                self.announcement()
            }),
        );
        let cause = lock
            .ok()
            .flatten()
            .or_else(|| nodes.into_iter().find_map(|node| node.prune_failure));
        let cause = cause.as_deref().unwrap_or(
            "the next upload tries to delete them, and `ringfort config test s3` shows whether the key may do that",
        );

        let size = units::size(surplus.iter().map(|object| object.bytes).sum::<u64>());
        let files = if surplus.len() == 1 {
            "backup"
        } else {
            "backups"
        };
        Some(format!(
            "the bucket has {} {files} ({size}) more than `backup_keep`: {cause}",
            surplus.len()
        ))
    }
}

/// The objects that `new` displaces, in the order of `own`. A hidden one displaces no visible one:
/// it may be a truncated upload, and a lifecycle rule may remove it at any time.
fn displaced<'l>(
    schedule: &Schedule<S3Folder>,
    own: &[(Saved, &'l Object)],
    new: Saved,
) -> Vec<&'l Object> {
    let visible = own.iter().filter(|(_, object)| !object.is_hidden);
    let among_visible = schedule.displaced_by(visible.map(|(saved, _)| *saved).collect(), new);
    let among_all = schedule.displaced_by(own.iter().map(|(saved, _)| *saved).collect(), new);

    let is_displaced = |(saved, object): &&(Saved, &Object)| {
        if object.is_hidden {
            &among_all
        } else {
            &among_visible
        }
        .contains(&saved.at_ms)
    };
    own.iter()
        .filter(is_displaced)
        .map(|(_, object)| *object)
        .collect()
}
