//! Chooses the next fault of a world, and causes it.

use super::World;
use crate::control::Change;
use crate::faults::Fault;
use crate::io::{Event, node_of};
use crate::net::Host;
use crate::queue::Us;
use ringfort_base::id::NodeId;
use ringfort_proto::cluster::ring::numbers::ReplicationParams;
use ringfort_proto::kv::bucket::Kind;

impl World {
    pub(super) fn nemesis(&mut self) {
        if let Some(stall) = self.stall {
            return self.move_during(stall);
        }
        if self.calm || self.io.faults.enabled().is_empty() {
            return;
        }
        let again = self.io.rng.within(200_000, 2_000_000);
        self.io.queue.after(again, Event::Nemesis);
        let fault = self.next_fault();
        let host = self.io.rng.below(self.nodes.len() as u64) as usize;
        let other = self.io.rng.below(self.nodes.len() as u64) as usize;
        self.io
            .trace(|| format!("nemesis: {fault:?} at n{}", node_of(host)));
        match fault {
            Fault::Loss | Fault::Twice | Fault::Late => {}
            Fault::SlowDisk => self.slow_disks(100_000),
            Fault::OneWay => {
                // Never from itself.
                let other = if other == host {
                    (host + 1) % self.nodes.len()
                } else {
                    other
                };
                self.io.net.cut(host, other, fault);
                self.mend_later();
            }
            Fault::Split => self.split(host),
            Fault::Crash => self.nodes[host].crash_in = Some(self.io.rng.below(40) as u32),
            Fault::PowerCut => self.power_cut(),
            Fault::Pause => self.pause(host),
            Fault::Clock => {
                self.move_clock(host);
                if self.is_strong || self.has_maps || self.has_files {
                    self.io.faults.hit(Fault::Clock);
                }
            }
            Fault::Layout => self.other_machines(),
            Fault::Numbers => self.other_numbers(),
            Fault::OldView => self.old_view(host),
            Fault::Vanish => self.vanish(host),
            Fault::LostDisk => self.lose_disk(host),
            Fault::Receiver => self.receiver_fails(),
        }
    }

    /// Sets one clock up to a day ahead or behind. In most runs, the others are then right.
    fn move_clock(&mut self, host: usize) {
        let range_ms = *self.io.rng.pick(&[1000, 60_000, 86_400_000]);
        let off_ms = self.io.rng.below(2 * range_ms) as i64 - range_ms as i64;
        if !self.io.reference.has_several_wrong_clocks {
            self.nodes.iter_mut().for_each(|node| node.clock_ms = 0);
            self.io.clocks_ms.fill(0);
        }
        (self.nodes[host].clock_ms, self.io.clocks_ms[host]) = (off_ms, off_ms);
    }

    /// Any of this run's, and every second time one that has not hit yet.
    fn next_fault(&mut self) -> Fault {
        let missed = self.io.faults.missed(self.io.net.counts);
        let from = if missed.is_empty() || self.io.rng.chance(500_000) {
            self.io.faults.enabled()
        } else {
            missed.as_slice()
        };
        *self.io.rng.pick(from)
    }

    fn mend_later(&mut self) {
        let later = self.io.rng.within(300_000, 4_000_000);
        self.io.queue.after(later, Event::Mend);
    }

    /// A group is cut off; one node may still reach both sides.
    fn split(&mut self, host: Host) {
        let bridge = self
            .io
            .rng
            .chance(500_000)
            .then(|| (host + 1) % self.nodes.len());
        let side: Vec<bool> = (0..self.nodes.len())
            .map(|_| self.io.rng.chance(500_000))
            .collect();
        for from in 0..self.nodes.len() {
            for to in 0..self.nodes.len() {
                if side[from] != side[to] && Some(from) != bridge && Some(to) != bridge {
                    self.io.net.cut(from, to, Fault::Split);
                }
            }
        }
        self.mend_later();
    }

    fn slow_disks(&mut self, at_least: Us) {
        let until = self.io.queue.now() + self.io.rng.within(at_least, 1_800_000);
        for node in &mut self.nodes {
            if self.io.rng.chance(500_000) {
                node.stuck_until = until;
            }
        }
    }

    pub(super) fn old_view(&mut self, host: Host) {
        self.io.old_view_until[host] = self.io.queue.now() + self.io.rng.within(500_000, 8_000_000);
    }

    fn power_cut(&mut self) {
        for host in 0..self.nodes.len() {
            if self.io.lives[host].1 {
                self.nodes[host].crash(&mut self.io);
                let back = self.io.rng.within(50_000, 1_500_000);
                self.io.queue.after(back, Event::Restart(host));
            }
        }
        self.io.faults.hit(Fault::PowerCut);
    }

    fn pause(&mut self, host: Host) {
        if self.nodes[host].paused.is_none() && self.io.lives[host].1 {
            self.nodes[host].paused = Some(self.io.queue.now());
            self.io.faults.hit(Fault::Pause);
            let until = self.io.rng.within(50_000, 6_000_000);
            self.io.queue.after(until, Event::Resume(host));
        }
    }

    fn other_machines(&mut self) {
        if self.is_anything_gone() {
            return;
        }
        let mut machines: Vec<NodeId> = (0..self.nodes.len()).map(node_of).collect();
        // Often only a few are left, so that a partition's old and new owners have nobody in
        // common.
        let left = *self.io.rng.pick(&[1, 3, 3, 3, 4, 5, 6]);
        while machines.len() > left {
            let gone = self.io.rng.below(machines.len() as u64) as usize;
            machines.remove(gone);
        }
        // A plan finds some busy, and some behind.
        if self.io.faults.has(Fault::SlowDisk) && self.io.rng.chance(700_000) {
            self.slow_disks(1_000_000);
        }
        if self.io.faults.has(Fault::OldView) && self.io.rng.chance(700_000) {
            let host = self.io.rng.below(self.nodes.len() as u64) as usize;
            self.old_view(host);
        }
        let before = self.io.log.len();
        self.change(&Change::Machines(machines));
        if self.io.log.len() > before {
            self.io.faults.hit(Fault::Layout);
        }
    }

    fn other_numbers(&mut self) {
        if self.is_anything_gone() || self.nodes.iter().any(|node| node.refills) {
            return;
        }
        let bucket = self.io.rng.below(self.io.log.last().buckets.len() as u64) as usize;
        let choices = [
            (1, 1, 1),
            (3, 2, 2),
            (3, 3, 1),
            (5, 3, 3),
            (5, 4, 2),
            (2, 2, 1),
            (4, 3, 2),
        ];
        let (n, r, w) = *self.io.rng.pick(&choices);
        let (r, w) = if self.io.log.last().buckets[bucket].kind.is_strong() {
            (n / 2 + 1, n / 2 + 1)
        } else {
            (r, w)
        };
        if self.io.log.last().buckets[bucket].kind == Kind::Lww && 2 * w <= n {
            // Two writes may have no owner in common: then the clocks alone decide, and nothing is
            // promised.
            return;
        }
        let before = self.io.log.len();
        self.change(&Change::Numbers(bucket, ReplicationParams { n, r, w }));
        if self.io.log.len() > before {
            self.io.faults.hit(Fault::Numbers);
        }
    }
}
