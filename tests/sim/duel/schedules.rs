//! Duels with fixed schedules, for situations that chance does not find and for counting rounds.

use super::{Duel, Event, Message, Owner, Weather};
use crate::rng::Rng;
use ringfort_base::id::OpId;
use ringfort_proto::cluster::purge::PurgeFloor;
use ringfort_proto::mutant::Mutant;

/// An owner promises and loses its disk, and the only owner that has accepted that
/// ballot is not among those that refill it. A slow clock then proposes a lower ballot.
pub fn refill_behind_a_promise(mutant: Option<Mutant>) -> Result<usize, String> {
    Mutant::set_active(mutant);
    let owners = [0, 0, 50_000, 0, 0].map(|clock_ms| Owner {
        clock_ms,
        ..Owner::default()
    });
    let mut duel = Duel::new(
        Rng::new(0),
        owners.into(),
        Weather {
            think: 2,
            sync: 2,
            ..Weather::default()
        },
    );
    duel.write(2, Some(OpId(0)), true);
    duel.play([0, 1, 2], |to, message| {
        to == 2 || !matches!(message, Message::Accept(..))
    });
    duel.crash(2);
    duel.refill(0, &[1, 3, 4]);
    duel.write(3, Some(OpId(1)), true);
    duel.play([0, 3, 4], |_, _| true);
    duel.read(3);
    duel.play([2, 3, 4], |_, _| true);
    duel.verdict()
}

/// One node writes ten times, and another reads after each write. Returns the numbers of first and
/// second rounds.
pub fn rounds_of_repeated_writes(mutant: Option<Mutant>) -> Result<(usize, usize), String> {
    let mut duel = Duel::calm(mutant);
    for value in 0..10 {
        duel.write(0, Some(OpId(value)), true);
        duel.settle();
        duel.read(1);
        duel.settle();
    }
    duel.verdict().map(|_| (duel.prepares, duel.accepts))
}

/// A node writes again after a rival has deleted the key and the owners have purged it.
pub fn write_after_a_purge(mutant: Option<Mutant>) -> Result<usize, String> {
    write_to_a_purged_key(mutant, |_| {})
}

/// The same, but the partition has also moved to owners that know no purge floor.
pub fn write_after_a_move(mutant: Option<Mutant>) -> Result<usize, String> {
    write_to_a_purged_key(mutant, |owner| {
        owner.epoch += 1;
        owner.floor = PurgeFloor::default();
    })
}

fn write_to_a_purged_key(
    mutant: Option<Mutant>,
    after_purge: fn(&mut Owner),
) -> Result<usize, String> {
    let mut duel = Duel::calm(mutant);
    duel.write(0, Some(OpId(0)), true);
    duel.settle();
    let first_version = duel.last_seen;

    duel.write(1, None, true);
    duel.settle();
    duel.purge(1);
    duel.settle();
    assert!(
        duel.owners.iter().all(|owner| owner.durable.is_none()),
        "the key is purged"
    );
    duel.owners.iter_mut().for_each(after_purge);

    duel.last_seen = first_version;
    duel.write(0, Some(OpId(1)), true);
    duel.settle();
    duel.verdict()
}

impl Duel {
    fn calm(mutant: Option<Mutant>) -> Self {
        Mutant::set_active(mutant);
        let owners = (0..3).map(|_| Owner::default()).collect();
        Self::new(
            Rng::new(0),
            owners,
            Weather {
                think: 2,
                sync: 2,
                ..Weather::default()
            },
        )
    }

    fn settle(&mut self) {
        self.play([0, 1, 2], |_, _| true);
    }

    /// Runs until nothing is left to do. Only these owners hear each other, and no new request
    /// begins.
    fn play(&mut self, among: [usize; 3], arrives: impl Fn(usize, &Message) -> bool) {
        while let Some(event) = self.queue.next() {
            match &event {
                Event::Message { from, to, message }
                    if !(among.contains(from) && among.contains(to) && arrives(*to, message)) => {}
                Event::Request => {}
                _ => self.handle(event),
            }
        }
    }
}
