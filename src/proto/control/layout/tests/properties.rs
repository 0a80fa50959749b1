//! A property test: the invariants of the layout (the assignment of partitions to nodes) hold after
//! any sequence of commands.

use super::*;

/// Random bytes: the first selects a command, and the others supply its arguments.
type Step = (u8, u8, u8, u8);

struct Simulation {
    state: State,
    /// A second state that applies the same commands as `state` and must stay equal to it. It is
    /// sometimes reloaded from a snapshot of `state`.
    replica: State,
    /// Every node id that has been issued.
    issued_ids: BTreeSet<NodeId>,
    now_ms: u64,
}

impl Simulation {
    fn apply(&mut self, command: Command) {
        let state_before = self.state.clone();
        let applied = self.state.apply(command.clone());
        assert_eq!(self.replica.apply(command.clone()), applied);
        match applied {
            Ok(Applied::Admitted(node)) => {
                assert!(self.issued_ids.insert(node), "{node} is given twice")
            }
            Ok(Applied::Unchanged | Applied::AlreadyAdmitted(_)) | Err(_) => {
                assert!(self.state == state_before, "{command:?}");
            }
            Ok(_) => {}
        }
        assert!(self.state.layout.version >= state_before.layout.version);
        self.check_invariants();
    }

    fn check_invariants(&self) {
        let state = &self.state;
        for (_, assignment) in state.layout.assignments() {
            for list in assignment.lists() {
                let owners: BTreeSet<_> = list.owners.iter().collect();
                assert!(owners.len() == list.owners.len(), "{list:?}");
                assert!((1..=9).contains(&owners.len()), "{list:?}");
                assert!(list.synced.is_sorted_by(|left, right| left < right));
                assert!(list.synced.iter().all(|node| owners.contains(node)));
                assert!(
                    owners.iter().all(|node| state.layout.contains_node(**node)),
                    "{list:?}"
                );
            }
        }
        assert!(
            state
                .layout
                .candidates
                .keys()
                .all(|node| state.members.contains_key(node))
        );
        assert!(
            state
                .members
                .keys()
                .all(|node| node.0 < state.next_node_id && self.issued_ids.contains(node))
        );
        assert!(
            state
                .members
                .values()
                .any(|member| member.is_staying() && member.weight > 0)
        );
        let has_stale_quorums = |bucket: &crate::control::Bucket| {
            bucket.replication.previous.is_some()
                && state.layout.is_replication_settled(bucket.replication)
        };
        assert!(!state.buckets.values().any(has_stale_quorums));
        assert!(
            state
                .staged_plan
                .as_ref()
                .as_ref()
                .is_none_or(|staged| staged.plan.base_version == state.layout.planned_version)
        );
    }

    fn pick_node(&self, random: u8) -> NodeId {
        let nodes: Vec<_> = self.state.members.keys().collect();
        *nodes[usize::from(random) % nodes.len()]
    }

    /// Applies one random command. `command_selector` selects it, and the other three random bytes
    /// supply its arguments.
    fn apply_step(&mut self, (command_selector, random_a, random_b, random_c): Step) {
        let node = self.pick_node(random_a);
        let other_node = self.pick_node(random_b);
        self.now_ms += u64::from(random_c);
        let change = match command_selector % 32 {
            0..4 => return self.join(random_a, random_b, random_c),
            4 => depart_command(NodeDeparture::Leave { node }),
            5 => remove_node(node, random_b < 64),
            6 => depart_command(NodeDeparture::Replace {
                old: node,
                new: other_node,
            }),
            7 => ClusterChange::StagePlan,
            8 => ClusterChange::ClearPlan,
            9 | 10 => {
                let version = self
                    .state
                    .staged_plan
                    .as_ref()
                    .as_ref()
                    .map_or(u64::from(random_a), |staged| staged.version);
                let accept_loss = if random_b < 32 {
                    [node].into()
                } else {
                    BTreeSet::new()
                };
                ClusterChange::CommitPlan {
                    version,
                    accept_loss,
                }
            }
            11 => ClusterChange::SetLayoutCommit(if random_b < 192 {
                LayoutCommit::Auto
            } else {
                LayoutCommit::Manual
            }),
            12 => ClusterChange::DataLost { node },
            13 => ClusterChange::SetZoneOrWeight {
                node,
                zone: Some(format!("z{}", random_b % 4)),
                weight: Some(u32::from(random_c % 8)),
            },
            14 => {
                return self.apply(Command::RemoveBucket {
                    name: format!("b{}", random_a % 3),
                });
            }
            15 | 16 => {
                let n = random_b % 9 + 1;
                let r = random_c % (random_b % 9 + 1) + 1;
                let w = random_a % (random_b % 9 + 1) + 1;
                let definition = Definition {
                    n,
                    r,
                    w,
                    ..Definition::default()
                };
                return self.apply(Command::PutBucket {
                    name: format!("b{}", random_a % 3),
                    definition,
                });
            }
            17 => {
                let bytes = postcard::to_vec(&self.state).unwrap();
                self.replica = postcard::from_bytes(&bytes).unwrap();
                return;
            }
            _ => {
                let lists = self
                    .state
                    .layout
                    .assignments()
                    .filter(|(partition, _)| random_b < 200 || partition.0 & 3 == random_c & 3);
                let lists = lists.flat_map(|(partition, assignment)| {
                    assignment
                        .lists()
                        .map(move |list| (partition, list.since_version))
                });
                let synced_lists = lists.collect();
                let adopted_version = self
                    .state
                    .layout
                    .version
                    .saturating_sub(u64::from(random_c / 128));
                ClusterChange::ReportProgress {
                    node,
                    adopted_version,
                    synced_lists,
                }
            }
        };
        self.apply(Command::Cluster(change));
    }

