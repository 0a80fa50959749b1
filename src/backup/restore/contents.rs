//! The first pass of a restore verifies the whole file, and collects all but its values.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Seek;
use std::ops::Range;

use super::RestoreOptions;
use crate::file_buckets::Verifier;
use crate::format::{Access, BucketHead, FORMAT, Head, Line, Mark, Part, Reader};
use crate::progress::{Job, Step};
use crate::{app, encryption, refused};
use ringfort_base::redact::Redacted;
use ringfort_base::time;
use ringfort_features::fleets::manage::SavedFleet;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::register::floor_after_restore;
use ringfort_proto::tasks::state::FENCE_JUMP;
use ringfort_runtime::error::NodeError;
use ringfort_transfer::import::exported;

/// How often the lost cluster may have removed or restored a register after its backup. Each time its fences jump.
const LOST_JUMPS_MAX: u64 = 256;
/// Rows of each bucket that this pass parses. The checksum covers the others, and parsing them would delay the first stage.
const PARSED_ROWS: u64 = 10_000;
/// Unpacked bytes between two updates of the progress.
const PROGRESS_BYTES: u64 = 1024 * 1024;

/// A bucket in the file.
#[derive(Debug, Clone)]
pub(super) struct Section {
    pub(super) head: BucketHead,
    /// Its values or files.
    pub(super) lines: Range<Mark>,
}

/// A backup as it was uploaded. An encrypted one stays so on the disk.
pub(super) struct Upload {
    pub(super) file: File,
    pub(super) key: Option<Redacted<String>>,
}

impl Upload {
    /// Starts a pass over the file. Blocks.
    pub(super) fn read(&self) -> Result<Reader<'_>, NodeError> {
        (&self.file).rewind().map_err(refused)?;
        let key_file = self.key.as_ref().map(|key| key.reveal().as_bytes());
        encryption::opened(&self.file, key_file).and_then(Reader::open).map_err(refused)
    }
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) head: Option<Head>,
    pub(super) access: Access,
    pub(super) buckets: Vec<Section>,
    pub(super) undelivered: Range<Mark>,
    /// The pairs of sink and bucket in those lines.
    pub(super) undelivered_feeds: BTreeSet<(String, String)>,
    /// The time in the highest version of each bucket.
    pub(super) highest_ms: BTreeMap<String, u64>,
    pub(super) fleets: Vec<SavedFleet>,
    /// The app's package; empty if none is to be restored.
    pub(super) app: Vec<u8>,
}

impl Contents {
    pub(super) fn made(&self) -> String {
        self.head.as_ref().map(|head| head.at.clone()).unwrap_or_default()
    }

    /// A jump puts fences ahead of the clock, so the clock alone cannot lift a restore above earlier ones. The saved
    /// fences therefore advance by the time since the backup. A full restore also passes what the lost cluster may have
    /// added since.
    pub(super) fn advance_fences(&mut self, now_ms: u64, is_whole: bool) {
        let made_ms = time::parse_rfc3339(&self.made()).unwrap_or(now_ms);
        let advance = |saved: u64| saved.saturating_add(now_ms.saturating_sub(made_ms).saturating_mul(1000));
        self.access.tasks.values_mut().for_each(|task| task.fence = advance(task.fence));
        // A register that is created again begins above the highest removed one.
        let highest = self.buckets.iter().filter_map(|section| section.head.fence_floor).max().unwrap_or(0);
        let above_all = floor_after_restore(advance(highest), now_ms).saturating_add(LOST_JUMPS_MAX * FENCE_JUMP);
        for floor in self.buckets.iter_mut().filter_map(|section| section.head.fence_floor.as_mut()) {
            *floor = if is_whole { above_all } else { advance(*floor) };
        }
    }

