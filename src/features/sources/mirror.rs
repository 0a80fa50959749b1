//! Finds and removes the keys of a bucket that its file lacks. Both walk the bucket by quorum, and
//! neither keeps more than a page of keys in memory.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::kv_requests::all_keys;
use ringfort_base::limits::{LIST_PAGE_MAX, OPERATION_BUDGET, ROWS_MAX};
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_kv::list::walk::{Ready, Walk};
use ringfort_kv::row_write::ExistingRow;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Action;
use ringfort_proto::kv::rows::Depth;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;
use ringfort_runtime::worker;
use ringfort_transfer::import::rows::ImportEntry;
use ringfort_transfer::import::storing::{ImportWriter, ProgressReporter};
use ringfort_transfer::import::{FileKeys, ImportReport, Imports};

/// Walks the keys that a file lacks.
pub(super) struct VanishedKeys<'f> {
    walk: Walk,
    file: &'f FileKeys,
    /// The number of live keys that the walk has passed.
    pub(super) keys: u64,
}

impl<'f> VanishedKeys<'f> {
    pub(super) async fn new(
        imports: &Imports,
        bucket: &Bucket,
        file: &'f FileKeys,
    ) -> Result<Self, NodeError> {
        let permit = Arc::new(imports.permits.wait_for_list_permit().await?);
        Ok(Self {
            walk: Walk::new(
                &imports.keys,
                bucket.id,
                all_keys(),
                Depth::Brief,
                ROWS_MAX,
                permit,
            ),
            file,
            keys: 0,
        })
    }

    /// Returns the next page of keys that the file lacks, or `None` after the last one.
    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<Key>>, NodeError> {
        let mut page = Vec::new();
        let wall_ms = WallTime::now().as_millis();

        while page.len() < LIST_PAGE_MAX {
            match self.walk.ready() {
                Ready::Entry(entry) if entry.live(wall_ms).is_none() => {}
                Ready::Entry(entry) => {
                    self.keys += 1;
                    if !self.file.contains(entry.key()) {
                        page.push(Key::new(entry.key().to_vec())?);
                    }
                }
                Ready::NeedsFill => self.walk.fill(SteadyTime::now() + OPERATION_BUDGET).await?,
                Ready::End => break,
            }
        }

        Ok(Some(page).filter(|page| !page.is_empty()))
    }
}

/// Removes keys durably and returns how many.
pub(super) async fn remove(
    imports: &Imports,
    bucket: &Bucket,
    keys: Vec<Key>,
    lease: LeaseWatch,
) -> Result<u64, NodeError> {
    let (sender, mut progress_updates) = mpsc::channel(1);
    let progress = ProgressReporter::new(sender, keys.len() as u64);
    let report = ImportReport::default();
    let mut writer = ImportWriter::new(
        imports.keys.clone(),
        bucket.clone(),
        ExistingRow::Replace,
        report,
        progress,
    )
    .with_lease(Some(lease));
    let removed = worker::block("removing vanished rows", move || {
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
    match tokio::join!(removed, drain_progress).0 {
        Ok(report) => Ok(report.stored),
        // A removed key has no line in the file.
        Err(NodeError::Interrupted { source, .. }) => Err(*source),
        Err(error) => Err(error),
    }
}
