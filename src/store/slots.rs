//! Stores the releases that this machine was upgraded to, and chooses which release runs. Each
//! release has a slot: the directory `slots/RELEASE/`, which holds the signed release file and the
//! executable. `slots/state.json` records which release runs. The final fallback is the *installed
//! program*: the executable that the operator installed manually.
//!
//! A new release is on trial (probation) until the launcher (the node's first process) approves it.
//! The number of trial starts is limited. Each start is counted on disk before it happens, so the
//! limit holds even if the release crashes the whole machine.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::{data_dir, identity};
use ringfort_base::release;
use ringfort_proto::level::FormatLevel;

pub mod launcher;

/// How many times a release on trial may be started. A second attempt is allowed because a power
/// cut may end the first.
const TRIAL_STARTS_MAX: u32 = 2;
/// How long a new slot is retained even if no upgrade refers to it. A release is uploaded to its
/// slot before the cluster learns of it.
const UNREFERENCED_SLOT_RETENTION: Duration = Duration::from_secs(600);

/// The content of `slots/state.json`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Slots {
    /// The approved release, or `None` for the installed program. It runs unless another release is
    /// on trial or the installed program is at least as new.
    pub current: Option<String>,
    pub trial: Option<Trial>,
    /// The last release that failed on this machine.
    #[serde(rename = "refused")]
    pub last_failure: Option<FailedRelease>,
    /// When this machine last stopped serving in order to switch releases, in wall-clock
    /// milliseconds.
    #[serde(rename = "stopped_ms")]
    pub stopped_at_ms: u64,
    /// The release to roll back to. `None` once a rollback is no longer possible.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
}

/// A release that is on trial: it runs, but is not approved yet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Trial {
    pub release: String,
    /// How many times the release has been started on trial.
    pub starts: u32,
    /// Bytes of memory that the previous release used.
    #[serde(rename = "memory")]
    pub previous_memory_bytes: u64,
}

/// A release that failed on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRelease {
    pub release: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramChoice {
    Installed,
    Slot(String),
    /// A slot whose release is on trial.
    Trial(Trial),
}

