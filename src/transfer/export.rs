//! Exports a bucket in key order as NDJSON or CSV. Each key is read from a quorum of replicas. If a
//! row cannot be exported, the export aborts instead of skipping it. A CSV export reads the bucket
//! twice, because its header lists the columns of all rows.
//!
//! The output is streamed in chunks. Each chunk is encoded on a blocking thread, but no thread is
//! held while the client reads.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::export::columns::Columns;
use crate::export::retries::PageRetries;
use crate::export::table::CsvStyle;
use crate::import::exported;
use crate::import::exported::{JsonWhitespace, SourceBucket};
use ringfort_base::limits::{OPERATION_BUDGET, PEER_ROWS_MAX};
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_kv::Keys;
use ringfort_kv::list::ListRange;
use ringfort_kv::list::joined::JoinedWalk;
use ringfort_kv::list::walk::WalkStep;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::PartitionBy;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Object, Sibling, Stamp};
use ringfort_proto::kv::rows::{RowDetail, ScanOrder};
use ringfort_runtime::admission::{Permit, Permits};
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, drill, worker};

mod columns;
pub mod retries;
pub mod table;

/// The number of entries that an export reads ahead, over all partitions. It is large enough that a
/// partition's scan is seldom restarted with a new seek, yet it takes only a few MiB of memory.
const READ_AHEAD_ENTRIES: usize = 4 * PEER_ROWS_MAX;

const CHUNK_BYTES: usize = 64 * 1024;
/// The most chunks that are buffered for a slow reader.
const BUFFERED_CHUNKS_MAX: usize = 1;
/// The scan for CSV columns releases its blocking thread after this many entries.
const SCAN_BATCH_ENTRIES: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportFormat {
    /// One JSON value per line, with everything that an import needs.
    Ndjson,
    /// Columns with a header row.
    Csv(CsvStyle),
}

/// Starts exports on this node.
pub struct Exports {
    control: Arc<Control>,
    kv: Keys,
    permits: Arc<Permits>,
}

impl Exports {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            kv,
            permits: runtime.permits.clone(),
        }
    }

    /// Starts an export of the keys that begin with `prefix`. Returns an error if the first chunk
    /// cannot be produced. An error in a later chunk aborts the stream.
    pub async fn export(
        &self,
        bucket_name: &str,
        prefix: Vec<u8>,
        export_format: ExportFormat,
    ) -> Result<BodyChunks, NodeError> {
        let bucket = self
            .control
            .view_with_bucket(bucket_name)
            .await?
            .value_bucket(bucket_name)?
            .clone();
        let permit = Arc::new(self.permits.acquire_long_job()?);
        let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);

        let encoder = match export_format {
            ExportFormat::Ndjson => {
                let strong_fields = self
                    .control
                    .view()
                    .state
                    .schema(bucket.id)
                    .strong_fields
                    .clone();
                let source_bucket = SourceBucket {
                    definition: bucket.definition.clone(),
                    strong_fields,
                    partition_by: PartitionBy::of_bucket(bucket.id),
                };
                Encoder::Ndjson {
                    source_bucket: Some(source_bucket).filter(|source| {
                        !source.definition.is_default() || !source.partition_by.is_key()
                    }),
                    whitespace: JsonWhitespace::Flattened,
                }
            }
            ExportFormat::Csv(style) => {
                let columns = self
                    .find_columns(&bucket, prefix.clone(), Arc::clone(&permit))
                    .await?;
                Encoder::Csv { columns, style }
            }
        };

        let export = ExportState::new(encoder, open_cursor(&self.kv, &bucket, prefix, permit));
        let (mut chunk, mut export) = next_chunk(export).await?;
        let bucket_name = bucket_name.to_owned();
        worker::spawn_producer("export", sender.clone(), async move {
            while let Some(bytes) = chunk {
                drill::maybe_panic_in_body_producer();
                if sender.send(Ok(bytes)).await.is_err() {
                    return;
                }
                match next_chunk(export).await {
                    Ok(next) => (chunk, export) = next,
                    Err(error) => {
                        tracing::error!(%error, bucket = bucket_name, "an export broke off");
                        // Sending the error aborts the response. An HTTP client detects the abort,
                        // because the terminating chunk is missing.
                        let _client_disconnected = sender.send(Err(io::Error::other(error))).await;
                        return;
                    }
                }
            }
        });
        Ok(chunks)
    }

    /// Collects the columns of all values. Columns that came from imported files are listed first,
    /// in their original order.
    async fn find_columns(
        &self,
        bucket: &Bucket,
        prefix: Vec<u8>,
        permit: Arc<Permit>,
    ) -> Result<Columns, NodeError> {
        let mut cursor = open_cursor(&self.kv, bucket, prefix, permit);
        let mut columns = Columns::default();
        loop {
            let scan_task = worker::run_blocking("exporting", move || {
                for _ in 0..SCAN_BATCH_ENTRIES {
                    match cursor.try_next() {
                        WalkStep::Entry(entry) => {
                            let key = Key::new(entry.key().to_vec())?;
                            let now_ms = WallTime::now().as_millis();
                            if let Some(body) = single_value_for_csv(&key, &entry.object, now_ms)? {
                                columns.add_fields(&key, body)?;
                            }
                        }
                        WalkStep::NeedsFetch => return Ok((NextStep::Fetch, cursor, columns)),
                        WalkStep::End => return Ok((NextStep::Done, cursor, columns)),
                    }
                }
                Ok((NextStep::Yield, cursor, columns))
            });

            let next_step;
            (next_step, cursor, columns) = scan_task.await?;
            match next_step {
                NextStep::Fetch => {
                    cursor
                        .fetch_more(MonotonicTime::now() + OPERATION_BUDGET)
                        .await?
                }
                NextStep::Yield => {}
                NextStep::Done => return Ok(columns.into_ordered(&bucket.csv_columns)),
            }
        }
    }
}

