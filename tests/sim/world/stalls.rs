//! Handoffs that meet stalled journals. Drawn faults bring these moments about in few of thousands
//! of runs.

use super::{Plan, Report, World};
use crate::control::Change;
use crate::faults::Fault;
use crate::io::{Event, node_of};
use ringfort_proto::mutant::Mutant;

/// Whose journals stall while all data moves to three other machines.
#[derive(Debug, Clone, Copy)]
pub enum Stall {
    /// Two old owners give their partitions away with writes in their journals, and the third does
    /// not know of the plan.
    OldOwners,
    /// A second plan makes the new owners compare what they have pulled and not yet synced.
    NewOwners,
}

impl Stall {
    /// Runs a world in which nothing else goes wrong.
    pub fn run(self, plan: Plan) -> Report {
        Mutant::set_active(plan.mutant);
        let plan = Plan {
            faults: Some(vec![Fault::Layout]),
            ..plan
        };
        super::run_world(
            World {
                stall: Some(self),
                ..World::new(&plan)
            },
            &plan,
        )
    }
}

impl World {
    pub(super) fn move_during(&mut self, stall: Stall) {
        let now = self.io.queue.now();
        if now < 3_000_000 {
            // The first plan is not complete yet.
            return self.io.queue.after(3_000_000, Event::Nemesis);
        }
        let plan = |hosts: [usize; 3]| Event::Change(Change::Machines(hosts.map(node_of).into()));
        self.io.faults.hit(Fault::Layout);
        self.io.queue.after(100_000, plan([3, 4, 5]));
        match stall {
            Stall::OldOwners => {
                let until = now + self.io.rng.within(800_000, 1_900_000);
                self.io.old_view_until[0] = now + 8_000_000;
                self.nodes[1..3]
                    .iter_mut()
                    .for_each(|node| node.stuck_until = until);
            }
            Stall::NewOwners => {
                self.nodes[3..]
                    .iter_mut()
                    .for_each(|node| node.stuck_until = now + 8_000_000);
                self.io.queue.after(1_500_000, plan([0, 4, 5]));
            }
        }
    }
}
