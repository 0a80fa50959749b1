//! Makes a former primary the standby. It may hold writes that the new primary never received, and a
//! merge would keep them. So it takes three steps, each of which can be repeated:
//!
//! 1. It saves the keys that changed after the last increment that the new primary has.
//! 2. It removes those keys from all its nodes.
//! 3. It fetches those keys from the new primary.
//!
//! All other keys are as they were at the takeover, so it can then follow from there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::StandbyService;
use super::connection::Connection;
use super::pages::{decode_objects, objects_of};
use super::transfer::PAGE_BYTES_TARGET;
use crate::dialer::unexpected_response_error;
use ringfort_base::id::BucketId;
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::change_log::entry::EntryId;
use ringfort_proto::control::{Command, State};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisResponse};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::standby::divergence::{self, Divergence};
use ringfort_proto::standby::exchange::{Call, Comparison, Reply};
use ringfort_proto::standby::{Former, Pages, SavedKeys, StandbyCommand};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::json_response;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;
use ringfort_store::partition::Decision;

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const READ_KEYS_MAX: usize = 2048;

/// Keys that must be replaced with the new primary's.
#[derive(Default)]
struct Changes {
    unsent: Vec<(IndexKey, Object)>,
    /// Their last write did arrive, so they are not exported.
    stale: Vec<(IndexKey, Object)>,
}

/// The names under which unsent writes are exported. Other buckets are internal.
fn exported_bucket_names(state: &State) -> BTreeMap<BucketId, String> {
    let mut names = BTreeMap::new();
    for (name, bucket) in state.visible_buckets() {
        names.insert(bucket.id, name.clone());
        if let Some((_, strong_bucket)) = state.strong_fields(bucket.id) {
            names.insert(strong_bucket.id, format!("{name}/strong"));
        }
    }
    names
}

impl StandbyService {
    /// Lets this former primary rejoin. The worker then takes the steps.
    pub async fn begin_rejoin(&self, caller: &Caller) -> Result<(), NodeError> {
        self.check_all_machines_are_ready()?;
        self.control
            .submit(caller, Command::Standby(StandbyCommand::BeginRejoin))
            .await
            .map(drop)
    }

    fn former(&self) -> Result<Former, NodeError> {
        let former = self.control.state().sections.standby.former().cloned();
        former.ok_or_else(|| NodeError::conflict("this site has rejoined already"))
    }

    pub(super) async fn rejoin(&self, connection: &mut Connection) -> Result<(), NodeError> {
        self.control.raft.catch_up().await?;
        self.check_all_machines_are_ready()?;

        // A site that the primary has removed cannot rejoin, but its unsent writes are still saved.
        let status = self.call(connection, Call::Status).await;
        let primary = match &status {
            Ok(_) => Some(&mut *connection),
            Err(_) if connection.is_unpaired() => None,
            Err(_) => return status.map(drop),
        };

        let former = self.former()?;
        let SavedKeys { pages, .. } = match former.changed_keys {
            Some(saved_keys) => saved_keys,
            None => self.save_changed_keys(primary, &former).await?,
        };
        if status.is_err() {
            return Err(NodeError::conflict(
                "the primary has removed this site; run `ringfort standby unsent`, and then erase its machines",
            ));
        }

        let layout_version = self.remove_changed_keys(pages).await?;
        for page_number in 0..pages.count {
            self.refetch_page(connection, pages, page_number).await?;
        }
        self.propose(StandbyCommand::FinishRejoin { layout_version })
            .await?;

        let state = self.control.state();
        if state
            .sections
            .standby
            .unsent
            .iter()
            .all(|it| it.pages != pages)
        {
            self.delete_pages(pages).await;
        }
        Ok(())
    }

    async fn save_changed_keys(
        &self,
        primary: Option<&mut Connection>,
        former: &Former,
    ) -> Result<SavedKeys, NodeError> {
        let mut saved_keys = SavedKeys {
            pages: Pages {
                id: random_u64(),
                count: 0,
            },
            visible_key_count: 0,
            since_ms: former.takeover.moment_ms,
        };
        if let Err(error) = self
            .write_changed_keys(primary, former, &mut saved_keys)
            .await
        {
            self.delete_pages(saved_keys.pages).await;
            return Err(error);
        }

        self.propose(StandbyCommand::RecordChangedKeys(saved_keys))
            .await?;
        Ok(saved_keys)
    }

