//! Counts the outcomes of client requests. The diagnostics subsystem collects and resets the counts
//! every ten seconds. Counting takes one lock, and allocates only for the first outcome of a series
//! (a combination of labels) in each interval.

pub mod extremes;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use extremes::RequestExtremes;
use ringfort_base::rng;
use ringfort_observe::outcomes::history::SERIES_MAX;
use ringfort_observe::outcomes::{Measure, Series, SeriesKind};

/// One event to count: the labels of its [`Series`] in borrowed form, and its duration.
#[derive(Debug, Clone, Copy)]
pub struct Outcome<'t> {
    /// What is counted, such as `reads`.
    pub activity: &'static str,
    /// The kind of `object`.
    pub kind: SeriesKind,
    /// The name of the bucket or other resource.
    pub object: &'t str,
    /// The name of the caller's token.
    pub token: &'t str,
    pub result: &'static str,
    pub detail: &'t str,
    /// Zero if the outcome has no duration.
    pub duration: Duration,
}

/// The outcomes of one series since the last collection.
#[derive(Debug, Clone, Copy, Default)]
pub struct OutcomeTotals {
    pub count: u64,
    pub total_duration: Duration,
}

impl OutcomeTotals {
    fn add(&mut self, count: u64, took: Duration) {
        self.count += count;
        self.total_duration = self.total_duration.saturating_add(took);
    }
}

pub struct Outcomes {
    /// The seed is random, so that a client cannot choose a name that collides with another series.
    seed: u64,
    counts: Mutex<BTreeMap<u64, (Series, OutcomeTotals)>>,
    pub extremes: RequestExtremes,
}

impl<'t> Outcome<'t> {
    pub fn new(
        activity: &'static str,
        (kind, object): (SeriesKind, &'t str),
        result: &'static str,
    ) -> Self {
        Self {
            activity,
            kind,
            object,
            token: "",
            result,
            detail: "",
            duration: Duration::ZERO,
        }
    }

    pub fn series(&self) -> Series {
        let series = Series::new(
            self.activity,
            (self.kind, self.object),
            self.result,
            Measure::Count,
        );
        Series {
            token: self.token.to_owned(),
            detail: self.detail.to_owned(),
            ..series
        }
    }

    /// Hashes the static labels by address, for speed. If equal strings have different addresses,
    /// their series gets two rows, which the diagnostics subsystem adds up when it collects them.
    fn hash(&self, seed: u64) -> u64 {
        let seed = seed
            ^ self.activity.as_ptr().addr() as u64
            ^ (self.result.as_ptr().addr() as u64).rotate_left(32);
        let hash = xxh3_64_with_seed(
            self.token.as_bytes(),
            xxh3_64_with_seed(self.object.as_bytes(), seed),
        );
        if self.detail.is_empty() {
            hash
        } else {
            xxh3_64_with_seed(self.detail.as_bytes(), hash)
        }
    }
}

impl Default for Outcomes {
    fn default() -> Self {
        Self {
            seed: rng::nonzero_u64().unwrap_or(1),
            counts: Mutex::default(),
            extremes: RequestExtremes::default(),
        }
    }
}

impl Outcomes {
    /// Counts an outcome. Its labels must be names that the cluster has defined, never unchecked
    /// text from a request.
    pub fn add(&self, outcome: &Outcome<'_>, count: u64) {
        if count == 0 {
            return;
        }

        let hash = outcome.hash(self.seed);
        let mut counts = self.counts.lock();

        // Once the table is full, all new series share one overflow row.
        let has_room = counts.len() < SERIES_MAX || counts.contains_key(&hash);
        let (_, sum) = if has_room {
            counts
                .entry(hash)
                .or_insert_with(|| (outcome.series(), OutcomeTotals::default()))
        } else {
            counts
                .entry(0)
                .or_insert_with(|| (Series::overflow(), OutcomeTotals::default()))
        };
        sum.add(count, outcome.duration);
    }

    /// Counts an outcome only if its series already exists, and returns whether it was counted. So
    /// the caller has to validate labels only for a new series.
    pub fn add_if_series_exists(&self, outcome: &Outcome<'_>) -> bool {
        let hash = outcome.hash(self.seed);
        let mut counts = self.counts.lock();
        let Some((_, sum)) = counts.get_mut(&hash) else {
            return false;
        };

        sum.add(1, outcome.duration);
        true
    }

    /// Returns the counts since the last call, and resets them.
    pub fn take(&self) -> impl Iterator<Item = (Series, OutcomeTotals)> + use<> {
        std::mem::take(&mut *self.counts.lock()).into_values()
    }
}
