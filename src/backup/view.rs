//! Lists the scheduled backups of all machines, and tests a backup directory.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::{fs, io};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::default_dir::DefaultDir;
use super::progress::BackupProgress;
use super::{BackupFile, Backups, files};
use ringfort_base::time::{self, WallTime};
use ringfort_base::{sort, units};
use ringfort_proto::control::restore::quoted_list;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::kv::backup::{self, Schedule};
use ringfort_runtime::cluster::NodeIdentity;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The maximum number of backups that a machine lists in one response.
const LISTED_BACKUPS_MAX: usize = 100;

// The values of `MachineBackups::mode`.
pub(super) const MODE_DEFAULT: &str = "default";
pub(super) const MODE_CONFIGURED: &str = "configured";
pub(super) const MODE_OFF: &str = "off";

/// Why the test of a backup directory fails.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryTestError {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("it cannot write in {}: {source}", dir.display())]
    Unwritable { dir: PathBuf, source: io::Error },
    #[error(transparent)]
    NoRoom(io::Error),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineBackups {
    pub machine: String,
    /// The URL of the machine's console.
    pub url: Option<String>,
    /// The backup directory; null if the machine makes no scheduled backups.
    pub dir: Option<String>,
    /// When the machine's next backup is due.
    pub next: Option<String>,
    /// Why the machine's scheduled backups fail or are overdue.
    pub failure: Option<String>,
    /// The backups that the machine created, the newest first. At most 100 are listed.
    pub backups: Vec<BackupFile>,
    /// The backups and restores in progress on the machine.
    #[serde(default)]
    pub running: Vec<BackupProgress>,
    /// The buckets whose values the machine's automatic backups leave out.
    #[serde(default)]
    pub without: BTreeSet<String>,
    /// Where the machine stores its automatic backups: `default` (into the data directory),
    /// `configured` (to `backup_dir` or S3) or `off`. Null before release 0.6.0.
    #[serde(default)]
    pub mode: Option<String>,
    /// The start time of the cluster's newest backup, among those on the machine and those in S3.
    #[serde(default)]
    #[serde(rename = "newest")]
    pub newest_backup_at: Option<String>,
    /// The disk space used by the backups in the default location, the machine's data directory.
    /// Null if the machine has no backups there and creates none there.
    #[serde(default)]
    pub default_space: Option<BackupSpace>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupSpace {
    #[serde(rename = "bytes")]
    pub used_bytes: u64,
    /// The limit from the setting `backup_space`.
    pub bytes_max: u64,
}

impl BackupSpace {
    pub fn summary(&self) -> String {
        format!(
            "default backups take {} of at most {} on the data's disk",
            units::size(self.used_bytes),
            units::size(self.bytes_max)
        )
    }
}

impl MachineBackups {
    pub(super) fn mode(&self) -> &str {
        self.mode.as_deref().unwrap_or(if self.dir.is_some() {
            MODE_CONFIGURED
        } else {
            MODE_OFF
        })
    }

    /// The start time of the newest backup that this machine reports, in Unix milliseconds.
    pub(super) fn newest_backup_ms(&self) -> Option<u64> {
        let newest_time = if self.mode.is_some() {
            self.newest_backup_at.as_ref()?
        } else {
            &self.backups.first()?.at
        };
        time::parse_rfc3339(newest_time)
    }
}

/// The backups on one machine.
#[derive(Default)]
struct LocalFiles {
    /// Each backup with its time in milliseconds, newest first.
    backups: Vec<(u64, BackupFile)>,
    /// The times of the backups in the schedule's directory, in milliseconds. Includes only the
    /// backups that this machine created for this cluster.
    schedule_dir_times: Vec<u64>,
    /// Like `schedule_dir_times`, for the default backup directory inside the data directory.
    default_dir_times: Vec<u64>,
    default_space: Option<BackupSpace>,
}

impl LocalFiles {
    /// Lists the directories with blocking I/O.
    fn read(
        schedule: Option<&Schedule>,
        default_dir: &DefaultDir,
        identity: &NodeIdentity,
    ) -> io::Result<Self> {
        let mut local_files = Self {
            backups: files::list(&default_dir.path)?,
            default_dir_times: files::local_backup_times(&default_dir.path, identity)?,
            ..Self::default()
        };

        let uses_default_dir = schedule.is_some_and(|schedule| schedule.dir == default_dir.path);
        if uses_default_dir || !local_files.backups.is_empty() {
            let usage = default_dir.usage()?;
            local_files.default_space = Some(BackupSpace {
                used_bytes: usage.used_bytes,
                bytes_max: usage.limit_bytes,
            });
        }

        match schedule {
            Some(_) if uses_default_dir => local_files
                .schedule_dir_times
                .clone_from(&local_files.default_dir_times),
            Some(Schedule { dir, .. }) => {
                // Several machines may share this directory, so list only this machine's backups.
                let is_from_this_machine = |(at_ms, file): &(u64, BackupFile)| {
                    backup::without_encrypted_suffix(&file.name)
                        == backup::file_name(&identity.name, *at_ms)
                };
                local_files
                    .backups
                    .extend(files::list(dir)?.into_iter().filter(is_from_this_machine));
                local_files.schedule_dir_times = files::local_backup_times(dir, identity)?;
            }
            None => {}
        }
        sort::by(&mut local_files.backups, |(a, _), (b, _)| b.cmp(a));
        Ok(local_files)
    }
}

impl Backups {
    /// Polls all machines for their backups. Also returns the machines that did not respond.
    pub async fn cluster_status(&self) -> (Vec<MachineBackups>, Vec<Unanswered>) {
        let (mut machines, unanswered) = self
            .cluster
            .query_all(
                DiagnosisQuery::Backups,
                DIAGNOSIS_TIMEOUT,
                self.local_status(),
            )
            .await;
        sort::by(&mut machines, |left, right| {
            left.machine.cmp(&right.machine)
        });
        self.record_poll(&machines, unanswered.is_empty());
        (machines, unanswered)
    }

    pub async fn local_status(&self) -> MachineBackups {
        let identity = self.cluster.identity.clone();
        let url = self
            .control
            .state()
            .member(identity.node)
            .and_then(|member| member.url.clone());
        let schedule = self.schedule();
        let mode = match &schedule {
            Some(schedule) if self.is_default_dir(&schedule.dir) => MODE_DEFAULT,
            _ if self.makes_automatic_backups() => MODE_CONFIGURED,
            _ => MODE_OFF,
        };
        let mut status = MachineBackups {
            machine: identity.name.clone(),
            url,
            dir: schedule
                .as_ref()
                .map(|schedule| schedule.dir.display().to_string()),
            failure: self.scheduled_backup_failure().map(|(_, why)| why),
            running: self.jobs.running(),
            without: self.excluded_buckets(),
            mode: Some(mode.to_owned()),
            ..MachineBackups::default()
        };

        let (schedule_for_listing, default_dir) = (schedule.clone(), self.default_dir());
        let read_files = move || {
            Ok(LocalFiles::read(
                schedule_for_listing.as_ref(),
                &default_dir,
                &identity,
            ))
        };
        let task_result = worker::run_blocking("listing backups", read_files)
            .await
            .map_err(|error| error.to_string());
        let local_files =
            task_result.and_then(|read_result| read_result.map_err(|error| error.to_string()));

        let now_ms = WallTime::now().as_millis();
        let mut backup_times_ms = vec![self.coverage.newest_upload_ms.load(Ordering::Relaxed)];
        match local_files {
            Ok(LocalFiles {
                backups,
                schedule_dir_times,
                default_dir_times,
                default_space,
            }) => {
                backup_times_ms.extend(schedule_dir_times.iter().chain(&default_dir_times));
                status.backups = backups
                    .into_iter()
                    .map(|(_, file)| file)
                    .take(LISTED_BACKUPS_MAX)
                    .collect();
                status.default_space = default_space;
                status.next = schedule
                    .and_then(|schedule| {
                        self.next_backup_at_ms(&schedule, schedule_dir_times, now_ms)
                    })
                    .map(time::rfc3339);
            }
            Err(why) => status.failure = Some(why),
        }
        status.newest_backup_at = self
            .newest_backup_ms(backup_times_ms, now_ms)
            .map(time::rfc3339);
        status
    }

    /// Tests a backup directory by creating and removing a file, and describes the result.
    pub async fn test_directory(
        &self,
        Schedule { dir, .. }: Schedule,
    ) -> Result<String, DirectoryTestError> {
        let is_in_data_dir = self.is_in_data_dir(&dir);
        let test_file = dir.join(format!("ringfort-{}.test", self.cluster.identity.name));
        let dir_text = dir.display().to_string();
        let destination_space = self.destination_space(&dir);
        let write_test_file = move || {
            let sync_result =
                files::create(&test_file, is_in_data_dir).and_then(|file| file.sync_all());
            let space_result = sync_result
                .and_then(|()| fs::remove_file(&test_file))
                .and_then(|()| destination_space.obtainable_bytes());
            Ok(space_result.map(|bytes| {
                if bytes >> 20 == 0 {
                    Err(destination_space.out_of_space_error(0, bytes))
                } else {
                    Ok(bytes >> 20)
                }
            }))
        };

        let free_mib = worker::run_blocking("trying a setting", write_test_file)
            .await?
            .map_err(|source| DirectoryTestError::Unwritable { dir, source })?
            .map_err(DirectoryTestError::NoRoom)?;
        Ok(format!(
            "it can write in {dir_text}, where {free_mib} MiB are free; {}",
            self.describe_encryption_and_exclusions()
        ))
    }

    /// Describes whether backups are encrypted and which buckets they omit, for the result of a
    /// settings test.
    pub(super) fn describe_encryption_and_exclusions(&self) -> String {
        let settings = self.configuration.current();
        let excluded_buckets = self.excluded_buckets();
        let negation = if settings.backup_keys.is_empty() {
            "not "
        } else {
            ""
        };

        let mut text = format!("backups are {negation}encrypted");
        if !excluded_buckets.is_empty() {
            text += &format!(
                ", and lack the values of {}",
                quoted_list(&excluded_buckets)
            );
        }
        if excluded_buckets != settings.backup_excluded_buckets {
            text += &format!(
                "; `backup_without` has no effect on {}",
                quoted_list(
                    settings
                        .backup_excluded_buckets
                        .difference(&excluded_buckets)
                )
            );
        }
        text
    }
}
