//! Streams a bucket in key order as NDJSON or CSV, read from a quorum of replicas. Each chunk is
//! written on a blocking thread, and no thread is held while the client reads. An export that
//! cannot be complete aborts instead of skipping a row. A CSV export reads the bucket twice,
//! because its header lists the columns of all rows.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::export::columns::Columns;
use crate::export::retries::PageRetries;
use crate::export::table::CsvStyle;
use crate::import::exported;
use crate::import::exported::{SourceBucket, Spacing};
use ringfort_base::limits::{OPERATION_BUDGET, ROWS_MAX};
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_kv::Keys;
use ringfort_kv::list::Range;
use ringfort_kv::list::joined::Joined;
use ringfort_kv::list::walk::Ready;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::PartitionBy;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Object, Sibling, Stamp};
use ringfort_proto::kv::rows::{Depth, Way};
use ringfort_runtime::admission::{Permit, Permits};
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, drill, worker};

mod columns;
pub mod retries;
pub mod table;

/// How many entries this node reads ahead: enough to need few seeks per partition, and few enough
/// to take only a few MiB.
const READ_AHEAD_ENTRIES: usize = 4 * ROWS_MAX;

const CHUNK_BYTES: usize = 64 * 1024;
/// The most chunks that are buffered for a slow reader.
const CHUNKS_AHEAD: usize = 1;
/// Entries to scan before releasing the thread.
const SCAN_BATCH: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportFormat {
    /// One JSON value per line, with everything that an import needs.
    Ndjson,
    /// Columns with a header row.
    Csv(CsvStyle),
}

pub struct Exports {
    control: Arc<Control>,
    keys: Keys,
    permits: Arc<Permits>,
}

impl Exports {
    pub fn new(runtime: &Runtime, keys: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            keys,
            permits: runtime.permits.clone(),
        }
    }

    /// Starts an export of the keys that begin with `prefix`. An error in the first chunk is
    /// returned; a later one aborts the stream.
    pub async fn export(
        &self,
        name: &str,
        prefix: Vec<u8>,
        form: ExportFormat,
    ) -> Result<Pieces, NodeError> {
        let bucket = self
            .control
            .view_with_bucket(name)
            .await?
            .named(name)?
            .clone();
        let permit = Arc::new(self.permits.long_job()?);
        let (to, chunks) = mpsc::channel(CHUNKS_AHEAD);

        let format = match form {
            ExportFormat::Ndjson => {
                let strong_fields = self.control.view().state.schema(bucket.id).strong.clone();
                let origin = SourceBucket {
                    definition: bucket.definition.clone(),
                    strong_fields,
                    partition_by: PartitionBy::of(bucket.id),
                };
                Encoder::Lines {
                    definition: Some(origin)
                        .filter(|it| !it.definition.is_usual() || !it.partition_by.is_key()),
                    spacing: Spacing::Flattened,
                }
            }
            ExportFormat::Csv(style) => {
                let found = self
                    .find_columns(&bucket, prefix.clone(), Arc::clone(&permit))
                    .await?;
                Encoder::Table {
                    columns: found,
                    style,
                }
            }
        };

        let job = ExportState::new(format, walk_all(&self.keys, &bucket, prefix, permit));
        let (mut chunk, mut job) = next_chunk(job).await?;
        let name = name.to_owned();
        worker::feed("export", to.clone(), async move {
            while let Some(bytes) = chunk {
                drill::maybe_panic_in_feed();
                if to.send(Ok(bytes)).await.is_err() {
                    return;
                }
                match next_chunk(job).await {
                    Ok(next) => (chunk, job) = next,
                    Err(error) => {
                        tracing::error!(%error, bucket = name, "an export broke off");
                        // The error aborts the response, and HTTP clients detect the missing final
                        // chunk.
                        let _gone = to.send(Err(io::Error::other(error))).await;
                        return;
                    }
                }
            }
        });
        Ok(chunks)
    }

    /// Collects the columns of all values. Imported columns come first, in their order.
    async fn find_columns(
        &self,
        bucket: &Bucket,
        prefix: Vec<u8>,
        permit: Arc<Permit>,
    ) -> Result<Columns, NodeError> {
        let mut walk = walk_all(&self.keys, bucket, prefix, permit);
        let mut columns = Columns::default();
        loop {
            let scanned = worker::block("exporting", move || {
                for _ in 0..SCAN_BATCH {
                    match walk.ready() {
                        Ready::Entry(entry) => {
                            let key = Key::new(entry.key().to_vec())?;
                            let now_ms = WallTime::now().as_millis();
                            if let Some(body) = only_value(&key, &entry.object, now_ms)? {
                                columns.add_fields(&key, body)?;
                            }
                        }
                        Ready::NeedsFill => return Ok((NextStep::Fetch, walk, columns)),
                        Ready::End => return Ok((NextStep::Done, walk, columns)),
                    }
                }
                Ok((NextStep::Yield, walk, columns))
            });

            let next_step;
            (next_step, walk, columns) = scanned.await?;
            match next_step {
                NextStep::Fetch => walk.fill(SteadyTime::now() + OPERATION_BUDGET).await?,
                NextStep::Yield => {}
                NextStep::Done => return Ok(columns.into_ordered(&bucket.columns)),
            }
        }
    }
}

