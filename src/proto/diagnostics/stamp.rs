//! A hybrid logical clock (HLC) stays close to the wall clock, but orders a cause before its effect
//! (Kulkarni 2014, "Logical physical clocks"). To that end, a node advances its clock past each
//! plausible timestamp that it receives.
//!
//! A timestamp, [`Stamp`], has 48 bits of milliseconds and a 16-bit counter. The clock's only state
//! is its last timestamp, which the caller stores.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::diagnostics::dates;
use ringfort_base::limits::PEER_CLOCK_AHEAD_MS_MAX;

/// An HLC timestamp. Its text form has 16 hexadecimal digits, so that text order equals time order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stamp(pub u64);

impl Stamp {
    /// The first timestamp of a millisecond.
    pub fn start_of_ms(wall_ms: u64) -> Self {
        Self(wall_ms.min((1 << 48) - 1) << 16)
    }

    /// The last timestamp of a millisecond.
    pub fn end_of_ms(wall_ms: u64) -> Self {
        Self(Self::start_of_ms(wall_ms).0 | 0xffff)
    }

    /// The wall-clock part of the timestamp, in milliseconds since 1970.
    pub fn ms(self) -> u64 {
        self.0 >> 16
    }

    /// Returns the timestamp for a new event. The result is later than `self`.
    #[must_use]
    pub fn next(self, wall_ms: u64) -> Self {
        Self(Self::start_of_ms(wall_ms).0.max(self.0.saturating_add(1)))
    }

    /// Returns the zero timestamp if `self` is far ahead of `wall_ms`, and `self` otherwise.
    /// Without this reset, log lines would keep a future date after the wall clock is set far back,
    /// because an HLC never runs backwards.
    #[must_use]
    pub fn reset_if_ahead_of(self, wall_ms: u64) -> Self {
        if self.ms() > wall_ms.saturating_add(dates::AHEAD_MS_MAX) {
            Self::default()
        } else {
            self
        }
    }

    /// Returns the later of `self` and `received`. Ignores `received` if it is so far ahead of
    /// `wall_ms` that the sender's clock must be wrong.
    #[must_use]
    pub fn receive(self, received: Self, wall_ms: u64) -> Self {
        if received.ms() > wall_ms.saturating_add(PEER_CLOCK_AHEAD_MS_MAX) {
            self
        } else {
            self.max(received)
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        let is_valid = text.len() == 16
            && text
                .bytes()
                .all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
        if !is_valid {
            return None;
        }
        u64::from_str_radix(text, 16).ok().map(Self)
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Serialize for Stamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Stamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom("not a stamp"))
    }
}
