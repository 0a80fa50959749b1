//! The stored form of a group, and what time does to it. It is JSON, so indexes, exports and backups need nothing special.

use serde::{Deserialize, Serialize};

use super::id::Tag;
use super::progress::Progress;
use crate::cluster::time::ClusterTime;
use ringfort_base::codec;

/// Clocks that differ by more than this are wrong.
pub const SKEW_MS: u64 = 3_000;
/// How long a job waits for the clocks to agree on whether it has expired.
const DISPUTE_PAUSE_MS: u64 = 5_000;

/// Times are milliseconds since 1970. An unknown field is an error, because writing the row back would drop it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Row {
    /// From when the first job may be handed out. It is not before the end of the group's last turn.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<u64>,
    /// When the next job dies, unless it is done before, or since when dead jobs wait for the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<u64>,
    /// When the last job died.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub died: Option<u64>,
    /// When the row was written.
    pub at: u64,
    pub jobs: Vec<Job>,
    /// The oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead: Vec<Job>,
    /// Dead jobs that release 0.4.0 has deleted to make room for later ones.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub displaced: u32,
    /// How much later than `at` it may be, while the clocks disagree.
    #[serde(skip)]
    pub doubt_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Job {
    pub id: Tag,
    /// Rises within the row. Jobs die in any order, and a retry restores this one.
    pub place: u64,
    pub put: u64,
    /// Counted from `put`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u64>,
    pub tries: u32,
    pub backoff: u64,
    /// From its `Idempotency-Key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub once: Option<Tag>,
    /// The tries that it has used.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub taken: u32,
    /// Its delay, lease or back-off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait: Option<Span>,
    /// The last take.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub take: Option<Tag>,
    /// The worker of the last take has reported a failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub death: Option<Death>,
    #[serde(default, skip_serializing_if = "Progress::is_empty")]
    pub progress: Progress,
    /// The device whose request has put it, and that pays for what it writes. Needs format level 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<Tag>,
    #[serde(rename = "type", default, skip_serializing_if = "String::is_empty")]
    pub content_type: String,
    pub body: Body,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Span {
    pub from: u64,
    pub ms: u64,
    /// Counts instead of `from` while that is in the future. `from` stays, because the present clock may be the wrong one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub again: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Death {
    pub at: u64,
    pub cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    Expired,
    Failed,
    /// The lease of its last try has ended.
    Abandoned,
}

/// Also sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Body {
    Text(String),
    Base64(String),
}

/// What a taker needs to know of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Head {
    pub ready: Option<u64>,
    pub at: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It waits for a worker, or for the running job of its group.
    Ready,
    Running,
    /// It waits for its own time, or for that of a job ahead of it.
    Delayed,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

#[must_use]
pub fn is_in_the_future(at_ms: u64, now_ms: u64) -> bool {
    at_ms > now_ms.saturating_add(SKEW_MS)
}

/// The size of a text within JSON.
pub(super) fn escaped_bytes(text: &str) -> usize {
    let width = |byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(width).sum()
}

impl Body {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) if escaped_bytes(text) <= 2 * bytes.len() => Self::Text(text.to_owned()),
            _ => Self::Base64(codec::base64(bytes)),
        }
    }

    /// `None` if it is damaged.
    #[must_use]
    pub fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Text(text) => Some(text.into()),
            Self::Base64(text) => codec::from_base64(&text),
        }
    }
}

impl Span {
    pub(super) fn new(from: u64, ms: u64) -> Self {
        Self { from, ms, again: None }
    }

    #[must_use]
    pub fn end(self) -> u64 {
        self.again.unwrap_or(self.from).saturating_add(self.ms)
    }

    /// Returns whether it has changed.
    fn follow_clock(&mut self, now_ms: u64) -> bool {
        let restart = self.again.filter(|again| !is_in_the_future(*again, now_ms)).unwrap_or(now_ms);
        let again = is_in_the_future(self.from, now_ms).then_some(restart);
        std::mem::replace(&mut self.again, again) != again
    }
}

impl Job {
    /// What counts towards [`super::GROUP_BYTES_MAX`].
    pub(super) fn bytes(&self) -> usize {
        let (Body::Text(body) | Body::Base64(body)) = &self.body;
        let texts = [body, &self.content_type].into_iter().chain(&self.error);
        texts.map(|text| escaped_bytes(text)).sum::<usize>() + self.progress.bytes()
    }

    pub(super) fn waits(&self, now_ms: u64) -> bool {
        self.wait.is_some_and(|wait| now_ms < wait.end())
    }

    fn lease(&self) -> Option<Span> {
        self.wait.filter(|_| self.take.is_some() && !self.failed)
    }

    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        self.ttl.map(|ttl| self.put.saturating_add(ttl))
    }

    /// A running job may finish after its TTL.
    fn dies_ms(&self) -> Option<u64> {
        let free_ms = self.lease().map_or(0, Span::end);
        if self.taken >= self.tries { Some(free_ms) } else { self.expires_ms().map(|at| at.max(free_ms)) }
    }

    pub(super) fn cause_of_death(&self, time: ClusterTime) -> Option<Cause> {
        let now_ms = time.now_ms;
        // After all clocks have gone back by more than its TTL, nobody knows the age of a job.
        let is_too_old = |ttl| {
            now_ms >= self.put.saturating_add(ttl)
                || (time.doubt_ms == 0 && is_in_the_future(self.put.saturating_sub(ttl), now_ms))
        };
        if self.lease().is_some() && self.waits(now_ms) {
            None
        } else if self.taken >= self.tries {
            Some(Cause::Abandoned)
        } else {
            self.ttl.is_some_and(is_too_old).then_some(Cause::Expired)
        }
    }
}

