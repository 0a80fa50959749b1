//! The faults that only a world with sinks has, and the verdict on its deliveries.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::{Promise, Violation};
use crate::control::Change;
use crate::faults::Fault;
use crate::io::Event;
use crate::log::{About, Entry, SINKS, progress_in};
use crate::net::Host;
use crate::node::Node;
use crate::world::{ROUGH, World};
use ringfort_proto::change_log::progress::DeliveryOutcome;
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::sink_id::SinkId;

impl World {
    pub(super) fn make_sinks(&mut self) {
        let first = Change::Sink(SINKS[0], self.last_reads.len());
        let mut begin = 0;
        if self.is_strong {
            self.io.changes.strong_keys = self.last_reads.len() as u16;
            self.io.changes.leftover_ms = *self.io.rng.pick(&[300, 2000, 8000]);
            // The first sink meets proposals that have no outbox.
            begin = self.io.rng.below(ROUGH / 3);
            self.io.queue.after(begin, Event::Change(first));
        } else {
            self.change(&first);
        }
        let later = self.io.rng.within(begin + 1_000_000, ROUGH);
        self.io.queue.after(
            later,
            Event::Change(Change::Sink(SINKS[1], self.last_reads.len())),
        );
    }

    pub(super) fn receiver_fails(&mut self) {
        let sink = *self.io.rng.pick(&SINKS);
        let until = self.io.queue.now() + self.io.rng.within(500_000, 6_000_000);
        self.io
            .changes
            .receivers
            .entry(sink)
            .or_default()
            .down_until = until.min(ROUGH);
        self.io.faults.hit(Fault::Receiver);
    }

    /// Takes one disk at a time, and only where every write has had a second one.
    pub(super) fn lose_disk(&mut self, host: Host) {
        let layout = &self.io.log.last().layout;
        let is_whole = |of: &Assignment| {
            of.lists().all(|list| list.owners.len() >= 3)
                && of.current.synced.len() == of.current.owners.len()
        };
        let has_copies = self
            .io
            .log
            .last()
            .buckets
            .iter()
            .all(|it| it.numbers.previous.is_none() && it.numbers.latest.n >= 3);
        let is_safe = has_copies
            && !self.nodes.iter().any(|node| node.refills)
            && layout
                .assignments()
                .all(|(_, assignment)| is_whole(assignment));
        if is_safe && self.io.lives[host].1 && layout.contains_node(self.nodes[host].id) {
            self.io
                .trace(|| format!("n{} loses its disk", self.nodes[host].id));
            self.nodes[host].lose_disk(&mut self.io);
            let back = self.io.rng.within(50_000, 1_500_000);
            self.io.queue.after(back, Event::Restart(host));
            self.io.faults.hit(Fault::LostDisk);
        }
    }

    /// A sink gets exactly the chosen versions of strong keys. One from before its time may come as
    /// a copy, or not at all if a later version has replaced it.
    fn check_versions(&self, sink: SinkId, arrived: &[&Entry]) -> Result<(), Violation> {
        let lineage = &self.io.strong.lineage;
        let version_of = |entry: &&Entry| {
            if let About::Version(dot) = entry.about {
                Some(dot)
            } else {
                None
            }
        };
        let got: BTreeSet<_> = arrived.iter().filter_map(version_of).collect();
        if let Some(dot) = got.difference(&lineage.chosen).next() {
            return Err(Violation(
                Promise::Chosen,
                format!("{sink:?} got {dot:?}, which was never chosen"),
            ));
        }
        let is_copied = |key, version| {
            arrived.iter().any(|entry| {
                entry.key == key
                    && matches!(entry.about, About::CopyOfVersion(copy) if copy.is_none_or(|it| it >= version))
            })
        };
        let acked = self
            .io
            .changes
            .acked_versions
            .iter()
            .filter(|(.., dot)| !got.contains(dot));
        let uncopied = acked
            .filter(|(key, stamp, dot)| !is_copied(*key, (*stamp, *dot)))
            .map(|(.., dot)| dot);
        let mut missing = lineage
            .chosen
            .difference(&got)
            .filter(|dot| lineage.sink_at(**dot) >= Some(sink))
            .chain(uncopied);
        missing.next().map_or(Ok(()), |dot| {
            Err(Violation(
                Promise::Delivered,
                format!("{sink:?} never got {dot:?}"),
            ))
        })
    }

    pub(super) fn check_deliveries(&self) -> Result<(), Violation> {
        let log = &self.io.changes;
        let copies = |index_key: u16| {
            self.nodes.iter().filter_map(move |node| {
                node.disk.durable.objects[usize::from(index_key)].as_deref()
            })
        };
        let progress: BTreeMap<_, _> = log
            .progress
            .iter()
            .map(|(segment, index_key)| (*segment, progress_in(copies(*index_key))))
            .collect();
        let outcome =
            |sink, entry: &Entry| progress[&entry.id.segment].outcome(sink, entry.id.number);
        let nothing = BTreeSet::new();
        let broken = |promise, text| Err(Violation(promise, text));
        for sink in SINKS {
            let table = log
                .receivers
                .get(&sink)
                .map_or(&nothing, |receiver| &receiver.table);
            let is_there = |(index_key, entry): &(&u16, &Entry)| {
                table.contains(&entry.id)
                    || entry.is_poison(sink) && copies(**index_key).count() > 0
            };
            let arrived: Vec<&Entry> = log
                .entries
                .iter()
                .filter(is_there)
                .map(|(_, entry)| entry)
                .collect();
            self.check_versions(sink, &arrived)?;
            for (key, op, dot) in &log.acked {
                let tells_of_it = |entry: &&&Entry| match &entry.about {
                    About::Change(of, version) => (of, version) == (op, dot),
                    About::Copy(context) => entry.key == *key && context.covers(*dot),
                    About::Version(_) | About::CopyOfVersion(_) => false,
                };
                let outcomes: Vec<_> = arrived
                    .iter()
                    .filter(tells_of_it)
                    .map(|entry| outcome(sink, entry))
                    .collect();
                if outcomes.is_empty() {
                    return broken(
                        Promise::Delivered,
                        format!("{op:?} of k{key} was acked, and {sink:?} never got it"),
                    );
                }
                if outcomes.iter().all(Option::is_none) {
                    return broken(
                        Promise::Balance,
                        format!("no progress shows that {sink:?} got {op:?} of k{key}"),
                    );
                }
            }
            for (index_key, entry) in &log.entries {
                let is_true = match outcome(sink, entry) {
                    Some(DeliveryOutcome::Delivered) => table.contains(&entry.id),
                    Some(DeliveryOutcome::Parked) => entry.is_poison(sink),
                    Some(DeliveryOutcome::Dropped) => false,
                    None => !entry.addressees.includes(sink) || copies(*index_key).count() == 0,
                };
                if !is_true {
                    return broken(
                        Promise::Balance,
                        format!(
                            "entry k{index_key} stands as {:?} at {sink:?}",
                            outcome(sink, entry)
                        ),
                    );
                }
            }
        }
        let kept = log.entries.iter().find(|(index_key, entry)| {
            !entry.is_poison(SINKS[0]) && copies(**index_key).count() > 0
        });
        kept.map_or(Ok(()), |(index_key, _)| {
            let holds = |node: &&Node| node.disk.durable.objects[usize::from(*index_key)].is_some();
            let holders: Vec<_> = self
                .nodes
                .iter()
                .filter(holds)
                .map(|node| node.id.0)
                .collect();
            broken(
                Promise::Well,
                format!("entry k{index_key} is delivered, and still takes space on {holders:?}"),
            )
        })
    }
}
