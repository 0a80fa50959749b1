//! A source imports a file into a bucket on a schedule. In mirror mode it also removes the bucket's
//! keys that are no longer in the file. This module finds and removes those "vanished" keys. The
//! bucket is scanned with quorum reads, and at most one page of keys is held in memory.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::kv_requests::all_keys;
use ringfort_base::limits::{LIST_PAGE_MAX, OPERATION_BUDGET, PEER_ROWS_MAX};
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_kv::list::walk::{Walk, WalkStep};
use ringfort_kv::row_write::ExistingValuePolicy;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Action;
use ringfort_proto::kv::rows::RowDetail;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;
use ringfort_runtime::worker;
use ringfort_transfer::import::rows::ImportEntry;
use ringfort_transfer::import::storing::{ImportWriter, ProgressReporter};
use ringfort_transfer::import::{FileKeys, ImportReport, Imports};

/// Iterates over the bucket's keys that are not in the file.
pub(super) struct VanishedKeys<'f> {
    walk: Walk,
    file_keys: &'f FileKeys,
    /// The number of the bucket's keys scanned so far, excluding deleted and expired keys.
    pub(super) scanned_key_count: u64,
}

impl<'f> VanishedKeys<'f> {
    pub(super) async fn new(
        imports: &Imports,
        bucket: &Bucket,
        file_keys: &'f FileKeys,
    ) -> Result<Self, NodeError> {
        let permit = Arc::new(imports.permits.wait_for_list_permit().await?);
        Ok(Self {
            walk: Walk::new(
                &imports.kv,
                bucket.id,
                all_keys(),
                RowDetail::Brief,
                PEER_ROWS_MAX,
                permit,
            ),
            file_keys,
            scanned_key_count: 0,
        })
    }

    /// Returns the next page of keys that the file lacks, or `None` after the last page.
    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<Key>>, NodeError> {
        let mut page = Vec::new();
        let now_ms = WallTime::now().as_millis();

        while page.len() < LIST_PAGE_MAX {
            match self.walk.try_next() {
                WalkStep::Entry(entry) if entry.size_and_modified_ms(now_ms).is_none() => {}
                WalkStep::Entry(entry) => {
                    self.scanned_key_count += 1;
                    if !self.file_keys.contains(entry.key()) {
                        page.push(Key::new(entry.key().to_vec())?);
                    }
                }
                WalkStep::NeedsFetch => {
                    self.walk
                        .fetch_more(MonotonicTime::now() + OPERATION_BUDGET)
                        .await?
                }
                WalkStep::End => break,
            }
        }

        Ok(Some(page).filter(|page| !page.is_empty()))
    }
}

/// Durably removes `keys` from the bucket, and returns the number of removed keys.
pub(super) async fn remove_keys(
    imports: &Imports,
    bucket: &Bucket,
    keys: Vec<Key>,
    lease_watch: LeaseWatch,
) -> Result<u64, NodeError> {
    let (sender, mut progress_updates) = mpsc::channel(1);
    let progress = ProgressReporter::new(sender, keys.len() as u64);
    let report = ImportReport::default();
    let mut writer = ImportWriter::new(
        imports.kv.clone(),
        bucket.clone(),
        ExistingValuePolicy::Replace,
        report,
        progress,
    )
    .with_lease(Some(lease_watch));
    let removal = worker::run_blocking("removing vanished rows", move || {
        for key in keys {
            writer.import_entry(
                0,
                ImportEntry {
                    key,
                    values: vec![Action::Delete],
                },
                &String::new,
            )?;
        }

        writer.finish()
    });
    let drain_progress = async { while progress_updates.recv().await.is_some() {} };
    match tokio::join!(removal, drain_progress).0 {
        Ok(report) => Ok(report.stored),
        // Return the inner error. The message of `ImportInterrupted` includes a line number in the
        // file, which is meaningless for removed keys.
        Err(NodeError::ImportInterrupted { source, .. }) => Err(*source),
        Err(error) => Err(error),
    }
}