    async fn write_changed_keys(
        &self,
        mut primary: Option<&mut Connection>,
        former: &Former,
        saved_keys: &mut SavedKeys,
    ) -> Result<(), NodeError> {
        let snapshot = self.kv.take_snapshot(&BTreeSet::new()).await?;
        let bucket_names = exported_bucket_names(&snapshot.view.state);
        let cursor = former.takeover.received_cursor.clone();
        let mut increment = Increment::for_standby(&self.kv, &snapshot, cursor, None);

        let mut changes = Changes::default();
        let mut is_exhausted = false;
        while !is_exhausted {
            match (increment.next_batch(|_| true).await?, &mut primary) {
                (Some(batch), Some(primary)) => {
                    let takeover = (&*snapshot.view, saved_keys.since_ms);
                    self.classify(primary, takeover, batch, &mut changes)
                        .await?;
                }
                (Some(batch), None) => changes.unsent.extend(batch),
                (None, _) => is_exhausted = true,
            }

            let no_names = BTreeMap::new();
            for (changes, names) in [
                (&mut changes.unsent, &bucket_names),
                (&mut changes.stale, &no_names),
            ] {
                let bytes: usize = changes.iter().map(|(_, object)| object.approx_size()).sum();
                if bytes >= PAGE_BYTES_TARGET || (is_exhausted && bytes > 0) {
                    let mut page = objects_of(changes);
                    page.bucket_names.clone_from(names);
                    let visible_keys = changes
                        .drain(..)
                        .filter(|(key, _)| names.contains_key(&key.bucket()));
                    saved_keys.visible_key_count += visible_keys.count() as u64;
                    self.append_page(&mut saved_keys.pages, &page, None).await?;
                }
            }
        }

        if increment.has_all_members() {
            Ok(())
        } else {
            Err(NodeError::conflict(
                "a machine did not list its unsent writes",
            ))
        }
    }

    /// Adds the keys of `batch` that differ from the new primary's to `changes`. After a crash, a node
    /// lists everything that it has replayed from its journal, so most are equal and are not fetched.
    async fn classify(
        &self,
        connection: &mut Connection,
        (view, moment_ms): (&View, u64),
        batch: Vec<(IndexKey, Object)>,
        changes: &mut Changes,
    ) -> Result<(), NodeError> {
        if batch.is_empty() {
            return Ok(());
        }

        let fingerprints = batch
            .iter()
            .map(|(key, object)| (WireKey::from(key), object.fingerprint()));
        let call = Call::Compare(fingerprints.collect());
        let Reply::Compared(comparisons) = self.call(connection, call).await? else {
            return Err(unexpected_response_error());
        };
        if comparisons.len() != batch.len() {
            return Err(unexpected_response_error());
        }

        let mut keys = Vec::new();
        for ((key, _), comparison) in batch.iter().zip(&comparisons) {
            keys.extend((*comparison == Comparison::Different).then(|| WireKey::from(key)));
        }
        let mut remote_objects = BTreeMap::new();
        while !keys.is_empty() {
            remote_objects.extend(self.read_first_keys(connection, &mut keys).await?);
        }

        for ((key, local), comparison) in batch.into_iter().zip(comparisons) {
            let divergence = match (
                comparison,
                remote_objects.get(&key),
                view.bucket_info(key.bucket()),
            ) {
                (Comparison::Equal, ..) => Divergence::None,
                (Comparison::NoBucket, ..) => divergence::without_bucket(&local, moment_ms),
                (Comparison::Different, Some(remote), Some(bucket)) => {
                    divergence::between(&local, remote, bucket.kind)
                }
                (Comparison::Different, ..) => Divergence::Unsent,
            };
            match divergence {
                Divergence::None => {}
                Divergence::Stale => changes.stale.push((key, local)),
                Divergence::Unsent => changes.unsent.push((key, local)),
            }
        }
        Ok(())
    }

    /// Fetches the primary's objects for the first of `keys`, and removes those from `keys`.
    async fn read_first_keys(
        &self,
        connection: &mut Connection,
        keys: &mut Vec<WireKey>,
    ) -> Result<Vec<(IndexKey, Object)>, NodeError> {
        let Reply::Objects {
            key_count,
            mut objects,
        } = self.call(connection, Call::Read(keys.clone())).await?
        else {
            return Err(unexpected_response_error());
        };

        let key_count = usize::try_from(key_count)
            .ok()
            .filter(|count| (1..=keys.len()).contains(count));
        keys.drain(..key_count.ok_or_else(unexpected_response_error)?);
        objects.wall_ms = WallTime::now().as_millis();
        decode_objects(&objects)
    }

