//! What this machine has mailed, kept on disk: one that crashes again and again must not write each time.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::base::limits::MAIL_ALARMS_PER_HOUR;
use crate::store::data_dir;

/// Beside the mails that wait.
const FILE: &str = "ledger.json";

/// Stored as JSON; fields are only added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// Hours since 1970,
    hour: u64,
    /// and the mails about alarms and crashes in that one.
    count: u32,
    /// Fingerprints of recent crashes that were mailed.
    pub(super) crashes: BTreeSet<String>,
}

impl Ledger {
    /// An empty one where none can be read: a mail too many is better than none. Blocks.
    pub(super) fn read(directory: &Path) -> Self {
        fs::read(directory.join(FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    /// Blocks.
    pub(super) fn write(&self, directory: &Path) -> std::io::Result<()> {
        data_dir::write_whole(&directory.join(FILE), &serde_json::to_vec(self)?)
    }

    /// Mails that may still be written in this hour.
    pub(super) fn left(&mut self, wall_ms: u64) -> u32 {
        let hour = wall_ms / 3_600_000;
        if hour != self.hour {
            (self.hour, self.count) = (hour, 0);
        }
        MAIL_ALARMS_PER_HOUR.saturating_sub(self.count)
    }

    pub(super) fn count_one(&mut self) {
        self.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::{FILE, Ledger};

    #[test]
    fn the_limit_of_an_hour_outlives_a_restart_and_ends_with_the_hour() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), r#"{"hour":2,"count":5,"crashes":["ab"]}"#).unwrap();
        let mut ledger = Ledger::read(dir.path());
        assert!(ledger.left(7_200_000) == 1 && ledger.crashes.contains("ab"));
        ledger.count_one();
        ledger.write(dir.path()).unwrap();
        assert_eq!([10_799_999, 10_800_000].map(|at_ms| Ledger::read(dir.path()).left(at_ms)), [0, 6]);
    }
}
