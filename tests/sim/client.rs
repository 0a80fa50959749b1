//! Devices: each does one thing at a time, remembers what it read, and asks another node where one
//! does not answer.

use std::ops::Range;

use crate::check::Began;
use crate::queue::Us;
use crate::rng::Rng;
use ringfort_base::id::OpId;
use ringfort_proto::kv::causal::Context;

/// How long a device waits for an answer.
pub const TIMEOUT: Us = 3_000_000;
/// How often a device sends one operation.
pub const TRIES: u32 = 3;

/// What a device wants.
#[derive(Debug, Clone)]
pub enum Intent {
    /// A quorum read.
    Read,
    /// A new value, in place of what it has seen.
    Put,
    /// Away with what it has seen.
    Delete,
}

/// An operation under way.
#[derive(Debug, Clone)]
pub struct Doing {
    /// The key's number.
    pub key: usize,
    /// What.
    pub intent: Intent,
    /// Its id, the same in every try.
    pub op: OpId,
    /// What it says it has seen.
    pub basis: Option<Context>,
    /// For reads: when it began.
    pub began: Option<Began>,
    /// How often it was sent.
    pub tries: u32,
    /// Whether the device names it, so that it may ask for it again.
    pub keyed: bool,
    /// Whether an earlier try may have taken effect.
    pub perhaps_done: bool,
}

/// A device.
#[derive(Debug)]
pub struct Client {
    /// What it has seen of each key.
    pub seen: Vec<Option<Context>>,
    /// What it is doing, and under which number.
    pub doing: Option<Doing>,
    /// Counts its questions, so that an old answer is told from a new one.
    pub turn: u64,
    /// The mean time between two operations.
    pub pause: Us,
}

impl Client {
    /// Has seen nothing of so many keys.
    pub fn new(keys: usize, pause: Us) -> Self {
        Self {
            seen: vec![None; keys],
            doing: None,
            turn: 0,
            pause,
        }
    }

    /// The next wish.
    pub fn intent(
        &mut self,
        rng: &mut Rng,
        op: OpId,
        keys: Range<usize>,
        tombstones: bool,
    ) -> Doing {
        let key = keys.start + rng.below(keys.len() as u64) as usize;
        let seen = self.seen[key].clone();
        let (intent, basis) = match rng.below(20) {
            0..9 => (Intent::Read, None),
            9..12 => (Intent::Put, seen),
            12..15 if !tombstones => (Intent::Put, seen),
            12..18 if tombstones && seen.is_some() => (Intent::Delete, seen),
            15..18 => (Intent::Put, None),
            _ if seen.is_some() => (Intent::Delete, seen),
            _ => (Intent::Put, None),
        };
        // A name is promised to be remembered for longer than tombstones are kept here.
        let keyed = rng.chance(300_000) && !tombstones;
        Doing {
            key,
            intent,
            op,
            basis,
            began: None,
            tries: 0,
            keyed,
            perhaps_done: false,
        }
    }
}