impl Head {
    /// Reads only the start of a row, because each owner does this for every change.
    #[must_use]
    pub fn decode(row: &[u8]) -> Option<Self> {
        const JOBS: &[u8] = br#","jobs":"#;
        let start = row.windows(JOBS.len()).position(|it| it == JOBS).and_then(|end| row.get(..end))?;
        serde_json::from_slice(&[start, b"}"].concat()).ok()
    }

    /// How long until a take is worth a proposal. `None` if the row has no job to hand out.
    #[must_use]
    pub fn ready_in_ms(self, now_ms: u64) -> Option<u64> {
        let left_ms = self.ready?.saturating_sub(now_ms.max(self.at));
        Some(if is_in_the_future(self.at, now_ms) { 0 } else { left_ms })
    }
}

impl Row {
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    /// `None` if the key can be deleted.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        (!self.jobs.is_empty() || !self.dead.is_empty()).then(|| serde_json::to_vec(self).unwrap_or_default())
    }

    /// Like [`Self::advance`], for a time that may be disputed.
    pub fn advance_to(&mut self, time: ClusterTime) -> bool {
        self.doubt_ms = time.doubt_ms;
        self.advance(time.now_ms)
    }

    pub(super) fn time(&self) -> ClusterTime {
        ClusterTime { now_ms: self.at, doubt_ms: self.doubt_ms }
    }

    /// Moves the row to this time. Returns whether that must be stored.
    pub fn advance(&mut self, now_ms: u64) -> bool {
        let mut is_changed = is_in_the_future(self.at, now_ms);
        // Small differences between clocks never turn the time of a group back.
        let now_ms = if is_changed { now_ms } else { now_ms.max(self.at) };
        self.at = now_ms;
        for wait in self.jobs.iter_mut().filter_map(|job| job.wait.as_mut()) {
            is_changed |= wait.follow_clock(now_ms);
        }

        let time = self.time();
        let dying = |(place, job): (usize, &Job)| Some((place, job.cause_of_death(time)?));
        while let Some((place, cause)) = self.jobs.iter().enumerate().find_map(dying) {
            self.bury(place, cause);
            is_changed = true;
        }

        // A job that has expired by some clocks only may neither die nor start.
        if let Some(first) = self.jobs.first_mut()
            && !first.waits(now_ms)
            && first.expires_ms().is_some_and(|at| at <= time.latest_ms())
        {
            first.wait = Some(Span::new(now_ms, DISPUTE_PAUSE_MS));
            is_changed = true;
        }

        self.settle();
        is_changed
    }

    pub(super) fn bury(&mut self, place: usize, cause: Cause) {
        // The retention counts from this time, so it must not be too early.
        let death = Death { at: self.time().latest_ms(), cause };
        self.dead.push(Job { wait: None, death: Some(death), ..self.jobs.remove(place) });
    }

    /// Gives the running job its try back, because no worker will report it to a restored cluster. It then runs before
    /// later jobs, while objects still remember its calls. Returns whether there was one.
    pub fn release_after_restore(&mut self) -> bool {
        let Some(job) = self.jobs.first_mut().filter(|job| job.lease().is_some()) else { return false };
        job.taken = job.taken.saturating_sub(1);
        job.wait = None;
        self.settle();
        true
    }

    /// Sets the fields that follow from the others.
    pub(super) fn settle(&mut self) {
        let turn_ended = self.ready.filter(|ready| *ready <= self.at).unwrap_or(0);
        self.ready =
            self.jobs.first().map(|first| first.wait.map_or(first.put.min(self.at), Span::end).max(turn_ended));
        self.due = self.jobs.iter().filter_map(Job::dies_ms).min();
        self.died = self.dead.last().and_then(|job| job.death).map(|death| death.at);
        if !self.overflow().is_empty() {
            self.due = self.died.min(Some(self.at));
        }
        if self.dead.is_empty() {
            self.displaced = 0;
        }
    }

    /// The next time at which a job may change its state without a write.
    #[must_use]
    pub fn changes_ms(&self) -> Option<u64> {
        let times = self.jobs.iter().flat_map(|job| [job.wait.map(Span::end), job.dies_ms(), job.expires_ms()]);
        times.flatten().filter(|at| *at > self.at).min()
    }

    /// The state of each job in `jobs`, at the row's time.
    pub fn states(&self) -> impl Iterator<Item = State> {
        self.jobs.iter().scan(State::Ready, |of_the_rest, job| {
            if job.waits(self.at) && job.lease().is_some() {
                return Some(State::Running);
            }
            if job.waits(self.at) {
                *of_the_rest = State::Delayed;
            }
            Some(*of_the_rest)
        })
    }
}
