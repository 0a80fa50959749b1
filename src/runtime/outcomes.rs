//! Counts the outcomes of client requests. The diagnostics collect and reset the counts every ten
//! seconds. Counting takes one lock, and allocates only for the first outcome of a series (a
//! combination of labels) in each interval.

pub mod extremes;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use extremes::Extremes;
use ringfort_base::rng;
use ringfort_observe::outcomes::history::SERIES_MAX;
use ringfort_observe::outcomes::{Measure, Series};

/// One event to count: the labels of its [`Series`] in borrowed form, and its duration.
#[derive(Debug, Clone, Copy)]
pub struct Outcome<'t> {
    pub activity: &'static str,
    pub kind: &'static str,
    pub object: &'t str,
    pub token: &'t str,
    pub result: &'static str,
    pub detail: &'t str,
    /// Zero if the outcome has no duration.
    pub took: Duration,
}

/// The outcomes of one series since the last collection.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sum {
    pub count: u64,
    pub took: Duration,
}

impl Sum {
    fn add(&mut self, count: u64, took: Duration) {
        self.count += count;
        self.took = self.took.saturating_add(took);
    }
}

pub struct Outcomes {
    /// The seed is random, so that a client cannot choose a name that collides with another series.
    seed: u64,
    counts: Mutex<BTreeMap<u64, (Series, Sum)>>,
    pub extremes: Extremes,
}

impl<'t> Outcome<'t> {
    pub fn new(
        activity: &'static str,
        (kind, object): (&'static str, &'t str),
        result: &'static str,
    ) -> Self {
        Self {
            activity,
            kind,
            object,
            token: "",
            result,
            detail: "",
            took: Duration::ZERO,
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
    /// their series gets two rows, which are added up when they enter the history.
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
            extremes: Extremes::default(),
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
                .or_insert_with(|| (outcome.series(), Sum::default()))
        } else {
            counts
                .entry(0)
                .or_insert_with(|| (Series::overflow(), Sum::default()))
        };
        sum.add(count, outcome.took);
    }

    /// Counts an outcome only if its series already exists, and returns whether it was counted. So
    /// the caller has to validate labels only for a new series.
    pub fn add_if_series_exists(&self, outcome: &Outcome<'_>) -> bool {
        let hash = outcome.hash(self.seed);
        let mut counts = self.counts.lock();
        let Some((_, sum)) = counts.get_mut(&hash) else {
            return false;
        };

        sum.add(1, outcome.took);
        true
    }

    /// Returns the counts since the last call, and resets them.
    pub fn take(&self) -> impl Iterator<Item = (Series, Sum)> + use<> {
        std::mem::take(&mut *self.counts.lock()).into_values()
    }
}
