//! Runs a long random script of journal operations, and simulates crashes at every point: process
//! kills, power cuts, and second power cuts during recovery.
//!
//! A *disk image* is one of the states in which a crash may leave the disk. A *group* is a batch of
//! records that is synced together.

use crate::journal::log::Log;
use crate::journal::tests::memory_disk::{DiskState, Faults, MemoryDisk};
use crate::journal::tests::{OpenedJournal, Records, XorShift, commit, open};
use crate::journal::{Position, SegmentSizes, log};
use ringfort_test_deps::rounds;

const SEGMENT_SIZES: SegmentSizes = SegmentSizes {
    first_segment_bytes: 4096,
    later_segment_bytes: 8192,
};

/// The number of steps in the script.
const STEP_COUNT: usize = 200;

/// For every nth disk image, the test also cuts the power during recovery.
const SECOND_POWER_CUT_EVERY: usize = 2;
/// For every nth disk image, and for every process kill, the test also appends groups after
/// recovery.
const WRITE_AFTER_RECOVERY_EVERY: usize = 3;

/// The expected state: which commit groups a recovery may find, and which it must find.
#[derive(Debug, Clone)]
struct Model {
    /// All appended groups, starting with group 1, except those that recovery truncated. An idle
    /// mark (a group that an idle journal appends) has no records.
    groups: Vec<Records>,
    /// The number of leading groups that are acknowledged as durable.
    acked_group_count: usize,
    /// The numbers of the groups at which replay may start: the old and the new checkpoint. They
    /// differ only while a checkpoint is being written.
    checkpoints: [u64; 2],
}

impl Model {
    /// Recovers the journal from `disk`, and checks it against the model.
    fn check(&self, disk: &MemoryDisk) -> Result<OpenedJournal, String> {
        let opened = open(disk, SEGMENT_SIZES).map_err(|error| error.to_string())?;
        let first_group = opened.log.superblock().checkpoint.group_number;
        if !self.checkpoints.contains(&first_group) {
            return Err(format!(
                "replay began at group {first_group}, not at one of {:?}",
                self.checkpoints
            ));
        }
        let skipped_group_count = usize::try_from(first_group).unwrap() - 1;
        let last_group = skipped_group_count + opened.groups.len();
        if last_group < self.acked_group_count {
            return Err(format!(
                "group {} was acked, only {last_group} are there",
                self.acked_group_count
            ));
        }
        if self.groups.get(skipped_group_count..last_group) != Some(&opened.groups[..]) {
            return Err(format!(
                "groups {first_group} to {last_group} are not what was appended"
            ));
        }
        let next_group = usize::try_from(opened.log.position().group_number).unwrap();
        if next_group != last_group + 1 {
            Err(format!(
                "group {next_group} would follow group {last_group}"
            ))
        } else {
            Ok(opened)
        }
    }
}

/// What the script does next.
#[derive(Debug, Clone, Copy)]
enum Step {
    Append,
    Sync,
    AppendIdleMark,
    Checkpoint,
    PrepareNextSegment,
    Reopen,
    CutPower,
}

/// Which crashes are checked after each disk operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CrashCoverage {
    /// Only a power cut that loses everything unsynced.
    SyncedOnly,
    /// All disk images that a power cut may leave, process kills, power cuts during recovery, and
    /// appends after recovery.
    Exhaustive,
}

struct Simulation {
    disk: MemoryDisk,
    log: Option<Log<MemoryDisk>>,
    model: Model,
    /// Where each group begins, group 1 first.
    group_starts: Vec<Position>,
    has_unsynced_group: bool,
    random: XorShift,
    coverage: CrashCoverage,
    /// The number of disk images generated so far. By default only a sample of them is checked. The
    /// command `tests/run --long unit` checks them all.
    generated_image_count: usize,
    checked_image_count: usize,
    /// The ordinal number of each sync that made a group of records durable, as counted by
    /// [`MemoryDisk::sync_count`]. The syncs of idle marks are not listed.
    group_sync_numbers: Vec<u64>,
}

