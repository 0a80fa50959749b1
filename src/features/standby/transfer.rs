//! Reads increments on the primary. A *transfer* is one increment, or one segment of a full copy.
//! The node that begins it holds its snapshot, and serves its pages one after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::StandbyService;
use super::pages::objects_of;
use crate::errors::invalid_field_error;
use ringfort_base::time;
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::control::State;
use ringfort_proto::kv::increment::Cursor;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::standby::exchange::{Begin, FirstPage, Page, Reply, TransferEnd};
use ringfort_proto::standby::{self, FollowPosition, StandbyCommand};
use ringfort_runtime::error::NodeError;

/// A page ends with the batch that reaches this size, or after this time.
pub(super) const PAGE_BYTES_TARGET: usize = 1 << 20;
const PAGE_TIME_MAX: Duration = Duration::from_secs(5);
/// A segment of a full copy ends at this size. A broken connection costs at most one segment.
const SEGMENT_BYTES_TARGET: usize = 64 << 20;
/// A transfer whose next page is not requested in this time gives up its snapshot.
pub(super) const TRANSFER_IDLE_MAX: Duration = Duration::from_secs(120);
const TRANSFERS_MAX: usize = 4;

struct Transfer {
    increment: Increment,
    moment_ms: u64,
    is_full_copy: bool,
    switch_id: Option<u64>,
    sent_bytes: usize,
}

/// A transfer between two requests.
struct IdleTransfer {
    /// `None` once the last page is read.
    transfer: Option<Transfer>,
    /// The last page that was sent, with its number, in case the response is lost.
    last_page: (u32, Box<Page>),
    used_at: Instant,
}

#[derive(Default)]
pub(super) struct OpenTransfers(Mutex<BTreeMap<u64, IdleTransfer>>);

impl OpenTransfers {
    pub fn drop_idle(&self) {
        self.0
            .lock()
            .retain(|_, it| it.used_at.elapsed() < TRANSFER_IDLE_MAX);
    }

    /// The transfer is out of the map while a page is read. So a request that is cancelled halfway
    /// ends the transfer, instead of leaving one that has skipped keys.
    pub async fn page(&self, id: u64, number: u32) -> Result<Box<Page>, NodeError> {
        let idle_transfer = self.0.lock().remove(&id);
        let (page, transfer) = match idle_transfer {
            Some(IdleTransfer {
                transfer,
                last_page: (last_number, page),
                ..
            }) if last_number == number => (page, transfer),
            Some(IdleTransfer {
                transfer: Some(transfer),
                last_page: (last_number, _),
                ..
            }) if last_number + 1 == number => transfer.read_page().await?,
            Some(_) | None => return Err(NodeError::conflict("the transfer has ended")),
        };

        self.keep(id, (number, page.clone()), transfer);
        Ok(page)
    }

    fn keep(&self, id: u64, last_page: (u32, Box<Page>), transfer: Option<Transfer>) {
        let mut transfers = self.0.lock();
        transfers.retain(|_, it| it.transfer.is_some());
        if transfers.len() >= TRANSFERS_MAX
            && let Some((&oldest_id, _)) = transfers.iter().min_by_key(|(_, it)| it.used_at)
        {
            transfers.remove(&oldest_id);
        }
        transfers.insert(
            id,
            IdleTransfer {
                transfer,
                last_page,
                used_at: time::mono(),
            },
        );
    }
}

impl Transfer {
    /// Returns the next page, and the transfer unless that page is its last.
    async fn read_page(mut self) -> Result<(Box<Page>, Option<Self>), NodeError> {
        let started_at = time::mono();
        let mut changes = Vec::new();
        let mut page_bytes = 0;
        let mut is_exhausted = false;
        while page_bytes < PAGE_BYTES_TARGET && started_at.elapsed() < PAGE_TIME_MAX {
            let Some(batch) = self.increment.next_batch(|_| true).await? else {
                is_exhausted = true;
                break;
            };
            page_bytes += batch
                .iter()
                .map(|(_, object)| object.approx_size())
                .sum::<usize>();
            changes.extend(batch);
        }
        self.sent_bytes += page_bytes;

        let mut page = Box::new(Page {
            objects: objects_of(&changes),
            end: None,
        });
        let moment_ms = self.moment_ms;
        if is_exhausted {
            let switch_id = self.switch_id.take_if(|_| self.increment.has_all_members());
            let cursor = self.increment.into_cursor();
            page.end = Some(TransferEnd {
                moment_ms,
                cursor,
                resume_after: None,
                switch_id,
            });
            return Ok((page, None));
        }
        if self.is_full_copy
            && self.sent_bytes >= SEGMENT_BYTES_TARGET
            && let Some((last_key, cursor)) = self.increment.progress()
        {
            let resume_after = Some(WireKey::from(last_key));
            page.end = Some(TransferEnd {
                moment_ms,
                cursor: cursor.clone(),
                resume_after,
                switch_id: None,
            });
            return Ok((page, None));
        }
        Ok((page, Some(self)))
    }
}

