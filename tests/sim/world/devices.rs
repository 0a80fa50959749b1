//! What devices do in a world, and what they are told.

use std::ops::Range;

use crate::check::{Promise, Violation};
use crate::client::{Doing, Intent, TIMEOUT, TRIES};
use crate::disk::KeyId;
use crate::io::Event;
use crate::queue::Us;
use crate::wire::{Ended, Wanted, Word};
use crate::words;
use crate::world::{LAST_READS, World};
use ringfort_base::id::OpId;

/// How long keys are in use before it is the turn of others.
const TURN: Us = 4_000_000;
/// By then the first machines are a cluster, and own what they are to own.
const FORMED: Us = 4_000_000;

/// A removal reaches a slow disk within this time. Until then reads find the tombstone.
const REMOVAL_TIME: crate::queue::Us = 1_000_000;

impl World {
    /// A device's turn: it begins something, or has waited long enough.
    pub(super) fn client_turn(&mut self, client: usize, turn: u64) {
        if self.clients[client].turn != turn {
            return;
        }
        if self.has_queues {
            return self.queue_turn(client);
        }
        if self.has_objects {
            return self.object_turn(client);
        }
        if self.is_strong {
            return self.strong_turn(client);
        }
        if self.has_files && self.clients[client].doing.is_none() {
            return self.file_turn(client);
        }
        if self.has_maps && self.balance_turn(client) {
            return;
        }
        if self.clients[client].doing.is_some() {
            if let Some(doing) = &mut self.clients[client].doing {
                doing.perhaps_done = true;
            }
            return self.try_again(client, "no answer in time");
        }
        let op = OpId(self.next_op);
        self.next_op += 1;
        let keys = self.keys_in_use();
        let mut doing = self.clients[client].intent(&mut self.io.rng, op, keys, self.io.tombstones);
        // Named operations of one key are few by design, and a crowd has many.
        doing.keyed &= !self.is_crowded();
        if self.has_maps {
            // One record of each map, so that writes meet.
            doing.key -= doing.key % super::KEYS;
        }
        let now = self.io.queue.now();
        if self.calm && now > crate::world::ROUGH + LAST_READS {
            // Everything is well for long: each key is read once more.
            match self.last_reads.iter().position(|read| !*read) {
                Some(key) => (doing.key, doing.intent, doing.basis) = (key, Intent::Read, None),
                None => return,
            }
        }
        if self.has_maps {
            (doing.key, doing.basis) = (doing.key % super::balances::FIRST, None);
        }
        if self.is_left_alone(doing.key) {
            (doing.intent, doing.basis) = (Intent::Read, None);
        }
        match doing.intent {
            Intent::Read => doing.began = Some(self.io.reference.read_begins(now, doing.key)),
            Intent::Put | Intent::Delete => {
                let basis = doing.basis.clone().unwrap_or_default();
                self.io.reference.write_begins(
                    now,
                    doing.key,
                    op,
                    &basis,
                    matches!(doing.intent, Intent::Delete),
                );
            }
        }
        self.clients[client].doing = Some(doing);
        self.ask(client);
    }

    /// Where tombstones go, keys are in use by turns, and left alone in between.
    fn keys_in_use(&self) -> Range<usize> {
        let all = self.last_reads.len();
        let now = self.io.queue.now();
        if self.is_crowded() && !self.calm {
            // One key of the first bucket, whose writes stay side by side, and one of the second,
            // where the last one wins.
            return all / 3 - 1..all / 3 + 1;
        }
        if !self.io.tombstones {
            return 0..all;
        }
        let third = all / 3;
        let turn = usize::try_from(now / TURN % 3).unwrap_or(0);
        turn * third..(turn + 1) * third
    }

    /// Sends what a device is doing to some node.
    pub(super) fn ask(&mut self, client: usize) {
        let host = self.io.rng.below(self.nodes.len() as u64) as usize;
        let device = &mut self.clients[client];
        device.turn += 1;
        let turn = device.turn;
        let Some(doing) = &mut device.doing else {
            return;
        };
        doing.tries += 1;
        let key = KeyId::try_from(doing.key).unwrap_or_default();
        let word = match doing.intent {
            Intent::Read => Word::Read {
                client,
                turn,
                key,
                all: false,
            },
            Intent::Put | Intent::Delete => {
                let delete = matches!(doing.intent, Intent::Delete);
                let wanted = Wanted {
                    key,
                    op: doing.op,
                    keyed: doing.keyed,
                    basis: doing.basis.clone(),
                    delete,
                };
                Word::Write {
                    client,
                    turn,
                    wanted: Box::new(wanted),
                }
            }
        };
        let text = format!(
            "c{client} asks n{}: {:?} k{} {:?}",
            host + 1,
            doing.intent,
            doing.key,
            doing.op
        );
        self.io.trace(|| text);
        let here = self.nodes.len() + client;
        if self.io.lives[host].1 {
            let life = self.io.lives[host].0;
            let delay = self.io.rng.within(50, 500);
            self.io.queue.after(
                delay,
                Event::Word {
                    to: host,
                    life,
                    word,
                },
            );
            self.io.queue.after(TIMEOUT, Event::Client { client, turn });
        } else {
            // The machine refuses the connection.
            let ended = Ended::Failed("not there".to_owned());
            self.io.queue.after(
                500,
                Event::Word {
                    to: here,
                    life: 0,
                    word: Word::Became { turn, ended },
                },
            );
        }
    }