impl Simulation {
    fn start(coverage: CrashCoverage, faults: Faults) -> Self {
        let disk = MemoryDisk::default();
        let log = open(&disk, SEGMENT_SIZES).unwrap().log;
        disk.set_faults(faults);
        disk.start_recording();
        Self {
            disk,
            group_starts: vec![log.position()],
            log: Some(log),
            model: Model {
                groups: Vec::new(),
                acked_group_count: 0,
                checkpoints: [1, 1],
            },
            has_unsynced_group: false,
            random: XorShift(0x0dd_ba11),
            coverage,
            generated_image_count: 0,
            checked_image_count: 0,
            group_sync_numbers: Vec::new(),
        }
    }

    fn run_script(&mut self, step_count: usize) -> Result<(), String> {
        for step_number in 0..step_count {
            let step = self.choose_step();
            self.run_and_check_step(step)
                .map_err(|error| format!("step {step_number} ({step:?}): {error}"))?;
        }
        Ok(())
    }

    fn log(&mut self) -> &mut Log<MemoryDisk> {
        self.log.as_mut().unwrap()
    }

    fn choose_step(&mut self) -> Step {
        let random_percent = self.random.below(100);
        let can_prepare_segment =
            self.log().next_segment_to_prepare().is_some() && !self.log().is_superblock_stale;
        match random_percent {
            0..8 if can_prepare_segment => Step::PrepareNextSegment,
            8..12 if self.coverage == CrashCoverage::Exhaustive => Step::CutPower,
            _ if self.has_unsynced_group => Step::Sync,
            12..20 => Step::AppendIdleMark,
            20..30 => Step::Checkpoint,
            30..35 => Step::Reopen,
            _ => Step::Append,
        }
    }

    /// Runs the step, then checks recovery from every disk state during and after it.
    fn run_and_check_step(&mut self, step: Step) -> Result<(), String> {
        let model_after_step = self.perform_step(step)?;
        // Skip the first state, which was checked at the end of the previous step.
        for disk_state in self.disk.take_history().into_iter().skip(1) {
            self.check_crashes_at(&disk_state)?;
        }
        self.model = model_after_step;
        self.check_crashes_at(&self.disk.snapshot())
    }

    /// Runs the step. Sets `self.model` to what recovery may find after a crash during the step,
    /// and returns the model that applies once the step is complete.
    fn perform_step(&mut self, step: Step) -> Result<Model, String> {
        match step {
            Step::Append => {
                let record_count = 1 + self.random.below(5);
                let records: Records = (0..record_count).map(|_| self.random_record()).collect();
                let end_position = self
                    .log()
                    .append(records.iter().map(Vec::as_slice))
                    .unwrap();
                self.group_starts.push(end_position);
                self.model.groups.push(records);
                self.has_unsynced_group = true;
                Ok(self.model.clone())
            }
            Step::Sync => {
                let sync_number = self.disk.sync_count() + 1;
                self.group_sync_numbers.push(sync_number);
                self.log().sync().unwrap();
                self.has_unsynced_group = false;
                Ok(Model {
                    acked_group_count: self.model.groups.len(),
                    ..self.model.clone()
                })
            }
            Step::AppendIdleMark => {
                let end_position = self.log().append_idle_mark().unwrap();
                self.group_starts.push(end_position);
                self.model.groups.push(Records::new());
                Ok(Model {
                    acked_group_count: self.model.groups.len(),
                    ..self.model.clone()
                })
            }
            Step::Checkpoint => {
                let old_checkpoint = self.log().superblock().checkpoint.group_number;
                let candidate_count =
                    self.group_starts.len() + 1 - usize::try_from(old_checkpoint).unwrap();
                let checkpoint = self.group_starts
                    [self.group_starts.len() - 1 - self.random.below(candidate_count)];
                self.log().checkpoint(checkpoint).unwrap();
                self.model.checkpoints = [old_checkpoint, checkpoint.group_number];
                Ok(Model {
                    checkpoints: [checkpoint.group_number; 2],
                    ..self.model.clone()
                })
            }
            Step::PrepareNextSegment => {
                let (disk, tag, number, size) = self.log().next_segment_to_prepare().unwrap();
                let next_segment = log::prepare_segment(&*disk, tag, number, size).unwrap();
                self.log().set_next_segment(next_segment);
                Ok(self.model.clone())
            }
            Step::Reopen => {
                self.log.take().unwrap().close().unwrap();
                self.reopen()
            }
            Step::CutPower => {
                let mut images = Vec::new();
                self.disk
                    .snapshot()
                    .for_each_crash_image(&mut |image| images.push(image));
                let image = images.swap_remove(self.random.below(images.len()));
                self.disk = MemoryDisk::from_state(image);
                self.disk.start_recording();
                self.reopen()
            }
        }
    }

