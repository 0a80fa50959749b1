//! Defines the metrics (`Figure`) that show what a node was doing in the minutes before it failed.
//! A sample of all metrics is written as a [`LogRecord`] with the target [`LOG_TARGET`], so it is
//! stored and copied to other nodes like any log line. The record omits values that are unknown or
//! close to zero.

use std::collections::BTreeMap;

use crate::logline::LogRecord;
use ringfort_base::id::NodeId;
use ringfort_proto::diagnostics::search::Level;
use ringfort_proto::diagnostics::stamp::Stamp;

/// The log target of samples.
pub const LOG_TARGET: &str = "figures";

/// A metric. Add new variants at the end, and never reorder them, because charts and tables follow
/// their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    /// The resident bytes of the process.
    ResidentBytes,
    /// The machine's free memory in bytes.
    MachineFreeBytes,
    /// Open file descriptors.
    OpenFiles,
    /// Free bytes of the disk.
    DiskFreeBytes,
    /// The change of the disk's free space, in bytes per second.
    DiskFreeChangeRate,
    /// The CPU load, as a percentage of all the machine's processors.
    CpuLoadPercent,
    /// Reads per second. The next five variants are the rates of the other kinds of request.
    GetRate,
    PutRate,
    DeleteRate,
    ListRate,
    BatchRate,
    OtherRequestRate,
    /// 4xx responses per second.
    ClientErrorRate,
    /// 5xx responses per second.
    ServerErrorRate,
    /// The median read latency in microseconds.
    GetP50,
    /// The 99th percentile of the read latency in microseconds.
    GetP99,
    /// The median write latency in microseconds.
    PutP50,
    /// The 99th percentile of the write latency in microseconds.
    PutP99,
    /// The 99th percentile of the journal's sync (fsync) duration, in milliseconds.
    SyncP99,
    /// Bytes of writes that are not yet in the storage index.
    UnindexedBytes,
    /// The number of requests in progress.
    RequestsInProgress,
    /// Bytes that are queued for sending to other nodes.
    QueuedPeerBytes,
    /// The number of running async tasks.
    RunningTasks,
    /// The longest scheduling delay of the async runtime, in milliseconds.
    SchedulingDelay,
}

/// Each metric with its name in log records and in the API.
pub const FIGURES: [(Figure, &str); 24] = [
    (Figure::ResidentBytes, "memory_bytes"),
    (Figure::MachineFreeBytes, "machine_free_bytes"),
    (Figure::OpenFiles, "open_files"),
    (Figure::DiskFreeBytes, "disk_free_bytes"),
    (Figure::DiskFreeChangeRate, "disk_free_bytes_per_s"),
    (Figure::CpuLoadPercent, "load_percent"),
    (Figure::GetRate, "get_per_s"),
    (Figure::PutRate, "put_per_s"),
    (Figure::DeleteRate, "delete_per_s"),
    (Figure::ListRate, "list_per_s"),
    (Figure::BatchRate, "batch_per_s"),
    (Figure::OtherRequestRate, "other_per_s"),
    (Figure::ClientErrorRate, "refused_per_s"),
    (Figure::ServerErrorRate, "failed_per_s"),
    (Figure::GetP50, "get_p50_us"),
    (Figure::GetP99, "get_p99_us"),
    (Figure::PutP50, "put_p50_us"),
    (Figure::PutP99, "put_p99_us"),
    (Figure::SyncP99, "sync_p99_ms"),
    (Figure::UnindexedBytes, "overlay_bytes"),
    (Figure::RequestsInProgress, "requests_inside"),
    (Figure::QueuedPeerBytes, "lanes_bytes"),
    (Figure::RunningTasks, "tasks"),
    (Figure::SchedulingDelay, "lag_ms"),
];

/// The values of a node's metrics at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct FigureSample {
    /// When the sample was taken, as a hybrid logical clock timestamp.
    pub stamp: Stamp,
    pub figures: BTreeMap<Figure, f64>,
}

impl FigureSample {
    pub fn value(&self, figure: Figure) -> f64 {
        self.figures.get(&figure).copied().unwrap_or_default()
    }

