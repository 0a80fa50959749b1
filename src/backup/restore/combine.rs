//! Combines a backup chain (a full backup, the *base*, and the increments that follow it) into one
//! full backup, which is then restored like any other. All functions do blocking I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};

use super::overlay::Overlay;
use crate::format::{
    self, BackupHeader, BucketHeader, Line, NEWEST_FORMAT, Record, Section, Writer,
};
use ringfort_base::time;
use ringfort_features::sinks::saved::SavedChange;

fn malformed_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is not the base of a chain")
}

/// Writes a backup into a file.
struct Output {
    writer: Writer,
    file: File,
}

impl Output {
    fn write_lines(&mut self, lines: &[u8]) -> io::Result<()> {
        self.writer.write_lines(lines)?;
        self.file.write_all(&self.writer.take_compressed())
    }

    fn write_record(&mut self, record: &Record) -> io::Result<()> {
        let mut line = Vec::new();
        format::append_line(&mut line, record)?;
        self.write_lines(&line)
    }
}

/// The bucket that is being written.
struct OpenBucket {
    id: u32,
    name: String,
    section: Section,
    /// Whether to skip the stored file that is being read from the base, because an increment has
    /// replaced or deleted it.
    skips_file: bool,
}

/// The phases of the output, in order. `Parts` writes the records outside buckets: access rights,
/// fleets, the app, and the versions of documents. `Undelivered` writes the changes that are still
/// to be sent to sinks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Parts,
    Buckets,
    Undelivered,
}

/// Copies the base line by line, and merges in the increments that the [`Overlay`] has collected.
pub(super) struct Combiner {
    /// The combined changes of all increments.
    overlay: Overlay,
    output: Output,
    /// The point in time that is being restored.
    at_ms: u64,
    /// The buckets to write, or `None` for all. If it is `None`, the output also includes the
    /// changes that are still to be sent to a sink (an external consumer of changes).
    selection: Option<BTreeSet<String>>,
    phase: Phase,
    /// `None` between buckets, and while a bucket of the base is being skipped.
    bucket: Option<OpenBucket>,
    /// The ids of the base's buckets, by name.
    base_bucket_ids: BTreeMap<String, u32>,
    /// The buckets seen so far that exist at `at_ms`, by name. Includes those outside `selection`.
    bucket_headers: BTreeMap<String, BucketHeader>,
}

impl Combiner {
    pub fn new(
        mut overlay: Overlay,
        file: File,
        at_ms: u64,
        selection: Option<BTreeSet<String>>,
    ) -> Self {
        overlay.begin_base();
        Self {
            overlay,
            output: Output {
                writer: Writer::default(),
                file,
            },
            at_ms,
            selection,
            phase: Phase::Parts,
            bucket: None,
            base_bucket_ids: BTreeMap::new(),
            bucket_headers: BTreeMap::new(),
        }
    }

    pub fn add_base_line(&mut self, line: Line<'_>) -> io::Result<()> {
        let record = match line {
            Line::Record(record) => *record,
            Line::Value(text) => return self.add_value_line(text),
        };
        if let Some(part) = record.part() {
            return self.overlay.add_base_part(&part, &record);
        }

        match record {
            Record::Backup(header) => self.output.write_record(&Record::Backup(BackupHeader {
                format: if self.overlay.has_archives {
                    NEWEST_FORMAT.max(header.format)
                } else {
                    header.format
                },
                started_at: time::rfc3339(self.at_ms),
                ..header
            })),
            Record::Bucket(header) => self.begin_base_bucket(header),
            Record::Versions { highest_ms } => {
                if let Some(bucket) = &self.bucket {
                    self.overlay.raise_highest_version(bucket.id, highest_ms);
                }
                Ok(())
            }
            Record::Refused { .. } => self.advance_to(Some(Section::Refused)),
            Record::Archives {} => self.advance_to(Some(Section::Archives)),
            Record::File(_) | Record::Bytes(_) | Record::Abandoned {} => {
                self.add_file_line(&record)
            }
            Record::Undelivered(change) => self.add_undelivered(change),
            Record::Access(_)
            | Record::Fleet(_)
            | Record::App(_)
            | Record::Version(_)
            | Record::Increment(_)
            | Record::Definitions(_)
            | Record::Rows { .. }
            | Record::HighestVersions(_)
            | Record::Delivered(_)
            | Record::End(_) => Err(malformed_error()),
        }
    }

    /// Returns the complete backup, and the headers of all buckets that existed at `at_ms`.
    pub fn finish(mut self) -> io::Result<(File, BTreeMap<String, BucketHeader>)> {
        self.enter_phase(Phase::Undelivered)?;
        if self.selection.is_none() {
            let Self {
                overlay, output, ..
            } = &mut self;
            overlay.visit_undelivered(|change| write_if_undelivered(overlay, output, change))?;
        }

        let Output { writer, mut file } = self.output;
        file.write_all(&writer.finish()?)?;
        Ok((file, self.bucket_headers))
    }