    fn random_record(&mut self) -> Vec<u8> {
        let len = 12 + self.random.below(500);
        self.random.bytes(len)
    }

    /// Reopens the log. In the returned model, recovered groups count as acked, and truncated
    /// groups are gone.
    fn reopen(&mut self) -> Result<Model, String> {
        let opened = self.model.check(&self.disk)?;
        let end = opened.log.position();
        let next_group = usize::try_from(end.group_number).unwrap();
        self.group_starts.truncate(next_group - 1);
        self.group_starts.push(end);
        self.has_unsynced_group = false;
        let checkpoints = [opened.log.superblock().checkpoint.group_number; 2];
        self.log = Some(opened.log);
        let groups = self.model.groups[..next_group - 1].to_vec();
        Ok(Model {
            acked_group_count: groups.len(),
            groups,
            checkpoints,
        })
    }

    fn check_crashes_at(&mut self, disk_state: &DiskState) -> Result<(), String> {
        if self.coverage == CrashCoverage::SyncedOnly {
            return self
                .model
                .check(&MemoryDisk::from_state(disk_state.after_power_cut()))
                .map(|_| ());
        }
        // First check a process kill, which preserves the page cache.
        self.check_image(disk_state.clone(), true)?;
        let mut result = Ok(());
        disk_state.for_each_crash_image(&mut |image| {
            self.generated_image_count += 1;
            if result.is_ok() && self.generated_image_count.is_multiple_of(rounds(17, 1)) {
                result = self.check_image(image, false);
            }
        });
        result
    }

    fn check_image(&mut self, image: DiskState, is_process_kill: bool) -> Result<(), String> {
        self.checked_image_count += 1;
        if self
            .checked_image_count
            .is_multiple_of(SECOND_POWER_CUT_EVERY)
        {
            self.check_power_cuts_during_recovery(image.clone())?;
        }
        if is_process_kill
            || self
                .checked_image_count
                .is_multiple_of(WRITE_AFTER_RECOVERY_EVERY)
        {
            return self
                .check_writes_after_recovery(image)
                .map_err(|error| format!("writing on: {error}"));
        }
        self.model.check(&MemoryDisk::from_state(image)).map(|_| ())
    }

    /// Cuts the power again at every point while the journal recovers and prepares its next
    /// segment, and checks each resulting image.
    fn check_power_cuts_during_recovery(&mut self, image: DiskState) -> Result<(), String> {
        let disk = MemoryDisk::from_state(image);
        disk.start_recording();
        let log = self.model.check(&disk)?.log;
        if let Some((_, tag, number, size)) = log.next_segment_to_prepare() {
            log::prepare_segment(&disk, tag, number, size).unwrap();
        }
        let mut result = Ok(());
        for disk_state in disk.take_history() {
            disk_state.for_each_crash_image(&mut |image| {
                self.checked_image_count += 1;
                if result.is_ok() {
                    result = self.model.check(&MemoryDisk::from_state(image)).map(|_| ());
                }
            });
        }
        result.map_err(|error| format!("after a second power cut: {error}"))
    }