fn parse_key(key: &WireKey) -> Result<IndexKey, NodeError> {
    key.to_index_key()
        .ok_or_else(|| invalid_field_error("body", "a key is malformed"))
}

impl StandbyService {
    pub(super) async fn begin_transfer(&self, begin: Begin) -> Result<Box<FirstPage>, NodeError> {
        let (cursor, after, is_full_copy) = match begin.position {
            FollowPosition::Start => (Cursor::new(), None, true),
            FollowPosition::Copying { after, .. } => (Cursor::new(), Some(after), true),
            FollowPosition::Changes(cursor) => (cursor, None, false),
        };
        self.propose(StandbyCommand::Confirm {
            cursor: cursor.clone(),
            report: begin.report,
            at_ms: self.cluster.earliest_time_ms(),
        })
        .await?;

        // A switch must be known before the snapshot is taken, because only then have all its nodes
        // closed.
        let switch_id_of = |state: &State| state.sections.standby.primary()?.switch_id;
        let earlier_switch_id = switch_id_of(&self.control.state());
        let moment_ms = self.cluster.earliest_time_ms();
        let snapshot = self.kv.take_snapshot(&BTreeSet::new()).await?;
        let state = &snapshot.view.state;

        // Another node may have confirmed a later cursor, so that needed tombstones are purged.
        let confirmed = state
            .sections
            .standby
            .primary()
            .and_then(|it| it.cursor.as_ref());
        if confirmed.is_none_or(|confirmed| standby::is_behind(&cursor, confirmed)) {
            return Err(NodeError::Busy);
        }

        let transfer = Transfer {
            increment: Increment::for_standby(&self.kv, &snapshot, cursor, after),
            moment_ms,
            is_full_copy,
            switch_id: switch_id_of(state).filter(|id| Some(*id) == earlier_switch_id),
            sent_bytes: 0,
        };
        let (page, transfer) = transfer.read_page().await?;
        self.transfers
            .keep(begin.transfer_id, (0, page.clone()), transfer);

        let state_update =
            state.shared_part_update(begin.state_digest, &mut self.digest_cache.lock());
        Ok(Box::new(FirstPage {
            state: state_update,
            requirements: self.requirements(state).await?,
            page,
        }))
    }

    /// Opens a reader of the current objects, for a former primary that rejoins.
    async fn open_reader(&self) -> Result<Increment, NodeError> {
        if self.control.state().sections.standby.primary().is_none() {
            return Err(NodeError::conflict("this site is not the primary"));
        }

        let snapshot = self.kv.take_snapshot(&BTreeSet::new()).await?;
        Ok(Increment::new(&self.kv, &snapshot, Cursor::new()))
    }

    pub(super) async fn compare_objects(
        &self,
        keys: &[(WireKey, u64)],
    ) -> Result<Reply, NodeError> {
        let parse = |(key, fingerprint): &(WireKey, u64)| Ok((parse_key(key)?, *fingerprint));
        let keys = keys
            .iter()
            .map(parse)
            .collect::<Result<Vec<_>, NodeError>>()?;

        let mut reader = self.open_reader().await?;
        reader.compare(&keys).await.map(Reply::Compared)
    }

    /// Reads the objects of the first keys, until they fill a page.
    pub(super) async fn read_objects(&self, keys: &[WireKey]) -> Result<Reply, NodeError> {
        /// Few enough that even the largest objects fit a message.
        const BATCH_KEYS_MAX: usize = 8;

        let keys = keys.iter().map(parse_key).collect::<Result<Vec<_>, _>>()?;

        let started_at = time::mono();
        let mut reader = self.open_reader().await?;
        let mut found = Vec::new();
        let (mut key_count, mut bytes) = (0, 0);
        for batch in keys.chunks(BATCH_KEYS_MAX) {
            let objects = reader.read(batch).await?;
            bytes += objects
                .values()
                .map(|object| object.approx_size())
                .sum::<usize>();
            found.extend(objects);
            key_count += batch.len();
            if bytes >= PAGE_BYTES_TARGET || started_at.elapsed() >= PAGE_TIME_MAX {
                break;
            }
        }
        Ok(Reply::Objects {
            key_count: key_count as u64,
            objects: objects_of(&found),
        })
    }
}
