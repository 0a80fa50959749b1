//! Counts the outcomes of client requests. The diagnostics subsystem collects and resets the counts
//! every ten seconds. A *series* is one combination of labels. Counting takes one lock, and
//! allocates only for a series' first outcome in each interval.

pub mod extremes;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use extremes::RequestExtremes;
use ringfort_base::rng;
use ringfort_observe::outcomes::history::SERIES_MAX;
use ringfort_observe::outcomes::{Measure, Series, SeriesKind, SeriesResult};

/// One event to count: the labels of its [`Series`] in borrowed form, and its duration.
#[derive(Debug, Clone)]
pub struct Outcome<'t> {
    /// What is counted, such as `reads`.
    pub activity: &'static str,
    /// The kind of resource that `resource_name` names.
    pub resource_kind: SeriesKind,
    /// The name of the bucket or other resource.
    pub resource_name: &'t str,
    /// The name of the caller's token.
    pub token_name: &'t str,
    pub result: SeriesResult,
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
    fn add(&mut self, count: u64, duration: Duration) {
        self.count += count;
        self.total_duration = self.total_duration.saturating_add(duration);
    }
}

pub struct OutcomeCounters {
    /// The seed for hashing a series. It is random, so that a client cannot choose a name whose
    /// hash collides with another series.
    seed: u64,
    totals_by_hash: Mutex<BTreeMap<u64, (Series, OutcomeTotals)>>,
    pub extremes: RequestExtremes,
}

impl<'t> Outcome<'t> {
    pub fn new(
        activity: &'static str,
        (resource_kind, resource_name): (SeriesKind, &'t str),
        result: SeriesResult,
    ) -> Self {
        Self {
            activity,
            resource_kind,
            resource_name,
            token_name: "",
            result,
            detail: "",
            duration: Duration::ZERO,
        }
    }

    pub fn series(&self) -> Series {
        let series = Series::new(
            self.activity,
            (self.resource_kind, self.resource_name),
            self.result.clone(),
            Measure::Count,
        );
        Series {
            token: self.token_name.to_owned(),
            detail: self.detail.to_owned(),
            ..series
        }
    }

    /// Hashes all labels except `resource_kind`. For speed, `activity` is hashed by address. Equal
    /// strings at different addresses thus produce two rows for one series. The diagnostics
    /// subsystem adds such rows up when it collects them.
    fn hash(&self, seed: u64) -> u64 {
        let seed = seed ^ self.activity.as_ptr().addr() as u64;
        let seed = xxh3_64_with_seed(self.result.name().as_bytes(), seed);
        let hash = xxh3_64_with_seed(
            self.token_name.as_bytes(),
            xxh3_64_with_seed(self.resource_name.as_bytes(), seed),
        );
        if self.detail.is_empty() {
            hash
        } else {
            xxh3_64_with_seed(self.detail.as_bytes(), hash)
        }
    }
}

impl Default for OutcomeCounters {
    fn default() -> Self {
        Self {
            seed: rng::nonzero_u64().unwrap_or(1),
            totals_by_hash: Mutex::default(),
            extremes: RequestExtremes::default(),
        }
    }
}

impl OutcomeCounters {
    /// Counts an outcome `count` times, and adds its duration once. The outcome's labels must be
    /// constants or names that exist in the cluster, never unchecked text from a request.
    pub fn add(&self, outcome: &Outcome<'_>, count: u64) {
        if count == 0 {
            return;
        }

        let hash = outcome.hash(self.seed);
        let mut totals_by_hash = self.totals_by_hash.lock();

        // Once the table is full, all new series share one overflow row.
        let has_room = totals_by_hash.len() < SERIES_MAX || totals_by_hash.contains_key(&hash);
        let (_, totals) = if has_room {
            totals_by_hash
                .entry(hash)
                .or_insert_with(|| (outcome.series(), OutcomeTotals::default()))
        } else {
            totals_by_hash
                .entry(0)
                .or_insert_with(|| (Series::overflow(), OutcomeTotals::default()))
        };
        totals.add(count, outcome.duration);
    }

    /// Counts an outcome only if its series already exists, and returns whether it was counted. The
    /// labels need no validation, because an existing series has valid labels. If the result is
    /// false, validate the labels and call `add`.
    pub fn add_if_series_exists(&self, outcome: &Outcome<'_>) -> bool {
        let hash = outcome.hash(self.seed);
        let mut totals_by_hash = self.totals_by_hash.lock();
        let Some((_, totals)) = totals_by_hash.get_mut(&hash) else {
            return false;
        };

        totals.add(1, outcome.duration);
        true
    }

    /// Returns the counts since the last call, and resets them.
    pub fn take(&self) -> impl Iterator<Item = (Series, OutcomeTotals)> + use<> {
        std::mem::take(&mut *self.totals_by_hash.lock()).into_values()
    }
}
