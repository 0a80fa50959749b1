//! Checks the data directory of a stopped node without changing it. To repair the directory and
//! discard unreadable data, see [`super::repair`].

use std::ops::ControlFlow;
use std::path::Path;

use crate::doctor::losses::PendingRepairReport;
use crate::doctor::{Check, CheckVerdict, DamageTally, DamagedKey, Examination};
use ringfort_base::limits::DISK_RESERVE_BYTES;
use ringfort_control::recover;
use ringfort_proto::control::State;
use ringfort_store::data_dir::{DataDir, DataDirError};
use ringfort_store::disk::FsDisk;
use ringfort_store::gaps::Gaps;
use ringfort_store::index::IndexError;
use ringfort_store::index::directory::{self, DamagedTable, ExamineOutcome};
use ringfort_store::journal::{JournalError, RecoveryReport, recovery};
use ringfort_store::marks::MarksFile;
use ringfort_store::partition::open::read_checkpoint_group;
use ringfort_store::repair::{self, PositionComparison};
use ringfort_store::{identity, memory, space};

/// An operator types this phrase to confirm that unreadable data may be discarded.
pub const CONFIRMATION_PHRASE: &str = "accept loss";

const JOURNAL_ADVICE: &str = "A member of a cluster repairs this when it starts. Otherwise restore a backup, or run \
    `ringfort doctor --accept-loss`, which keeps all that is readable and lists what is lost.";
pub(super) const IDENTITY_ADVICE: &str = "Put that file back from a copy of this data directory. Without one, let a member \
    join again with an empty directory, or restore a backup into a new cluster.";

#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("the node is running")]
    InUse,
    #[error("{0}")]
    Failed(String),
}

pub fn to_offline_error(error: impl std::fmt::Display) -> OfflineError {
    OfflineError::Failed(error.to_string())
}

/// The progress of an examination (one run of all checks).
#[derive(Debug)]
pub enum ExaminationProgress<'a> {
    /// The check of one part of the data directory, such as `journal` or `index`, has started.
    PartStarted(&'static str),
    /// A batch of journal records or a stored object was read.
    ItemRead,
    /// A check has finished with this result.
    CheckFinished(&'a Check),
}

/// Receives the progress of an examination. If it returns `Break`, the examination stops soon
/// after.
pub(crate) type ProgressCallback<'a> = dyn FnMut(ExaminationProgress<'_>) -> ControlFlow<()> + 'a;

/// Checks a data directory without changing it.
pub fn examine(data_dir: &Path) -> Result<Examination, OfflineError> {
    let dir = lock_data_dir(data_dir)?;
    Ok(examine_locked(dir.path(), &mut |_progress| {
        ControlFlow::Continue(())
    }))
}

/// Works like [`examine`], for a caller that holds the directory's lock.
pub fn examine_locked(data_dir: &Path, on_progress: &mut ProgressCallback<'_>) -> Examination {
    let mut examiner = Examiner {
        on_progress,
        checks: Vec::new(),
        is_cancelled: false,
    };
    let damaged_keys = examiner.run(data_dir);

    if examiner.is_cancelled {
        let detail = "not everything was read: the examination was ended before; what is named was found until then";
        examiner.checks.push(Check::warn("unfinished", detail));
    }
    Examination {
        checks: examiner.checks,
        damaged: damaged_keys,
    }
}

struct Examiner<'w, 'a> {
    on_progress: &'w mut ProgressCallback<'a>,
    checks: Vec<Check>,
    is_cancelled: bool,
}