/// Streams all values of a bucket that are live at `at_ms` as NDJSON lines, for a backup. The lines
/// are in no particular order, and omit the bucket's definition.
pub fn backup_lines(
    keys: &Keys,
    snapshot: Option<&Arc<Snapshot>>,
    bucket: &Bucket,
    at_ms: u64,
    permit: Arc<Permit>,
) -> Lines {
    let range = Range {
        prefix: Vec::new(),
        after: Vec::new(),
        way: Way::Forward,
    };
    let walk = Joined::at(
        keys,
        snapshot,
        bucket.id,
        range,
        Depth::Whole,
        READ_AHEAD_ENTRIES,
        permit,
    )
    .in_any_order();
    Lines(ExportState {
        at_ms: Some(at_ms),
        retries_pages: true,
        ..ExportState::new(
            Encoder::Lines {
                definition: None,
                spacing: Spacing::Exact,
            },
            walk,
        )
    })
}

fn walk_all(keys: &Keys, bucket: &Bucket, prefix: Vec<u8>, permit: Arc<Permit>) -> Joined {
    let range = Range {
        prefix,
        after: Vec::new(),
        way: Way::Forward,
    };
    Joined::new(
        keys,
        bucket.id,
        range,
        Depth::Whole,
        READ_AHEAD_ENTRIES,
        permit,
    )
}

/// The lines of a bucket, for a backup.
pub struct Lines(ExportState);

impl Lines {
    /// The highest write timestamp of the keys read so far, including deleted ones.
    pub fn highest_stamp(&self) -> Option<Stamp> {
        self.0.highest_stamp
    }

    /// The next chunk, or `None` at the end, and the remaining lines.
    pub async fn next(self) -> Result<(Option<Bytes>, Self), NodeError> {
        next_chunk(self.0)
            .await
            .map(|(chunk, job)| (chunk, Self(job)))
    }
}

/// The next chunk of a job, or `None` at the end. It holds no thread while it waits for other
/// nodes.
async fn next_chunk(mut job: ExportState) -> Result<(Option<Bytes>, ExportState), NodeError> {
    let mut chunk = Vec::new();
    loop {
        let written = worker::block("exporting", move || {
            Ok((job.write(&mut chunk)?, job, chunk))
        });
        let next_step;
        (next_step, job, chunk) = written.await?;
        match next_step {
            NextStep::Fetch => job.fetch_page().await?,
            NextStep::Yield => {}
            NextStep::Done => return Ok(((!chunk.is_empty()).then(|| chunk.into()), job)),
        }
    }
}