    /// Invites and admits a node whose properties derive from three random bytes.
    fn join(&mut self, random_a: u8, random_b: u8, random_c: u8) {
        let member_count = self
            .state
            .members
            .values()
            .filter(|member| member.state != Removed)
            .count();
        if member_count >= 12 {
            return;
        }
        let created_ms = self.now_ms;
        let replaces = (random_b & 64 == 0).then(|| self.pick_node(random_c));
        self.apply(Command::Cluster(ClusterChange::Invite {
            hash: [random_a; 32],
            created_ms,
            expires_ms: created_ms + 50,
            replaces,
        }));
        let name = format!("n{}", self.state.next_node_id);
        let zone = format!("z{}", random_b % 4);
        let weight = u32::from(random_c % 5);
        let admission = AdmissionRequest {
            name,
            zone,
            weight,
            received_at_ms: created_ms + u64::from(random_c % 64),
            ..admission(random_a, random_b)
        };
        self.apply(Command::Cluster(ClusterChange::Admit(Box::new(admission))));
    }

    /// Accepts the data loss of all removed nodes, and lets the remaining nodes finish every
    /// transition. Then checks that the layout has converged.
    fn converge(&mut self) {
        self.apply(Command::Cluster(ClusterChange::SetLayoutCommit(
            LayoutCommit::Auto,
        )));
        for _ in 0..3 {
            let removed_nodes: Vec<_> = self
                .state
                .members
                .iter()
                .filter(|(_, member)| member.state == Removed)
                .collect();
            let removed_nodes: Vec<NodeId> =
                removed_nodes.into_iter().map(|(node, _)| *node).collect();
            for node in removed_nodes {
                self.apply(Command::Cluster(remove_node(node, true)));
            }
            finish_transitions(&mut self.state);
            self.replica = self.state.clone();
            self.check_invariants();
        }
        assert!(
            self.state.layout.has_no_transitions(),
            "{:?}",
            member_states(&self.state)
        );
        assert!(
            self.state
                .members
                .values()
                .all(|member| member.state != Leaving),
            "{:?}",
            member_states(&self.state)
        );
        assert!(self.state.accepted_lost_nodes.is_empty());
        assert!(self.state.layout.leaving_zones.is_empty());
        assert_eq!(self.state.layout.candidates, self.state.target_candidates());
        let is_join_complete = |(node, member): (&NodeId, &crate::control::members::Member)| {
            member.state != Joining || !self.state.layout.candidates.contains_key(node)
        };
        assert!(self.state.members.iter().all(is_join_complete));
    }
}

proptest! {
    #![proptest_config(Config { cases: rounds(6, 40), failure_persistence: None, ..Config::default() })]

    #[test]
    fn any_command_sequence_preserves_the_layout_invariants(steps in prop::collection::vec(any::<Step>(), 0..90)) {
        let state = one_node_cluster();
        let mut simulation = Simulation { replica: state.clone(), state, issued_ids: [NodeId(1)].into(), now_ms: 1 };
        for step in steps {
            simulation.apply_step(step);
        }
        assert!(simulation.state == simulation.replica);
        simulation.converge();
    }
}
