//! Saves the history of the charts in `blackbox/history`, so that a restart does not empty them. The file is rewritten
//! periodically and at a stop. An unreadable file is ignored, because it only serves display. Samples travel to other
//! nodes in the same format.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::blackbox;
use crate::series::{Sample, Sampler, Series};
use ringfort_base::{codec, time};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The file, and the one that is being written.
const NAMES: (&str, &str) = ("history", "history.next");
const VERSION: u8 = 1;
/// Distinguishes these bytes from other sealed bytes.
const CONTEXT: &[u8] = b"history";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct StoredHistory {
    minutes: Vec<Sample>,
    hours: Vec<Sample>,
}

/// Encodes samples for another node.
#[must_use]
pub fn seal(samples: &[Sample]) -> Vec<u8> {
    codec::seal(VERSION, CONTEXT, &samples)
}

/// Decodes samples of another node. Invalid bytes give no samples.
#[must_use]
pub fn unseal(bytes: &[u8]) -> Vec<Sample> {
    codec::unseal(VERSION, CONTEXT, bytes).unwrap_or_default()
}

impl Series {
    pub(super) fn keep(&self) -> StoredHistory {
        StoredHistory { minutes: self.coarse.iter().copied().collect(), hours: self.hourly.iter().copied().collect() }
    }

    /// Continues from the stored history.
    pub(super) fn go_on(&mut self, kept: StoredHistory, now_ms: u64) {
        let Some(last) = kept.minutes.last() else { return };
        self.lived_ms = last.mono_ms + now_ms.saturating_sub(last.at_ms);
        self.coarse.extend(kept.minutes.into_iter().take(self.coarse.capacity()));
        self.hourly.extend(kept.hours.into_iter().take(self.hourly.capacity()));
    }
}

impl Sampler {
    pub(super) async fn restore_history(&self) {
        let path = self.disk.dir().join(blackbox::DIR).join(NAMES.0);
        let read = worker::block("reading the history", move || Ok(fs::read(path).unwrap_or_default())).await;
        let kept = codec::unseal(VERSION, CONTEXT, &read.unwrap_or_default()).unwrap_or_default();
        self.series.lock().go_on(kept, time::wall_ms());
    }

    pub(super) async fn save_history(&self) {
        let dir = self.disk.dir().join(blackbox::DIR);
        let kept = self.series.lock().keep();
        let written = worker::block("keeping the history", move || {
            let bytes = codec::seal(VERSION, CONTEXT, &kept);
            write(&dir, &bytes).map_err(|source| NodeError::Io { doing: "keeping the history", source })
        });
        if let Err(error) = written.await {
            tracing::debug!(%error, "the history is not kept");
        }
    }
}

/// Does not sync: a lost hour of a chart is not worth the wait.
fn write(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::write(dir.join(NAMES.1), bytes)?;
    fs::rename(dir.join(NAMES.1), dir.join(NAMES.0))
}