/// The state of an export between chunks.
struct ExportState {
    format: Encoder,
    walk: Joined,
    wrote_header: bool,
    retries_pages: bool,
    /// The time against which values expire. `None` uses this node's clock.
    at_ms: Option<u64>,
    highest_stamp: Option<Stamp>,
}

enum Encoder {
    /// NDJSON. The bucket's definition, if given, goes into the first line.
    Lines {
        definition: Option<SourceBucket>,
        spacing: Spacing,
    },
    Table {
        columns: Columns,
        style: CsvStyle,
    },
}

enum NextStep {
    /// Fetch more entries from the replicas.
    Fetch,
    /// Continue on a new blocking task.
    Yield,
    /// The chunk is full, or the scan has ended.
    Done,
}

impl ExportState {
    fn new(format: Encoder, walk: Joined) -> Self {
        Self {
            format,
            walk,
            wrote_header: false,
            retries_pages: false,
            at_ms: None,
            highest_stamp: None,
        }
    }

    /// Fetches the next page. A retry is safe, because a failed walk resumes after its last
    /// complete key.
    async fn fetch_page(&mut self) -> Result<(), NodeError> {
        let mut retries = PageRetries::default();
        loop {
            match self.walk.fill(SteadyTime::now() + OPERATION_BUDGET).await {
                Err(error) if self.retries_pages => retries.wait_or_give_up(error).await?,
                filled => return filled,
            }
        }
    }

    /// Appends the entries that are already fetched to a chunk.
    fn write(&mut self, chunk: &mut Vec<u8>) -> Result<NextStep, NodeError> {
        if let Encoder::Table { columns, style } = &self.format
            && !std::mem::replace(&mut self.wrote_header, true)
        {
            style.write_header(columns, chunk)?;
        }

        while chunk.len() < CHUNK_BYTES {
            match self.walk.ready() {
                Ready::Entry(entry) => {
                    let key = Key::new(entry.key().to_vec())?;
                    let now_ms = self.at_ms.unwrap_or_else(|| WallTime::now().as_millis());
                    self.highest_stamp = self.highest_stamp.max(entry.object.highest_stamp());
                    self.write_entry(&key, &entry.object, now_ms, chunk)?;
                }
                Ready::NeedsFill => return Ok(NextStep::Fetch),
                Ready::End => break,
            }
        }
        Ok(NextStep::Done)
    }

    fn write_entry(
        &mut self,
        key: &Key,
        object: &Object,
        now_ms: u64,
        to: &mut Vec<u8>,
    ) -> Result<(), NodeError> {
        match &mut self.format {
            Encoder::Lines {
                definition,
                spacing,
            } => {
                let live: Vec<&Sibling> = object.live(now_ms).collect();
                let definition = if live.is_empty() {
                    None
                } else {
                    definition.take()
                };
                exported::write(key, &live, now_ms, (definition.as_ref(), *spacing), to)
                    .map_err(NodeError::io("writing an export"))
            }
            Encoder::Table { columns, style } => match only_value(key, object, now_ms)? {
                Some(body) => style.write_row(columns, key, body, to),
                None => Ok(()),
            },
        }
    }
}

/// The value of a key for a CSV row. Fails if the key has siblings (several concurrent values).
fn only_value<'o>(
    key: &Key,
    object: &'o Object,
    now_ms: u64,
) -> Result<Option<&'o [u8]>, NodeError> {
    let mut live = object.live(now_ms);
    let first = live
        .next()
        .and_then(|sibling| sibling.live(now_ms))
        .map(|(_, body)| &*body.0);
    match live.count() {
        0 => Ok(first),
        others => Err(NodeError::Unsuitable(format!(
            "key `{}` has {} values side by side, which a CSV row cannot hold; export as NDJSON",
            key.as_bytes().escape_ascii(),
            others + 1
        ))),
    }
}