    /// Finishes the open bucket, and writes whatever remains of the phases before `phase`.
    fn enter_phase(&mut self, phase: Phase) -> io::Result<()> {
        if self.phase == Phase::Parts {
            self.overlay
                .write_parts(&mut |lines| self.output.write_lines(lines))?;
            self.phase = Phase::Buckets;
        }
        self.advance_to(None)?;

        if self.phase < phase {
            let headers = self
                .overlay
                .definitions
                .iter()
                .flat_map(|definitions| definitions.buckets.clone());
            for header in Vec::from_iter(headers) {
                if !self.bucket_headers.contains_key(&header.name) {
                    self.begin_bucket(header)?;
                    self.advance_to(None)?;
                }
            }
            self.phase = phase;
        }
        Ok(())
    }

    fn begin_base_bucket(&mut self, base_header: BucketHeader) -> io::Result<()> {
        self.enter_phase(Phase::Buckets)?;
        self.base_bucket_ids.insert(
            base_header.name.clone(),
            base_header.id.ok_or_else(malformed_error)?,
        );

        // Skip a bucket whose id is missing from the newest definitions. It was removed or
        // re-created after the base was written.
        let header = match &self.overlay.definitions {
            Some(definitions) => definitions
                .buckets
                .iter()
                .find(|candidate| candidate.id == base_header.id)
                .cloned(),
            None => Some(base_header),
        };
        header.map_or(Ok(()), |header| self.begin_bucket(header))
    }

    fn begin_bucket(&mut self, header: BucketHeader) -> io::Result<()> {
        self.bucket_headers
            .insert(header.name.clone(), header.clone());
        if self
            .selection
            .as_ref()
            .is_some_and(|names| !names.contains(&header.name))
        {
            return Ok(());
        }

        self.bucket = Some(OpenBucket {
            id: header.id.ok_or_else(malformed_error)?,
            name: header.name.clone(),
            section: Section::Values,
            skips_file: false,
        });
        self.output.write_record(&Record::Bucket(header))
    }

    /// Advances the open bucket to the section `target`, or closes the bucket if `target` is
    /// `None`. Appends the increments' rows to each section that ends on the way.
    fn advance_to(&mut self, target: Option<Section>) -> io::Result<()> {
        let Some(mut bucket) = self.bucket.take() else {
            return Ok(());
        };
        let Self {
            overlay, output, ..
        } = self;

        for section in Section::ALL
            .into_iter()
            .filter(|section| *section >= bucket.section)
        {
            let mut heading = match section {
                _ if section == bucket.section => None,
                Section::Values => None,
                Section::Refused => Some(Record::Refused {
                    register: bucket.name.clone(),
                }),
                Section::Archives => Some(Record::Archives {}),
            };
            if Some(section) == target {
                heading
                    .iter()
                    .try_for_each(|heading| output.write_record(heading))?;
                bucket.section = section;
                self.bucket = Some(bucket);
                return Ok(());
            }

            // A section that the base lacks gets its heading only if it has rows.
            overlay.write_rows(bucket.id, section, &mut |lines| {
                heading
                    .take()
                    .iter()
                    .try_for_each(|heading| output.write_record(heading))?;
                output.write_lines(lines)
            })?;
            if let (Section::Values, Some(&highest_ms)) = (
                section,
                overlay.highest_version_ms_by_bucket.get(&bucket.id),
            ) {
                output.write_record(&Record::Versions { highest_ms })?;
            }
        }
        Ok(())
    }

    fn add_value_line(&mut self, text: &[u8]) -> io::Result<()> {
        let Some(bucket) = &self.bucket else {
            return Ok(());
        };
        let (key, _) = format::parse_key_and_deletion_flag(text).ok_or_else(malformed_error)?;
        if self.overlay.has_row(bucket.id, bucket.section, &key)? {
            return Ok(());
        }
        self.output.write_lines(&[text, b"\n"].concat())
    }

    fn add_file_line(&mut self, record: &Record) -> io::Result<()> {
        let Some(bucket) = &mut self.bucket else {
            return Ok(());
        };
        if let Record::File(header) = record {
            let key = header.key_bytes().ok_or_else(malformed_error)?;
            bucket.skips_file = self.overlay.has_row(bucket.id, bucket.section, &key)?;
        }
        if bucket.skips_file {
            Ok(())
        } else {
            self.output.write_record(record)
        }
    }

    fn add_undelivered(&mut self, change: SavedChange) -> io::Result<()> {
        self.enter_phase(Phase::Undelivered)?;

        // A strongly consistent key keeps its undelivered changes in its own outbox. An increment
        // that holds the key also holds that outbox, which supersedes the one in the base.
        let is_superseded = match (
            change.outbox_key(),
            self.base_bucket_ids.get(&change.bucket),
        ) {
            (Some(key), Some(bucket)) => self.overlay.has_row(*bucket, Section::Values, &key)?,
            _ => self.overlay.has_undelivered(&change)?,
        };
        if is_superseded || self.selection.is_some() {
            return Ok(());
        }
        write_if_undelivered(&self.overlay, &mut self.output, change)
    }
}

/// Writes a change as undelivered, unless an increment shows that it has since been delivered or
/// dropped, or that its sink no longer subscribes to the bucket.
fn write_if_undelivered(
    overlay: &Overlay,
    output: &mut Output,
    change: SavedChange,
) -> io::Result<()> {
    let is_still_subscribed = overlay.definitions.as_ref().is_none_or(|definitions| {
        change
            .feed
            .is_some_and(|feed| definitions.feeds.contains(&feed))
    });
    if is_still_subscribed && !overlay.delivered.contains(&change) {
        output.write_record(&Record::Undelivered(change))?;
    }
    Ok(())
}