impl Slots {
    /// Reads the state. If the file is missing or unreadable, returns the default, so that the
    /// installed program runs.
    pub fn read(data_path: &Path) -> Self {
        let bytes = fs::read(state_path(data_path)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub fn write(&self, data_path: &Path) -> io::Result<()> {
        data_dir::write_atomically(&state_path(data_path), &serde_json::to_vec(self)?)
    }

    /// Chooses the program to start, and counts the start if its release is on trial.
    /// `installed_release` is the release of the installed program.
    pub fn choose(&mut self, installed_release: &str) -> ProgramChoice {
        match &mut self.trial {
            Some(trial) if trial.release == installed_release => {
                (self.current, self.trial) = (None, None);
                return ProgramChoice::Installed;
            }
            Some(trial) if trial.starts < TRIAL_STARTS_MAX => {
                trial.starts += 1;
                return ProgramChoice::Trial(trial.clone());
            }
            Some(_) => {
                self.fail_trial("the machine or all of Ringfort ended each time before the release had proved itself")
            }
            None => {}
        }

        match &self.current {
            Some(current) if release::is_newer(current, installed_release) => {
                ProgramChoice::Slot(current.clone())
            }
            Some(_) | None => ProgramChoice::Installed,
        }
    }

    /// Makes the release on trial the current release.
    pub fn approve(&mut self) {
        if let Some(trial) = self.trial.take() {
            self.current = Some(trial.release);
        }
    }

    /// Whether this machine has rolled back from `release`, and will start a different release
    /// next.
    pub fn has_rolled_back_from(&self, release: &str) -> bool {
        self.last_failure
            .as_ref()
            .is_some_and(|failure| failure.release == release)
            && self.current.as_deref() != Some(release)
    }

    /// Ends the trial, and records its release as failed.
    pub fn fail_trial(&mut self, reason: &str) {
        if let Some(trial) = self.trial.take() {
            self.last_failure = Some(FailedRelease {
                release: trial.release,
                reason: reason.to_owned(),
            });
        }
    }
}

/// The release that this machine can roll back to locally, without involving the cluster.
pub fn rollback_release(data_path: &Path) -> Option<String> {
    let Slots {
        current,
        previous,
        trial,
        ..
    } = Slots::read(data_path);
    let previous = previous?;
    if current.is_none() || trial.is_some() {
        return None;
    }

    // `previous` may be set although that release cannot read the data. This happens if the process
    // stopped just after an upgrade's last step, which raises the data's format level (version).
    let can_read_data =
        FormatLevel::of_release(&previous) >= identity::format_level(&data_path.join("identity"));
    can_read_data.then_some(previous)
}

/// Selects the previous release for the next start, and returns it. Returns `None` if no rollback
/// is possible.
pub fn roll_back(data_path: &Path, reason: &str) -> io::Result<Option<String>> {
    let Some(previous) = rollback_release(data_path) else {
        return Ok(None);
    };

    let mut slots = Slots::read(data_path);
    let Some(failed_release) = slots.current.replace(previous.clone()) else {
        return Ok(None);
    };
    slots.last_failure = Some(FailedRelease {
        release: failed_release,
        reason: reason.to_owned(),
    });
    slots.previous = None;

    slots.write(data_path)?;
    Ok(Some(previous))
}

fn state_path(data_path: &Path) -> PathBuf {
    data_path.join("slots/state.json")
}

pub fn slot_dir(data_path: &Path, release: &str) -> PathBuf {
    data_path.join("slots").join(release)
}

pub fn program_path(data_path: &Path, release: &str) -> PathBuf {
    slot_dir(data_path, release).join("ringfort")
}

/// Removes unneeded slots. Retains the slots of `retained_releases`, and recent uploads that the
/// cluster may not know of yet.
pub fn remove_slots_except(data_path: &Path, retained_releases: &[&str]) -> io::Result<()> {
    for entry in fs::read_dir(data_path.join("slots"))? {
        let entry = entry?;
        let is_recent = entry
            .metadata()?
            .modified()?
            .elapsed()
            .is_ok_and(|age| age < UNREFERENCED_SLOT_RETENTION);

        if entry.file_type()?.is_dir()
            && !is_recent
            && !retained_releases
                .iter()
                .any(|release| entry.file_name() == *release)
        {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{FailedRelease, FormatLevel, ProgramChoice, Slots, Trial, identity};

    fn slots_with_trial(release: &str) -> Slots {
        let trial = Trial {
            release: release.to_owned(),
            ..Trial::default()
        };
        Slots {
            current: Some("0.6.0".to_owned()),
            trial: Some(trial),
            ..Slots::default()
        }
    }

    #[test]
    fn an_unapproved_release_is_started_twice_and_then_rolled_back() {
        let mut slots = slots_with_trial("0.7.0");
        for starts in [1, 2] {
            std::assert_matches!(slots.choose("0.5.0"), ProgramChoice::Trial(trial) if trial.starts == starts);
        }
        assert_eq!(
            slots.choose("0.5.0"),
            ProgramChoice::Slot("0.6.0".to_owned())
        );
        assert!(slots.trial.is_none());
        assert!(
            slots
                .last_failure
                .is_some_and(|failure| failure.release == "0.7.0")
        );
    }

    #[test]
    fn the_installed_program_runs_if_it_is_newer_or_is_the_release_on_trial() {
        let mut slots = slots_with_trial("0.7.0");
        slots.approve();
        assert_eq!(
            slots.choose("0.5.0"),
            ProgramChoice::Slot("0.7.0".to_owned())
        );
        assert_eq!(
            slots.choose("0.8.0"),
            ProgramChoice::Installed,
            "installed by hand later"
        );
        let mut slots = slots_with_trial("0.5.0");
        assert_eq!(
            (slots.choose("0.5.0"), slots.current),
            (ProgramChoice::Installed, None)
        );
    }

    #[test]
    fn the_state_round_trips_and_a_damaged_file_reads_as_the_default() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("slots")).unwrap();
        assert_eq!(Slots::read(dir.path()), Slots::default());
        slots_with_trial("0.7.0").write(dir.path()).unwrap();
        assert_eq!(Slots::read(dir.path()), slots_with_trial("0.7.0"));
        std::fs::write(dir.path().join("slots/state.json"), b"{\"current\": \"0.").unwrap();
        assert_eq!(Slots::read(dir.path()), Slots::default());
    }

    #[test]
    fn a_machine_rolls_back_once_and_only_to_a_release_that_can_read_its_data() {
        let dir = tempfile::tempdir().unwrap();
        let data_path = dir.path();
        let identity_dir = dir.path().join("identity");
        std::fs::create_dir_all(data_path.join("slots/0.6.0")).unwrap();
        std::fs::create_dir(&identity_dir).unwrap();
        let node_identity = identity::create(&identity_dir, "n1").unwrap();
        let slots_with_previous = Slots {
            current: Some("0.6.0".to_owned()),
            previous: Some("0.5.0".to_owned()),
            ..Slots::default()
        };
        slots_with_previous.write(data_path).unwrap();
        assert_eq!(
            [(); 2].map(|()| super::roll_back(data_path, "why").unwrap()),
            [Some("0.5.0".to_owned()), None]
        );
        assert_eq!(
            Slots::read(data_path).choose("0.5.0"),
            ProgramChoice::Installed
        );
        slots_with_previous.write(data_path).unwrap();
        identity::record_format_level(&identity_dir, &FormatLevel::FOUR.to_stored().unwrap())
            .unwrap();
        identity::mark_initialized(&identity_dir, &node_identity).unwrap();
        assert_eq!(super::roll_back(data_path, "why").unwrap(), None);
    }

    /// Older and newer releases must all be able to read `slots/state.json`.
    #[test]
    fn the_json_format_of_the_state_is_stable() {
        let json = r#"{"current":"0.6.0","trial":{"release":"0.7.0","starts":1,"memory":7},"refused":{"release":"0.6.5","reason":"bad"},"stopped_ms":9}"#;
        let slots = Slots {
            stopped_at_ms: 9,
            ..slots_with_trial("0.7.0")
        };
        let trial = Trial {
            starts: 1,
            previous_memory_bytes: 7,
            ..slots.trial.clone().unwrap()
        };
        let failure = FailedRelease {
            release: "0.6.5".to_owned(),
            reason: "bad".to_owned(),
        };
        let slots = Slots {
            trial: Some(trial),
            last_failure: Some(failure),
            ..slots
        };
        assert_eq!(serde_json::to_string(&slots).unwrap(), json);
        assert_eq!(serde_json::from_str::<Slots>(json).unwrap(), slots);
    }
}