    /// Removes the keys from all nodes, and returns the layout version of the last pass.
    ///
    /// During a pass, repair may copy a key back to a node that has removed it. So passes are
    /// repeated until one finds no key. The epochs are raised before each, which makes the nodes
    /// refuse any copy that is still in flight.
    async fn remove_changed_keys(&self, pages: Pages) -> Result<u64, NodeError> {
        loop {
            self.propose(StandbyCommand::RaiseEpochs).await?;
            let view = self.control.view();
            let (view_index, layout_version) = (view.index, view.state.layout.version);

            let mut removed_count = 0;
            for page_number in 0..pages.count {
                let query = DiagnosisQuery::RemoveChangedKeys {
                    page_number,
                    view_index,
                    layout_version,
                };
                let (counts, unanswered) = self
                    .cluster
                    .query_all(query, REMOVAL_TIMEOUT, async { 0 })
                    .await;
                if let Some(peer) = unanswered.first() {
                    return Err(NodeError::conflict(format!(
                        "{} did not remove its unsent writes: {}",
                        peer.machine, peer.why
                    )));
                }
                removed_count += counts.iter().sum::<usize>();
                removed_count += self
                    .remove_page_locally(page_number, layout_version)
                    .await?;
            }
            if removed_count == 0 {
                return Ok(layout_version);
            }
        }
    }

    /// Responds to a peer's `DiagnosisQuery::RemoveChangedKeys`.
    pub async fn handle_removal_request(
        &self,
        page_number: u32,
        view_index: u64,
        layout_version: u64,
    ) -> DiagnosisResponse {
        self.control
            .wait_for_index(view_index, MonotonicTime::now() + REMOVAL_TIMEOUT)
            .await;
        match self.remove_page_locally(page_number, layout_version).await {
            Ok(removed_count) => json_response(&removed_count),
            Err(error) => DiagnosisResponse::Refused(error.to_string()),
        }
    }

    async fn keys_of_page(
        &self,
        pages: Pages,
        page_number: u32,
    ) -> Result<Vec<IndexKey>, NodeError> {
        let changes = decode_objects(&self.read_page(pages, page_number).await?)?;
        Ok(changes.into_iter().map(|(key, _)| key).collect())
    }

    async fn remove_page_locally(
        &self,
        page_number: u32,
        layout_version: u64,
    ) -> Result<usize, NodeError> {
        let saved_keys = self.former()?.changed_keys.ok_or(NodeError::Busy)?;
        let keys = self.keys_of_page(saved_keys.pages, page_number).await?;

        let (store, control) = (Arc::clone(&self.store), Arc::clone(&self.control));
        let submit_removals = move || {
            let mut pending_commits = Vec::new();
            for key in keys {
                // With a later version, another attempt may have fetched the key already.
                let is_current = control.view().state.layout.version == layout_version;
                if !is_current {
                    return Err(NodeError::Busy);
                }

                let (pending_commit, ()) = store.update(&key, |object, _| match object {
                    Some(_) => Decision::Remove(()),
                    None => Decision::Keep(()),
                })?;
                pending_commits.extend(pending_commit);
            }
            Ok(pending_commits)
        };

        let pending_commits =
            worker::run_blocking("removing unsent writes", submit_removals).await?;
        let removed_count = pending_commits.len();
        for pending_commit in pending_commits {
            pending_commit.wait_durable().await?;
        }
        Ok(removed_count)
    }

    async fn refetch_page(
        &self,
        connection: &mut Connection,
        pages: Pages,
        page_number: u32,
    ) -> Result<(), NodeError> {
        let discarded = decode_objects(&self.read_page(pages, page_number).await?)?;
        let keys = Vec::from_iter(discarded.iter().map(|(key, _)| key.clone()));
        self.refetch(connection, &keys).await?;

        // A change log's entries are removed without a tombstone, so only its progress tells of them.
        for (key, object) in discarded {
            if let Some(segment) = divergence::progress_segment(&key) {
                let current = self.kv.read_key(&key, None).await?;
                let trimmed = divergence::trimmed_entries(&object, current.as_deref());
                let keys = Vec::from_iter(
                    trimmed
                        .iter()
                        .map(|number| EntryId { segment, number }.index_key()),
                );
                self.refetch(connection, &keys).await?;
            }
        }
        Ok(())
    }

    async fn refetch(
        &self,
        connection: &mut Connection,
        keys: &[IndexKey],
    ) -> Result<(), NodeError> {
        for keys in keys.chunks(READ_KEYS_MAX) {
            let mut keys = Vec::from_iter(keys.iter().map(WireKey::from));
            while !keys.is_empty() {
                let purge_floors = self.purge_floors();
                let objects = self.read_first_keys(connection, &mut keys).await?;
                if !self.merge_objects(objects, &purge_floors).await.is_empty() {
                    return Err(NodeError::Busy);
                }
            }
        }
        Ok(())
    }
}