impl Examiner<'_, '_> {
    fn run(&mut self, data_dir: &Path) -> Vec<DamagedKey> {
        let identity = match identity::read(&data_dir.join("identity")) {
            Ok(Some(identity)) => {
                self.add_check(Check::ok(
                    "identity",
                    format!("node {} of cluster {}", identity.node, identity.cluster),
                ));
                Some(identity)
            }
            Ok(None) => None,
            Err(error) => {
                self.add_check(Check::fail("identity", error.to_string()));
                return Vec::new();
            }
        };
        if !identity
            .as_ref()
            .is_some_and(|identity| identity.is_initialized)
        {
            self.add_check(Check::warn(
                "identity",
                "no node was fully born here; `ringfort run` does it",
            ));
            return Vec::new();
        }
        if let Err(error) = identity::peer::check_files(&data_dir.join("identity")) {
            self.add_check(Check::fail(
                "identity",
                format!("{error}. {IDENTITY_ADVICE}"),
            ));
        }

        self.add_check(check_space(data_dir));

        self.begin_part("control");
        let control_result = recover::read_state(&data_dir.join("control"));
        self.add_check(check_journal(
            "control",
            control_result.as_ref().map(|(_, report)| report),
        ));
        let state = control_result.map_or_else(|_damaged| State::default(), |(state, _)| state);

        let last_batch_number = self.examine_journal(&data_dir.join("journal"));
        if self.is_cancelled {
            return Vec::new();
        }

        self.add_check(match MarksFile::open(&data_dir.join("journal")) {
            Ok(_) => Check::ok("marks", "whole".to_owned()),
            Err(error) => Check::fail("marks", error.to_string()),
        });
        match memory::read(&data_dir.join("journal")).map(|metadata| metadata?.loss) {
            Ok(None) => {}
            Ok(Some(loss)) => self.add_check(Check::warn(
                "recovery",
                format!("unfinished; it began because {}", loss.description),
            )),
            Err(error) => self.add_check(Check::fail("recovery", error.to_string())),
        }
        if PendingRepairReport::is_unfinished(data_dir) {
            self.add_check(Check::warn(
                "repair",
                "a repair was interrupted; `ringfort doctor --accept-loss` completes it",
            ));
        }

        self.examine_objects(data_dir, &state, last_batch_number)
    }

    /// Checks the journal. If the journal is intact, returns the number of its last batch of
    /// records.
    fn examine_journal(&mut self, dir: &Path) -> Option<u64> {
        self.begin_part("journal");
        let scan_result = recovery::replay_read_only(&FsDisk::new(dir.to_owned()), &mut |_, _| {
            self.report_item_read().map_err(|source| JournalError::Io {
                doing: "examining",
                source,
            })
        });

        if !self.is_cancelled {
            self.add_check(check_journal(
                "journal",
                scan_result.as_ref().map(|(_, report)| report),
            ));
        }
        scan_result.ok().map(|(_, report)| report.last_group)
    }

    fn examine_objects(
        &mut self,
        data_dir: &Path,
        state: &State,
        last_batch_number: Option<u64>,
    ) -> Vec<DamagedKey> {
        self.begin_part("index");
        let (journal_dir, index_dir) = (data_dir.join("journal"), data_dir.join("index"));
        let mut tally = DamageTally::default();
        let scan_result = directory::examine(
            &index_dir,
            read_checkpoint_group(&journal_dir),
            &mut |key, object| {
                tally.check_object(state, key, object);
                self.report_item_read().map_err(|error| IndexError::Io {
                    detail: error.to_string(),
                })
            },
        );

        match Gaps::open(&index_dir) {
            Ok(gaps) => tally.add_gaps(state, &gaps.all()),
            Err(error) => tally
                .unreadable_parts
                .push(format!("the record of lost keys ({error})")),
        }

        let has_read_objects = !matches!(scan_result, Ok(ExamineOutcome::DamagedTables(_)));
        match scan_result {
            Ok(ExamineOutcome::DamagedTables(tables)) => {
                self.add_check(damaged_tables_check(&tables))
            }
            Ok(intact_outcome @ ExamineOutcome::Intact { .. }) => {
                match last_batch_number.map(|last_batch_number| {
                    repair::compare_positions(
                        &journal_dir,
                        &index_dir,
                        &intact_outcome,
                        last_batch_number,
                    )
                }) {
                    None | Some(Ok(PositionComparison::Consistent)) => {}
                    Some(Ok(PositionComparison::JournalIsOlder(error))) => {
                        self.add_check(Check::fail("journal", error.to_string()))
                    }
                    Some(Ok(PositionComparison::IndexIsOlder)) => tally
                        .unreadable_parts
                        .push("all that this older index lacks".to_owned()),
                    Some(Err(error)) => self.add_check(Check::fail("journal", error.to_string())),
                }
            }
            Err(_interrupted) if self.is_cancelled => {}
            Err(error) => tally.unreadable_parts.push(format!("the index ({error})")),
        }

        let (objects_check, damaged_keys) = tally.into_check();
        if has_read_objects || objects_check.verdict != CheckVerdict::Ok {
            self.add_check(objects_check);
        }
        damaged_keys
    }