    /// An answer did not come, or was no good.
    fn try_again(&mut self, client: usize, why: &str) {
        self.io.trace(|| format!("c{client}: {why}"));
        let Some(doing) = &self.clients[client].doing else {
            return;
        };
        if self.io.faults.enabled().is_empty() && self.io.queue.now() > FORMED {
            let text = format!(
                "{:?} of k{} was not answered with `ok`: {why}",
                doing.op, doing.key
            );
            return self.io.check(Err(Violation(Promise::Answered, text)));
        }
        // What may have been done is asked for again only under its name.
        if doing.tries >= TRIES
            || doing.perhaps_done && !doing.keyed && !matches!(doing.intent, Intent::Read)
        {
            return self.done(client);
        }
        self.io
            .reference
            .records
            .may_repeat
            .extend(doing.perhaps_done.then_some(doing.op));
        self.ask(client);
    }

    /// A request that was answered comes once more, from a proxy or a device that lost the answer.
    /// Nobody waits for it.
    fn repeat_late(&mut self, client: usize, doing: &Doing) {
        let host = self.io.rng.below(self.nodes.len() as u64) as usize;
        let wanted = Wanted {
            key: KeyId::try_from(doing.key).unwrap_or_default(),
            op: doing.op,
            keyed: true,
            basis: doing.basis.clone(),
            delete: matches!(doing.intent, Intent::Delete),
        };
        let word = Word::Write {
            client,
            turn: 0,
            wanted: Box::new(wanted),
        };
        let life = self.io.lives[host].0;
        let delay = self.io.rng.within(1_000, 10_000_000);
        if self.io.queue.now() + delay < crate::world::ROUGH {
            self.io.queue.after(
                delay,
                Event::Word {
                    to: host,
                    life,
                    word,
                },
            );
        }
    }

    /// On to something else, after a while.
    pub(super) fn done(&mut self, client: usize) {
        let device = &mut self.clients[client];
        device.doing = None;
        device.turn += 1;
        let turn = device.turn;
        let pause = device.pause;
        let delay: Us = self.io.rng.within(1, 2 * pause);
        self.io.queue.after(delay, Event::Client { client, turn });
    }

    /// A device gets an answer.
    pub(super) fn client_word(&mut self, client: usize, word: Word) {
        let now = self.io.queue.now();
        let turn = word.turn();
        let device = &mut self.clients[client];
        if let Word::Decided { turn, end } = word {
            return match device.turn == turn {
                true if self.has_queues => self.queue_end(client, *end),
                true if self.has_objects => self.object_end(client, *end),
                true if self.has_files => self.file_end(client, *end),
                true if self.has_maps => self.balance_end(client, *end),
                true => self.strong_end(client, *end),
                false => {}
            };
        }
        let Some(doing) = device.doing.clone().filter(|_| Some(device.turn) == turn) else {
            return;
        };
        match word {
            Word::Found {
                found: Ok(found), ..
            } => {
                let Some(began) = &doing.began else { return };
                let checked = self
                    .io
                    .reference
                    .read_ends(now, doing.key, began, found.as_deref());
                self.io.trace(|| {
                    format!(
                        "c{client} found k{} {}",
                        doing.key,
                        words::object(found.as_deref())
                    )
                });
                self.io.check(checked);
                if found
                    .as_ref()
                    .is_some_and(|object| object.live_siblings(0).next().is_none())
                    && self
                        .io
                        .purged_at
                        .get(&doing.key)
                        .is_some_and(|at| now < at + REMOVAL_TIME)
                {
                    self.io.read_while_purged += u64::from(now > self.disturbed_at);
                    self.disturbed_at = self.disturbed_at.max(now);
                }
                self.files.note_answer(
                    client,
                    found
                        .as_ref()
                        .is_some_and(|object| object.live_siblings(0).next().is_some()),
                );
                self.clients[client].seen[doing.key] = found.map(|object| object.context.clone());
                if self.calm && now > crate::world::ROUGH + LAST_READS {
                    self.last_reads[doing.key] = true;
                }
                self.done(client);
            }
            Word::Found {
                found: Err(why), ..
            } => self.try_again(client, &why),
            Word::Became {
                ended: Ended::Ok(context),
                ..
            } => {
                let checked = self.io.reference.write_acked(now, doing.key, doing.op);
                self.io.check(checked);
                self.io
                    .trace(|| format!("c{client}: {:?} is done", doing.op));
                self.acked += 1;
                self.files.note_answer(client, true);
                self.clients[client].seen[doing.key] = Some(context);
                if doing.keyed && self.io.rng.chance(100_000) {
                    self.repeat_late(client, &doing);
                }
                self.done(client);
            }
            Word::Became {
                ended: Ended::Failed(why),
                ..
            } => {
                // Often a device takes the first no for an answer.
                let last = doing.tries >= TRIES || self.io.rng.chance(333_333);
                if last && !doing.perhaps_done && why != "not there" {
                    let checked = self.io.reference.write_failed(doing.key, doing.op);
                    self.io.check(checked);
                    return self.done(client);
                }
                self.try_again(client, &why);
            }
            Word::Became {
                ended: Ended::Unknown(why),
                ..
            } => {
                if let Some(doing) = &mut self.clients[client].doing {
                    doing.perhaps_done = true;
                }
                self.try_again(client, &why);
            }
            _ => {}
        }
    }
}