    /// Checks that both recovered and newly appended groups survive reopening and power cuts.
    fn check_writes_after_recovery(&self, image: DiskState) -> Result<(), String> {
        let disk = MemoryDisk::from_state(image);
        let crashed_disk = || MemoryDisk::from_state(disk.snapshot().after_power_cut());
        let mut expected = self.model.check(&disk)?.groups;
        open_and_expect(&disk, &expected, "opened twice")?;
        let mut log = open_and_expect(&crashed_disk(), &expected, "power cut")?.log;
        drop(log);
        log = open_and_expect(&disk, &expected, "opened again")?.log;
        if let Some((_, tag, number, size)) = log.next_segment_to_prepare() {
            log.set_next_segment(log::prepare_segment(&disk, tag, number, size).unwrap());
        }
        open_and_expect(&crashed_disk(), &expected, "spare prepared")?;
        // The second group is too large for the current segment, which forces a rotation to the
        // spare (preallocated) segment.
        for records in [vec![b"one".to_vec()], vec![vec![2; 5000], vec![3; 3000]]] {
            commit(&mut log, &records);
            expected.push(records);
            open_and_expect(&crashed_disk(), &expected, "group appended")?;
        }
        Ok(())
    }
}

fn open_and_expect(
    disk: &MemoryDisk,
    expected: &[Records],
    stage: &str,
) -> Result<OpenedJournal, String> {
    let opened = open(disk, SEGMENT_SIZES).map_err(|error| format!("{stage}: {error}"))?;
    let recovered_count = opened.groups.len();
    let expected_count = expected.len();
    (opened.groups == expected).then_some(opened).ok_or(format!(
        "{stage}: {recovered_count} groups instead of {expected_count}, or others"
    ))
}

#[test]
fn acked_groups_survive_every_power_cut() {
    let mut simulation = Simulation::start(CrashCoverage::Exhaustive, Faults::default());
    simulation.run_script(STEP_COUNT).unwrap();
    assert!(
        simulation.log().position().segment_number >= 8,
        "the script rotates often, not to {:?}",
        simulation.log().position()
    );
    println!("{} images", simulation.checked_image_count);
    assert!((rounds(2_000, 30_000)..=120_000).contains(&simulation.checked_image_count));
}

#[test]
fn model_check_detects_a_sync_that_falsely_reports_success() {
    let mut fault_free_run = Simulation::start(CrashCoverage::SyncedOnly, Faults::default());
    fault_free_run.run_script(STEP_COUNT).unwrap();
    let group_sync_numbers = fault_free_run.group_sync_numbers;
    assert!(group_sync_numbers.len() > 40);
    for sync_number in group_sync_numbers.into_iter().step_by(rounds(8, 1)) {
        let faults = Faults {
            lying_sync: Some(sync_number),
            ..Faults::default()
        };
        let result = Simulation::start(CrashCoverage::SyncedOnly, faults).run_script(STEP_COUNT);
        let error = result.expect_err("an acked group that was not durable was not missed");
        assert!(error.contains("acked"), "{error}");
    }
}

#[test]
fn journal_opens_after_a_power_cut_during_its_creation() {
    let empty_model = Model {
        groups: Vec::new(),
        acked_group_count: 0,
        checkpoints: [1, 1],
    };
    let crash_images_of_open = |disk: &MemoryDisk| {
        disk.start_recording();
        empty_model.check(disk).unwrap();
        let mut images = Vec::new();
        disk.take_history().iter().for_each(|disk_state| {
            disk_state.for_each_crash_image(&mut |image| images.push(image))
        });
        images
    };
    let images = crash_images_of_open(&MemoryDisk::default());
    assert!(images.len() > 10);
    for image in images {
        for second_image in crash_images_of_open(&MemoryDisk::from_state(image)) {
            open_and_expect(&MemoryDisk::from_state(second_image), &[], "cut twice").unwrap();
        }
    }
}
