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
use ringfort_base::time::MonotonicTime;
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::control::Command;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisResponse};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Object, merge};
use ringfort_proto::kv::strong::cell;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::standby::exchange::{Call, Reply};
use ringfort_proto::standby::{Former, Pages, SavedKeys, StandbyCommand};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::json_response;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;
use ringfort_store::partition::Decision;

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether `remote` already contains every write of `local`.
fn has_seen(remote: &Object, local: &Object, kind: Kind) -> bool {
    // A cell with a later ballot replaces an earlier one without a trace of it.
    if cell::is_cell(local) {
        let accepted_ballot = |object| cell::ballots(Some(object)).1;
        return accepted_ballot(local) == accepted_ballot(remote);
    }
    merge::merge(local, remote, kind).fingerprint() == remote.fingerprint()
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

        let former = self.former()?;
        let SavedKeys { pages, .. } = match former.changed_keys {
            Some(saved_keys) => saved_keys,
            None => self.save_changed_keys(connection, &former).await?,
        };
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
        connection: &mut Connection,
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
            .write_changed_keys(connection, former, &mut saved_keys)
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
        connection: &mut Connection,
        former: &Former,
        saved_keys: &mut SavedKeys,
    ) -> Result<(), NodeError> {
        let snapshot = self.kv.take_snapshot(&BTreeSet::new()).await?;
        let visible_buckets = snapshot.view.state.visible_buckets();
        let bucket_names =
            Vec::from_iter(visible_buckets.map(|(name, bucket)| (bucket.id, name.clone())));
        let cursor = former.takeover.received_cursor.clone();
        let mut increment = Increment::for_standby(&self.kv, &snapshot, cursor, None);

        let mut changes = Vec::new();
        let mut is_exhausted = false;
        while !is_exhausted {
            match increment.next_batch(|_| true).await? {
                Some(batch) => {
                    changes.extend(self.without_sent(connection, &snapshot.view, batch).await?)
                }
                None => is_exhausted = true,
            }

            let bytes: usize = changes.iter().map(|(_, object)| object.approx_size()).sum();
            if bytes >= PAGE_BYTES_TARGET || (is_exhausted && bytes > 0) {
                let mut page = objects_of(&changes);
                page.bucket_names.extend(bucket_names.iter().cloned());
                let visible_keys = changes
                    .drain(..)
                    .filter(|(key, _)| page.bucket_names.contains_key(&key.bucket()));
                saved_keys.visible_key_count += visible_keys.count() as u64;
                self.append_page(&mut saved_keys.pages, &page, None).await?;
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

    /// Drops the changes that the new primary has. After a crash, a node lists everything that it has
    /// replayed from its journal as changed.
    async fn without_sent(
        &self,
        connection: &mut Connection,
        view: &View,
        mut changes: Vec<(IndexKey, Object)>,
    ) -> Result<Vec<(IndexKey, Object)>, NodeError> {
        let mut keys = Vec::from_iter(changes.iter().map(|(key, _)| WireKey::from(key)));
        let mut remote_objects = BTreeMap::new();
        while !keys.is_empty() {
            remote_objects.extend(self.read_first_keys(connection, &mut keys).await?);
        }

        changes.retain(|(key, local)| {
            match (remote_objects.get(key), view.bucket_info(key.bucket())) {
                (Some(remote), Some(bucket)) => !has_seen(remote, local, bucket.kind),
                (None, _) | (_, None) => true,
            }
        });
        Ok(changes)
    }

    /// Fetches the primary's objects for the first of `keys`, and removes those from `keys`.
    async fn read_first_keys(
        &self,
        connection: &mut Connection,
        keys: &mut Vec<WireKey>,
    ) -> Result<Vec<(IndexKey, Object)>, NodeError> {
        let Reply::Objects { key_count, objects } =
            self.call(connection, Call::Read(keys.clone())).await?
        else {
            return Err(unexpected_response_error());
        };

        let key_count = usize::try_from(key_count)
            .ok()
            .filter(|count| (1..=keys.len()).contains(count));
        keys.drain(..key_count.ok_or_else(unexpected_response_error)?);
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
        let page = self.read_page(pages, page_number).await?;
        let mut keys = Vec::from_iter(page.entries.into_iter().map(|(key, _)| key));

        while !keys.is_empty() {
            let purge_floors = self.purge_floors();
            let objects = self.read_first_keys(connection, &mut keys).await?;
            let unconfirmed = self.merge_objects(objects, &purge_floors).await;
            if !unconfirmed.is_empty() {
                return Err(NodeError::Busy);
            }
        }
        Ok(())
    }
}