    /// New floors for the buckets whose saved versions are ahead of the clock, so that a sink's receiver accepts their next events.
    pub(super) fn stamp_floors(&self, options: &RestoreOptions, now_ms: u64) -> Vec<(String, u64)> {
        // The lost cluster went on counting after its backup, and so did each earlier restore.
        let margin_ms = 1 + now_ms.abs_diff(time::parse_rfc3339(&self.made()).unwrap_or(now_ms));

        let raise = |Section { head, .. }: &Section| {
            // In other buckets a floor would only keep the clock from ordering concurrent writes.
            let has_sink = self.access.sinks.values().any(|sink| sink.buckets.contains(&head.name));
            let is_restored = options.wants(&head.name) && !options.without.contains(&head.name);
            let is_needed = is_restored && (has_sink || head.definition.kind == Kind::Strong);
            let highest_ms = self.highest_ms.get(&head.name).filter(|ms| is_needed && **ms >= now_ms)?;
            Some((options.name_of(&head.name), highest_ms.saturating_add(margin_ms)))
        };
        self.buckets.iter().filter_map(raise).collect()
    }

    /// The selected buckets, under their new names.
    pub(super) fn wanted(&self, options: &RestoreOptions) -> Vec<Section> {
        let mut wanted: Vec<_> = self.buckets.iter().filter(|it| options.wants(&it.head.name)).cloned().collect();
        for Section { head, lines } in &mut wanted {
            head.name = options.name_of(&head.name);
            if options.without.contains(&head.name) {
                lines.end = lines.start;
            }
        }
        wanted
    }

    /// The first pass: reads and verifies the whole file.
    pub(super) fn of(file: &Upload, options: &RestoreOptions, job: &Job) -> Result<Self, NodeError> {
        job.begin(Step::Checking, file.file.metadata().map_err(refused)?.len());
        let mut reader = file.read()?;
        let mut contents = Self::default();
        let mut verifier = Verifier::default();
        let mut position = 0;

        loop {
            let before = reader.mark();
            let number = before.lines + 1;
            let line = reader.next_line().map_err(|wrong| match number {
                1 => refused(format!("this is no backup of ringfort ({wrong}); choose a backup file")),
                _ => refused(wrong),
            })?;

            match line {
                None => return verifier.end_file().map(|()| contents),
                Some(Line::Value(text)) => {
                    if contents.buckets.last().is_none_or(|last| number - last.lines.start.lines <= PARSED_ROWS) {
                        exported::read(text, time::wall_ms())
                            .map_err(|(_, wrong)| refused(format!("line {number}: {wrong}")))?;
                    }
                    contents.extend_last_bucket(reader.mark());
                }
                Some(Line::Part(part)) => {
                    verifier.take(&part)?;
                    contents.take(*part, before..reader.mark(), options)?;
                }
            }

            if before.bytes / PROGRESS_BYTES != reader.mark().bytes / PROGRESS_BYTES {
                let earlier = std::mem::replace(&mut position, (&file.file).stream_position().map_err(refused)?);
                job.advance(position - earlier);
            }
        }
    }

    fn extend_last_bucket(&mut self, end: Mark) {
        if let Some(last) = self.buckets.last_mut() {
            last.lines.end = end;
        }
    }

    fn take(&mut self, part: Part, line: Range<Mark>, options: &RestoreOptions) -> Result<(), NodeError> {
        match part {
            Part::Backup(head) if head.format > FORMAT => {
                let what = format!("release {} made this backup, and this one cannot read it", head.release);
                return Err(refused(format!("{what}; update this cluster first")));
            }
            Part::Backup(head) => self.head = Some(head),
            Part::Access(access) => self.access = access,
            Part::Bucket(head) => self.buckets.push(Section { head, lines: line.end..line.end }),
            Part::Versions { highest_ms } => {
                self.highest_ms.extend(self.buckets.last().map(|last| (last.head.name.clone(), highest_ms)));
            }
            Part::Fleet(fleet) => self.fleets.push(fleet),
            Part::App(_) if options.without_app || options.bucket.is_some() => {}
            Part::App(text) => app::append(&mut self.app, &text)?,
            Part::Undelivered(change) => {
                let start = if self.undelivered_feeds.is_empty() { line.start } else { self.undelivered.start };
                self.undelivered = start..line.end;
                self.undelivered_feeds.insert((change.sink, change.bucket));
            }
            Part::File(_) | Part::Bytes(_) | Part::Refused { .. } | Part::Abandoned {} => {
                self.extend_last_bucket(line.end)
            }
            Part::Version(_) | Part::End(_) => {}
        }
        Ok(())
    }
}