    pub fn to_record(&self, node: NodeId, sequence_number: u64) -> LogRecord {
        let values = FIGURES
            .iter()
            .map(|(figure, name)| (*name, self.value(*figure)));
        let significant_values =
            values.filter(|(_, value)| value.is_finite() && value.abs() >= RECORDED_MAGNITUDE_MIN);
        LogRecord {
            stamp: self.stamp,
            node,
            sequence_number,
            level: Level::Info,
            target: LOG_TARGET.to_owned(),
            message: String::new(),
            fields: significant_values
                .map(|(name, value)| (name.to_owned(), format_value(value)))
                .collect(),
            spans: Vec::new(),
        }
    }

    /// Reads a sample from a log record, or returns `None` if the record is not a sample. Unknown
    /// fields are ignored, because a later release may measure more.
    pub fn from_record(record: &LogRecord) -> Option<Self> {
        let parse_figure = |(figure, name): &(Figure, &str)| {
            let value: f64 = record.fields.get(*name)?.parse().ok()?;
            value.is_finite().then_some((*figure, value))
        };
        let figures = FIGURES.iter().filter_map(parse_figure).collect();
        (record.target == LOG_TARGET).then_some(Self {
            stamp: record.stamp,
            figures,
        })
    }
}

/// A value is omitted from a log record if its absolute value is below this limit.
const RECORDED_MAGNITUDE_MIN: f64 = 0.05;

/// Formats a value with one decimal place, but without a trailing `.0`.
pub fn format_value(value: f64) -> String {
    let text = format!("{value:.1}");
    text.strip_suffix(".0").map_or(text.clone(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::{FIGURES, Figure, FigureSample};
    use crate::logline::{LOG_FIELDS_MAX, LogRecord, parse_head};
    use ringfort_base::id::NodeId;
    use ringfort_proto::diagnostics::stamp::Stamp;

    #[test]
    fn a_sample_round_trips_through_a_log_line() {
        let values = FIGURES
            .iter()
            .enumerate()
            .map(|(index, (figure, _))| (*figure, index as f64 * -1234.5 - 1.0));
        let sample = FigureSample {
            stamp: Stamp::start_of_ms(1_790_000_000_000),
            figures: values.collect(),
        };
        let line = sample.to_record(NodeId(3), 7).encode();
        assert!(
            parse_head(&line)
                .is_some_and(|head| head.key.node == NodeId(3) && head.key.sequence_number == 7)
        );
        let parsed_record = LogRecord::parse(&line).unwrap();
        assert_eq!(
            FigureSample::from_record(&parsed_record),
            Some(sample),
            "{parsed_record:?}"
        );
        assert!(FIGURES.len() <= LOG_FIELDS_MAX, "{} bytes", line.len());
        assert!(line.len() < 1024, "{} bytes", line.len());
    }

    #[test]
    fn zero_values_are_not_written_and_invalid_fields_are_not_read() {
        let figures = [
            (Figure::GetRate, 0.0),
            (Figure::SchedulingDelay, f64::NAN),
            (Figure::PutRate, 0.04),
            (Figure::RunningTasks, 60.0),
        ];
        let sample = FigureSample {
            stamp: Stamp::start_of_ms(5),
            figures: figures.into(),
        };
        let mut record = sample.to_record(NodeId(1), 1);
        assert_eq!(
            record.fields.clone().into_iter().collect::<Vec<_>>(),
            [("tasks".to_owned(), "60".to_owned())]
        );
        for (name, value) in [("get_per_s", "many"), ("lag_ms", "inf"), ("of_later", "1")] {
            record.fields.insert(name.to_owned(), value.to_owned());
        }
        let parsed_sample = FigureSample::from_record(&record).unwrap();
        assert_eq!(
            (
                parsed_sample.figures.len(),
                parsed_sample.value(Figure::RunningTasks),
                parsed_sample.value(Figure::SchedulingDelay)
            ),
            (1, 60.0, 0.0)
        );
        record.target = "timeline".to_owned();
        assert_eq!(FigureSample::from_record(&record), None);
    }
}
