//! The invariants of the layout hold after any sequence of commands.

use super::*;

type Step = (u8, u8, u8, u8);

struct World {
    state: State,
    /// The same log from a snapshot.
    twin: State,
    given: BTreeSet<NodeId>,
    at_ms: u64,
}

impl World {
    fn apply(&mut self, command: Command) {
        let before = self.state.clone();
        let applied = self.state.apply(command.clone());
        assert_eq!(self.twin.apply(command.clone()), applied);
        match applied {
            Ok(Applied::Admitted(node)) => {
                assert!(self.given.insert(node), "{node} is given twice")
            }
            Ok(Applied::Unchanged | Applied::AdmittedBefore(_)) | Err(_) => {
                assert!(self.state == before, "{command:?}");
            }
            Ok(_) => {}
        }
        assert!(self.state.layout.version >= before.layout.version);
        self.check();
    }

    fn check(&self) {
        let state = &self.state;
        for (_, assignment) in state.layout.assignments() {
            for list in assignment.lists() {
                let owners: BTreeSet<_> = list.owners.iter().collect();
                assert!(owners.len() == list.owners.len(), "{list:?}");
                assert!((1..=9).contains(&owners.len()), "{list:?}");
                assert!(list.synced.is_sorted_by(|a, b| a < b));
                assert!(list.synced.iter().all(|n| owners.contains(n)));
                assert!(
                    owners.iter().all(|node| state.layout.lists(**node)),
                    "{list:?}"
                );
            }
        }
        assert!(
            state
                .layout
                .nodes
                .keys()
                .all(|node| state.members.contains_key(node))
        );
        assert!(
            state
                .members
                .keys()
                .all(|node| node.0 < state.next_node && self.given.contains(node))
        );
        assert!(
            state
                .members
                .values()
                .any(|member| member.stays() && member.weight > 0)
        );
        let late = |bucket: &crate::control::Bucket| {
            bucket.numbers.old.is_some() && state.layout.is_settled(bucket.numbers)
        };
        assert!(!state.buckets.values().any(late));
        assert!(
            state
                .staged
                .as_ref()
                .as_ref()
                .is_none_or(|staged| staged.plan.base == state.layout.planned)
        );
    }

    fn pick(&self, which: u8) -> NodeId {
        let nodes: Vec<_> = self.state.members.keys().collect();
        *nodes[usize::from(which) % nodes.len()]
    }

    fn step(&mut self, (kind, a, b, c): Step) {
        let node = self.pick(a);
        let other = self.pick(b);
        self.at_ms += u64::from(c);
        let change = match kind % 32 {
            0..4 => return self.join(a, b, c),
            4 => gone(Part::Leave { node }),
            5 => remove_node(node, b < 64),
            6 => gone(Part::Replace {
                old: node,
                new: other,
            }),
            7 => ClusterChange::StagePlan,
            8 => ClusterChange::ClearPlan,
            9 | 10 => {
                let version = self
                    .state
                    .staged
                    .as_ref()
                    .as_ref()
                    .map_or(u64::from(a), |staged| staged.version);
                let accept_loss = if b < 32 {
                    [node].into()
                } else {
                    BTreeSet::new()
                };
                ClusterChange::CommitPlan {
                    version,
                    accept_loss,
                }
            }
            11 => ClusterChange::SetLayoutCommit(if b < 192 {
                LayoutCommit::Auto
            } else {
                LayoutCommit::Manual
            }),
            12 => ClusterChange::Lost { node },
            13 => ClusterChange::Alter {
                node,
                zone: Some(format!("z{}", b % 4)),
                weight: Some(u32::from(c % 8)),
            },
            14 => {
                return self.apply(Command::RemoveBucket {
                    name: format!("b{}", a % 3),
                });
            }
            15 | 16 => {
                let n = b % 9 + 1;
                let r = c % (b % 9 + 1) + 1;
                let w = a % (b % 9 + 1) + 1;
                let definition = Definition {
                    n,
                    r,
                    w,
                    ..Definition::default()
                };
                return self.apply(Command::PutBucket {
                    name: format!("b{}", a % 3),
                    definition,
                });
            }
            17 => {
                let bytes = postcard::to_vec(&self.state).unwrap();
                self.twin = postcard::from_bytes(&bytes).unwrap();
                return;
            }
            _ => {
                let lists = self
                    .state
                    .layout
                    .assignments()
                    .filter(|(p, _)| b < 200 || p.0 & 3 == c & 3);
                let lists = lists.flat_map(|(p, assignment)| {
                    assignment.lists().map(move |list| (p, list.since))
                });
                let synced = lists.collect();
                let adopted = self.state.layout.version.saturating_sub(u64::from(c / 128));
                ClusterChange::Report {
                    node,
                    adopted,
                    synced,
                }
            }
        };
        self.apply(Command::Cluster(change));
    }

    fn join(&mut self, a: u8, b: u8, c: u8) {
        let living = self
            .state
            .members
            .values()
            .filter(|member| member.state != Removed)
            .count();
        if living >= 12 {
            return;
        }
        let made_ms = self.at_ms;
        let replaces = (b & 64 == 0).then(|| self.pick(c));
        self.apply(Command::Cluster(ClusterChange::Invite {
            hash: [a; 32],
            made_ms,
            expires_ms: made_ms + 50,
            replaces,
        }));
        let name = format!("n{}", self.state.next_node);
        let zone = format!("z{}", b % 4);
        let weight = u32::from(c % 5);
        let admission = Admission {
            name,
            zone,
            weight,
            at_ms: made_ms + u64::from(c % 64),
            ..admission(a, b)
        };
        self.apply(Command::Cluster(ClusterChange::Admit(Box::new(admission))));
    }

    /// Trouble ends: everybody who lives does its part, and those who do not are given up.
    fn heal(&mut self) {
        self.apply(Command::Cluster(ClusterChange::SetLayoutCommit(
            LayoutCommit::Auto,
        )));
        for _ in 0..3 {
            let removed: Vec<_> = self
                .state
                .members
                .iter()
                .filter(|(_, member)| member.state == Removed)
                .collect();
            let removed: Vec<NodeId> = removed.into_iter().map(|(node, _)| *node).collect();
            for node in removed {
                self.apply(Command::Cluster(remove_node(node, true)));
            }
            finish(&mut self.state);
            self.twin = self.state.clone();
            self.check();
        }
        assert!(self.state.layout.is_at_rest(), "{:?}", states(&self.state));
        assert!(
            self.state
                .members
                .values()
                .all(|member| member.state != Leaving),
            "{:?}",
            states(&self.state)
        );
        assert!(self.state.gone.is_empty());
        assert!(self.state.layout.leaving.is_empty());
        assert_eq!(self.state.layout.nodes, self.state.target_candidates());
        let joined = |(node, member): (&NodeId, &crate::control::members::Member)| {
            member.state != Joining || !self.state.layout.nodes.contains_key(node)
        };
        assert!(self.state.members.iter().all(joined));
    }
}

proptest! {
    #![proptest_config(Config { cases: rounds(6, 40), failure_persistence: None, ..Config::default() })]

    #[test]
    fn any_commands_leave_a_state_that_holds_together(steps in prop::collection::vec(any::<Step>(), 0..90)) {
        let state = begun();
        let mut world = World { twin: state.clone(), state, given: [NodeId(1)].into(), at_ms: 1 };
        for step in steps {
            world.step(step);
        }
        assert!(world.state == world.twin);
        world.heal();
    }
}
