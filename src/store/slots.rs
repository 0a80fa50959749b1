//! The releases that this machine was updated to, and the choice of which one runs.
//! `slots/RELEASE/` holds the signed file and its program, and `slots/state.json` holds the choice.
//! The manually installed program is the final fallback.
//!
//! A start on probation is counted before it happens, so no kind of failure can repeat forever.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::{data_dir, identity};
use ringfort_base::release;
use ringfort_proto::level::Level;

pub mod launcher;

/// Starts allowed on probation. A machine may lose power during one, but not during each.
const STARTS_MAX: u32 = 2;
/// How long an unreferenced release is kept.
const UNREFERENCED_RETENTION: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Slots {
    /// The release that runs. `None` means the installed one.
    pub current: Option<String>,
    pub trial: Option<Trial>,
    pub refused: Option<Refused>,
    /// When this machine stopped serving for its last release change, in wall milliseconds.
    pub stopped_ms: u64,
    /// The release to roll back to, while that is possible.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
}

/// A release on probation.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Trial {
    pub release: String,
    pub starts: u32,
    /// Bytes of memory that the release before it used.
    pub memory: u64,
}

/// A release that failed on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    pub release: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    Installed,
    Slot(String),
    /// A slot on probation.
    Trial(Trial),
}

impl Slots {
    /// An unreadable file gives the default, so the installed program runs.
    pub fn read(data: &Path) -> Self {
        let bytes = fs::read(state_path(data)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub fn write(&self, data: &Path) -> io::Result<()> {
        data_dir::write_whole(&state_path(data), &serde_json::to_vec(self)?)
    }

    /// Chooses what to start, and counts a start on probation. `installed` is the release of the
    /// installed program.
    pub fn choose(&mut self, installed: &str) -> Choice {
        match &mut self.trial {
            Some(trial) if trial.release == installed => {
                (self.current, self.trial) = (None, None);
                return Choice::Installed;
            }
            Some(trial) if trial.starts < STARTS_MAX => {
                trial.starts += 1;
                return Choice::Trial(trial.clone());
            }
            Some(_) => {
                self.give_up("the machine or all of Ringfort ended each time before the release had proved itself")
            }
            None => {}
        }

        match &self.current {
            Some(current) if release::is_newer(current, installed) => Choice::Slot(current.clone()),
            Some(_) | None => Choice::Installed,
        }
    }

    /// Makes the release on probation the current one.
    pub fn approve(&mut self) {
        if let Some(trial) = self.trial.take() {
            self.current = Some(trial.release);
        }
    }

    /// Whether this machine has rolled back from this release and starts another one next.
    pub fn has_left(&self, release: &str) -> bool {
        self.refused
            .as_ref()
            .is_some_and(|refused| refused.release == release)
            && self.current.as_deref() != Some(release)
    }

    /// Ends the probation as failed.
    pub fn give_up(&mut self, reason: &str) {
        if let Some(trial) = self.trial.take() {
            self.refused = Some(Refused {
                release: trial.release,
                reason: reason.to_owned(),
            });
        }
    }
}

/// The release that this machine can roll back to on its own.
pub fn rollback_release(data: &Path) -> Option<String> {
    let Slots {
        current,
        previous,
        trial,
        ..
    } = Slots::read(data);
    let previous = previous?;
    if current.is_none() || trial.is_some() {
        return None;
    }

    // The format level may have risen just before the worker could record that the update is
    // finished.
    let can_read_data = Level::of(&previous) >= identity::level(&data.join("identity"));
    can_read_data.then_some(previous)
}

/// Makes the previous release the one that starts next, and returns it. Returns `None` if there is
/// none to roll back to.
pub fn fall_back(data: &Path, reason: &str) -> io::Result<Option<String>> {
    let Some(previous) = rollback_release(data) else {
        return Ok(None);
    };

    let mut slots = Slots::read(data);
    let Some(abandoned) = slots.current.replace(previous.clone()) else {
        return Ok(None);
    };
    slots.refused = Some(Refused {
        release: abandoned,
        reason: reason.to_owned(),
    });
    slots.previous = None;

    slots.write(data)?;
    Ok(Some(previous))
}

fn state_path(data: &Path) -> PathBuf {
    data.join("slots/state.json")
}

pub fn directory(data: &Path, release: &str) -> PathBuf {
    data.join("slots").join(release)
}

pub fn program(data: &Path, release: &str) -> PathBuf {
    directory(data, release).join("ringfort")
}

/// Removes all other releases, except recent uploads that the cluster may not know of yet.
pub fn keep_only(data: &Path, releases: &[&str]) -> io::Result<()> {
    for entry in fs::read_dir(data.join("slots"))? {
        let entry = entry?;
        let is_new = entry
            .metadata()?
            .modified()?
            .elapsed()
            .is_ok_and(|age| age < UNREFERENCED_RETENTION);

        if entry.file_type()?.is_dir()
            && !is_new
            && !releases.iter().any(|release| entry.file_name() == *release)
        {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Choice, Level, Refused, Slots, Trial, identity};

    fn on_trial(release: &str) -> Slots {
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
    fn a_release_that_never_proves_itself_is_started_twice_and_then_the_one_before() {
        let mut slots = on_trial("0.7.0");
        for starts in [1, 2] {
            std::assert_matches!(slots.choose("0.5.0"), Choice::Trial(trial) if trial.starts == starts);
        }
        assert_eq!(slots.choose("0.5.0"), Choice::Slot("0.6.0".to_owned()));
        assert!(slots.trial.is_none());
        assert!(
            slots
                .refused
                .is_some_and(|refused| refused.release == "0.7.0")
        );
    }

    #[test]
    fn the_installed_program_runs_where_it_is_newer_or_the_way_back() {
        let mut slots = on_trial("0.7.0");
        slots.approve();
        assert_eq!(slots.choose("0.5.0"), Choice::Slot("0.7.0".to_owned()));
        assert_eq!(
            slots.choose("0.8.0"),
            Choice::Installed,
            "installed by hand later"
        );
        let mut slots = on_trial("0.5.0");
        assert_eq!(
            (slots.choose("0.5.0"), slots.current),
            (Choice::Installed, None)
        );
    }

    #[test]
    fn what_is_written_is_read_and_damage_is_no_decision() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("slots")).unwrap();
        assert_eq!(Slots::read(dir.path()), Slots::default());
        on_trial("0.7.0").write(dir.path()).unwrap();
        assert_eq!(Slots::read(dir.path()), on_trial("0.7.0"));
        std::fs::write(dir.path().join("slots/state.json"), b"{\"current\": \"0.").unwrap();
        assert_eq!(Slots::read(dir.path()), Slots::default());
    }

    #[test]
    fn a_machine_falls_back_once_and_never_to_a_release_below_its_data() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let identity_dir = dir.path().join("identity");
        std::fs::create_dir_all(data.join("slots/0.6.0")).unwrap();
        std::fs::create_dir(&identity_dir).unwrap();
        let who = identity::create(&identity_dir, "n1").unwrap();
        let open = Slots {
            current: Some("0.6.0".to_owned()),
            previous: Some("0.5.0".to_owned()),
            ..Slots::default()
        };
        open.write(data).unwrap();
        assert_eq!(
            [(); 2].map(|()| super::fall_back(data, "why").unwrap()),
            [Some("0.5.0".to_owned()), None]
        );
        assert_eq!(Slots::read(data).choose("0.5.0"), Choice::Installed);
        open.write(data).unwrap();
        identity::mark(&identity_dir, &Level::FOUR.format().unwrap()).unwrap();
        identity::confirm(&identity_dir, &who).unwrap();
        assert_eq!(super::fall_back(data, "why").unwrap(), None);
    }

    /// The file must stay readable across releases.
    #[test]
    fn what_was_written_in_another_release_is_read() {
        let written = r#"{"current":"0.6.0","trial":{"release":"0.7.0","starts":1,"memory":7},"refused":{"release":"0.6.5","reason":"bad"},"stopped_ms":9}"#;
        let slots = Slots {
            stopped_ms: 9,
            ..on_trial("0.7.0")
        };
        let trial = Trial {
            starts: 1,
            memory: 7,
            ..slots.trial.clone().unwrap()
        };
        let refused = Refused {
            release: "0.6.5".to_owned(),
            reason: "bad".to_owned(),
        };
        let slots = Slots {
            trial: Some(trial),
            refused: Some(refused),
            ..slots
        };
        assert_eq!(serde_json::to_string(&slots).unwrap(), written);
        assert_eq!(serde_json::from_str::<Slots>(written).unwrap(), slots);
    }
}