    fn begin_part(&mut self, part: &'static str) {
        self.is_cancelled |= (self.on_progress)(ExaminationProgress::PartStarted(part)).is_break();
    }

    /// Reports progress. If the callback has cancelled the examination, returns an error to stop
    /// the scan.
    fn report_item_read(&mut self) -> std::io::Result<()> {
        self.is_cancelled |= (self.on_progress)(ExaminationProgress::ItemRead).is_break();
        if self.is_cancelled {
            Err(std::io::ErrorKind::Interrupted.into())
        } else {
            Ok(())
        }
    }

    fn add_check(&mut self, check: Check) {
        self.is_cancelled |=
            (self.on_progress)(ExaminationProgress::CheckFinished(&check)).is_break();
        self.checks.push(check);
    }
}

/// Locks the data directory. Fails, and creates nothing, if the directory has no node identity.
pub fn lock_data_dir(data_dir: &Path) -> Result<DataDir, OfflineError> {
    if !data_dir.join("identity").exists() {
        return Err(OfflineError::Failed(format!(
            "there is no node in {}",
            data_dir.display()
        )));
    }

    DataDir::open(data_dir).map_err(|error| match error {
        DataDirError::InUse { .. } => OfflineError::InUse,
        other @ (DataDirError::WrongOwner { .. } | DataDirError::Io { .. }) => {
            to_offline_error(other)
        }
    })
}

fn check_space(data_dir: &Path) -> Check {
    match space::measure(data_dir) {
        Ok(space) if space.free_bytes < DISK_RESERVE_BYTES => Check::fail(
            "disk",
            format!(
                "only {} MiB are free: writes are refused",
                space.free_bytes >> 20
            ),
        ),
        Ok(space) => match space.free_inodes_if_low() {
            Some(free_inodes) => Check::fail(
                "disk",
                format!(
                    "no room for more files (inodes), {free_inodes} are left: writes are refused"
                ),
            ),
            None => Check::ok("disk", format!("{} MiB free", space.free_bytes >> 20)),
        },
        Err(error) => Check::fail("disk", error.to_string()),
    }
}

fn check_journal(
    check_name: &'static str,
    recovery_report: Result<&RecoveryReport, &JournalError>,
) -> Check {
    match recovery_report {
        Ok(recovery_report) if recovery_report.repairs.is_empty() => Check::ok(
            check_name,
            format!(
                "{} groups to replay, all whole",
                recovery_report.replayed_groups
            ),
        ),
        Ok(recovery_report) => Check::warn(check_name, recovery_report.repairs.join("; ")),
        Err(error @ JournalError::Corrupt { .. }) => {
            Check::fail(check_name, format!("{error}. {JOURNAL_ADVICE}"))
        }
        Err(error) => Check::fail(check_name, error.to_string()),
    }
}

/// Builds the check result that reports damaged or missing table files of the index.
fn damaged_tables_check(tables: &[DamagedTable]) -> Check {
    let table_paths: Vec<_> = tables
        .iter()
        .map(|table| table.path.display().to_string())
        .collect();
    let summary = format!(
        "damaged or missing, so no object was read: {}",
        table_paths.join(", ")
    );

    if tables.iter().any(|table| table.has_lost_entries) {
        Check::fail(
            "tables",
            format!(
                "{summary}. Start the node: it salvages the rest, and the alarm `scrub_failed` names what is lost"
            ),
        )
    } else {
        Check::warn(
            "tables",
            format!("{summary}. All their entries are intact, and the node repairs them by itself"),
        )
    }
}

/// Returns an unused path of the form `DIR.lost-N`, to which a damaged `dir` can be moved.
pub(crate) fn unused_sibling_path(dir: &Path) -> std::path::PathBuf {
    let numbered_path = |n: u32| dir.with_extension(format!("lost-{n}"));
    (1..)
        .map(numbered_path)
        .find(|path| !path.exists())
        .unwrap_or_else(|| numbered_path(0))
}