/// Streams a bucket's values as NDJSON lines, for a backup. Values that have expired by `as_of_ms`
/// are left out. The lines are in no particular order, and omit the bucket's definition.
pub fn backup_lines(
    kv: &Keys,
    snapshot: Option<&Arc<Snapshot>>,
    bucket: &Bucket,
    as_of_ms: u64,
    permit: Arc<Permit>,
) -> BackupLines {
    let range = ListRange {
        prefix: Vec::new(),
        after: Vec::new(),
        direction: ScanOrder::Forward,
    };
    let cursor = JoinedWalk::with_snapshot(
        kv,
        snapshot,
        bucket.id,
        range,
        RowDetail::Whole,
        READ_AHEAD_ENTRIES,
        permit,
    )
    .in_any_order();
    BackupLines(ExportState {
        as_of_ms: Some(as_of_ms),
        should_retry_pages: true,
        ..ExportState::new(
            Encoder::Ndjson {
                source_bucket: None,
                whitespace: JsonWhitespace::Exact,
            },
            cursor,
        )
    })
}

fn open_cursor(kv: &Keys, bucket: &Bucket, prefix: Vec<u8>, permit: Arc<Permit>) -> JoinedWalk {
    let range = ListRange {
        prefix,
        after: Vec::new(),
        direction: ScanOrder::Forward,
    };
    JoinedWalk::new(
        kv,
        bucket.id,
        range,
        RowDetail::Whole,
        READ_AHEAD_ENTRIES,
        permit,
    )
}

/// A stream of a bucket's NDJSON lines, for a backup.
pub struct BackupLines(ExportState);

impl BackupLines {
    /// The highest write timestamp of the keys read so far, including deleted ones.
    pub fn highest_timestamp(&self) -> Option<Stamp> {
        self.0.highest_timestamp
    }

    /// Returns the next chunk, or `None` at the end, together with the rest of the stream.
    pub async fn next_chunk(self) -> Result<(Option<Bytes>, Self), NodeError> {
        next_chunk(self.0)
            .await
            .map(|(chunk, export)| (chunk, Self(export)))
    }
}

/// Produces the next chunk of an export, or `None` at the end. Waiting for other nodes blocks no
/// thread.
async fn next_chunk(mut export: ExportState) -> Result<(Option<Bytes>, ExportState), NodeError> {
    let mut chunk = Vec::new();
    loop {
        let encode_task = worker::run_blocking("exporting", move || {
            Ok((export.encode_fetched_entries(&mut chunk)?, export, chunk))
        });
        let next_step;
        (next_step, export, chunk) = encode_task.await?;
        match next_step {
            NextStep::Fetch => export.fetch_page().await?,
            NextStep::Yield => {}
            NextStep::Done => return Ok(((!chunk.is_empty()).then(|| chunk.into()), export)),
        }
    }
}

/// The state of an export between chunks.
struct ExportState {
    encoder: Encoder,
    /// The cursor over the bucket's entries, merged from the replicas.
    cursor: JoinedWalk,
    is_header_written: bool,
    should_retry_pages: bool,
    /// The time at which expiry is evaluated. `None` uses this node's current time.
    as_of_ms: Option<u64>,
    highest_timestamp: Option<Stamp>,
}

enum Encoder {
    /// `source_bucket`, if set, is written into the first line.
    Ndjson {
        source_bucket: Option<SourceBucket>,
        whitespace: JsonWhitespace,
    },
    Csv {
        columns: Columns,
        style: CsvStyle,
    },
}

/// What to do after a blocking task has processed a batch of entries.
enum NextStep {
    /// Fetch more entries from the replicas.
    Fetch,
    /// Continue on a new blocking task.
    Yield,
    /// The chunk is full, or the scan has ended.
    Done,
}

impl ExportState {
    fn new(encoder: Encoder, cursor: JoinedWalk) -> Self {
        Self {
            encoder,
            cursor,
            is_header_written: false,
            should_retry_pages: false,
            as_of_ms: None,
            highest_timestamp: None,
        }
    }

    /// Fetches the next page of entries from the replicas. A retry is safe, because the cursor
    /// resumes after the last key that it read completely.
    async fn fetch_page(&mut self) -> Result<(), NodeError> {
        let mut retries = PageRetries::default();
        loop {
            match self
                .cursor
                .fetch_more(MonotonicTime::now() + OPERATION_BUDGET)
                .await
            {
                Err(error) if self.should_retry_pages => retries.wait_or_give_up(error).await?,
                fetch_result => return fetch_result,
            }
        }
    }

    /// Encodes the entries that have been fetched, and appends them to `chunk`.
    fn encode_fetched_entries(&mut self, chunk: &mut Vec<u8>) -> Result<NextStep, NodeError> {
        if let Encoder::Csv { columns, style } = &self.encoder
            && !std::mem::replace(&mut self.is_header_written, true)
        {
            style.write_header(columns, chunk)?;
        }

        while chunk.len() < CHUNK_BYTES {
            match self.cursor.try_next() {
                WalkStep::Entry(entry) => {
                    let key = Key::new(entry.key().to_vec())?;
                    let now_ms = self.as_of_ms.unwrap_or_else(|| WallTime::now().as_millis());
                    self.highest_timestamp =
                        self.highest_timestamp.max(entry.object.highest_stamp());
                    self.write_entry(&key, &entry.object, now_ms, chunk)?;
                }
                WalkStep::NeedsFetch => return Ok(NextStep::Fetch),
                WalkStep::End => break,
            }
        }
        Ok(NextStep::Done)
    }

    fn write_entry(
        &mut self,
        key: &Key,
        object: &Object,
        now_ms: u64,
        output: &mut Vec<u8>,
    ) -> Result<(), NodeError> {
        match &mut self.encoder {
            Encoder::Ndjson {
                source_bucket,
                whitespace,
            } => {
                let live_siblings: Vec<&Sibling> = object.live_siblings(now_ms).collect();
                let source_bucket = if live_siblings.is_empty() {
                    None
                } else {
                    source_bucket.take()
                };
                exported::write_line(
                    key,
                    &live_siblings,
                    now_ms,
                    (source_bucket.as_ref(), *whitespace),
                    output,
                )
                .map_err(NodeError::io("writing an export"))
            }
            Encoder::Csv { columns, style } => match single_value_for_csv(key, object, now_ms)? {
                Some(body) => style.write_row(columns, key, body, output),
                None => Ok(()),
            },
        }
    }
}

/// The value of a key for a CSV row, or `None` if the key is deleted or expired. Fails if the key
/// has siblings (several concurrent values).
fn single_value_for_csv<'o>(
    key: &Key,
    object: &'o Object,
    now_ms: u64,
) -> Result<Option<&'o [u8]>, NodeError> {
    let mut live_siblings = object.live_siblings(now_ms);
    let first_body = live_siblings
        .next()
        .and_then(|sibling| sibling.live_value(now_ms))
        .map(|(_, body)| &*body.0);
    match live_siblings.count() {
        0 => Ok(first_body),
        other_value_count => Err(NodeError::Unprocessable(format!(
            "key `{}` has {} values side by side, which a CSV row cannot hold; export as NDJSON",
            key.as_bytes().escape_ascii(),
            other_value_count + 1
        ))),
    }
}
