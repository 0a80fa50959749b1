//! Simulates whole clusters of failure detectors deterministically in virtual time, with kills,
//! pauses, restarts and network partitions.

use std::collections::{BTreeMap, BTreeSet};

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::cluster::member::message::{
    DiskUsageReport, Goodbye, HandoffReport, IgnoreReason, MEMBER_MESSAGE_BYTES_MAX, ServingStatus,
    StateDigests, StatusReport,
};
use crate::cluster::member::view::{ConnectionState, Status, StatusReason};
use crate::cluster::member::{HEALTH_SCORE_MAX, MemberEffect, Membership, MembershipConfig};
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_test_deps::rounds;

mod reports;

struct Node {
    cluster: ClusterId,
    start_count: u64,
    /// The node's failure detector. `None` while the node is not running.
    member: Option<Membership>,
    /// The messages (sender and bytes) that arrived during a pause. `None` unless the node is
    /// paused.
    paused_inbox: Option<Vec<(NodeId, Vec<u8>)>>,
}

/// A simulated cluster, with its network and its clock.
struct World {
    now_ms: u64,
    /// The number of messages sent so far, excluding lost messages.
    sent_count: u64,
    rng: SplitMix64,
    nodes: BTreeMap<NodeId, Node>,
    /// The (sender, receiver, bytes) of each message, keyed by arrival time and sequence number.
    in_flight: BTreeMap<(u64, u64), (NodeId, NodeId, Vec<u8>)>,
    loss_percent: u64,
    /// The (sender, receiver) pairs whose messages are dropped.
    cut_links: BTreeSet<(NodeId, NodeId)>,
    /// Every change of a status, as (time, observer, observed node, new status).
    status_changes: Vec<(u64, NodeId, NodeId, Status)>,
}

fn statuses_of(member: &Membership) -> Vec<(NodeId, Status)> {
    member
        .view()
        .map(|(node, peer)| (node, peer.status))
        .collect()
}

impl World {
    fn new(node_count: u64, seed: u64) -> Self {
        let ids: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
        let mut world = Self::empty(seed);
        for id in &ids {
            world.add(*id, ClusterId(1));
        }
        ids.iter().for_each(|id| world.start(*id));
        world
    }

    /// A cluster in which all nodes see each other as up.
    fn converged(node_count: u64, seed: u64) -> Self {
        let mut world = Self::new(node_count, seed);
        world.run_until(20_000, Self::all_up);
        world
    }

    fn empty(seed: u64) -> Self {
        Self {
            now_ms: 1000,
            sent_count: 0,
            rng: SplitMix64::seed_from_u64(seed),
            nodes: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            loss_percent: 0,
            cut_links: BTreeSet::new(),
            status_changes: Vec::new(),
        }
    }

    fn add(&mut self, id: NodeId, cluster: ClusterId) {
        let node = Node {
            cluster,
            start_count: 0,
            member: None,
            paused_inbox: None,
        };
        self.nodes.insert(id, node);
    }

    fn start(&mut self, id: NodeId) {
        let all_nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        let seed = self.rng.next_u64();
        let now_ms = self.now_ms;
        let node = self.nodes.get_mut(&id).unwrap();
        node.start_count += 1;
        let config = MembershipConfig {
            cluster: node.cluster,
            node: id,
            incarnation: node.start_count,
            seed,
        };
        let mut member = Membership::new(config, now_ms);
        all_nodes
            .into_iter()
            .for_each(|other| member.add_peer(other, now_ms));
        node.member = Some(member);
    }

    /// Runs `action` on a node's failure detector. Then records the detector's status changes and
    /// sends its messages.
    fn with_member(&mut self, id: NodeId, action: impl FnOnce(&mut Membership, u64)) {
        let now_ms = self.now_ms;
        let member = self.nodes.get_mut(&id).unwrap().member.as_mut().unwrap();
        let statuses_before = statuses_of(member);
        action(member, now_ms);
        for ((node, old_status), (_, state)) in statuses_before.into_iter().zip(member.view()) {
            if old_status != state.status {
                self.status_changes.push((now_ms, id, node, state.status));
            }
        }
        let mut outgoing_messages = Vec::new();
        while let Some(MemberEffect::Send { to, bytes }) = member.poll_effect() {
            outgoing_messages.push((to, bytes));
        }
        for (to, bytes) in outgoing_messages {
            assert!(bytes.len() <= MEMBER_MESSAGE_BYTES_MAX);
            let delay_ms = 1 + self.rng.next_u64() % 20;
            let is_lost = self.rng.next_u64() % 100 < self.loss_percent;
            if !is_lost && !self.cut_links.contains(&(id, to)) {
                self.sent_count += 1;
                self.in_flight
                    .insert((now_ms + delay_ms, self.sent_count), (id, to, bytes));
            }
        }
    }

    fn step(&mut self) {
        let running_nodes = self
            .nodes
            .iter()
            .filter(|(_, node)| node.paused_inbox.is_none());
        let next_timer = running_nodes
            .filter_map(|(id, node)| Some((node.member.as_ref()?.poll_timeout()?, *id)))
            .min()
            .unwrap_or((self.now_ms + 1000, NodeId(0)));
        let next_arrival_ms = self
            .in_flight
            .first_key_value()
            .map(|((due_ms, _), _)| *due_ms);
        if next_arrival_ms.is_some_and(|due_ms| due_ms <= next_timer.0) {
            let ((due_ms, _), (from, to, bytes)) = self.in_flight.pop_first().unwrap();
            self.now_ms = self.now_ms.max(due_ms);
            self.deliver(from, to, bytes);
        } else {
            self.now_ms = self.now_ms.max(next_timer.0);
            if next_timer.1 != NodeId(0) {
                self.with_member(next_timer.1, Membership::handle_timeout);
            }
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, bytes: Vec<u8>) {
        let Some(node) = self.nodes.get_mut(&to) else {
            return;
        };
        if let Some(buffered_messages) = &mut node.paused_inbox {
            buffered_messages.push((from, bytes));
        } else if node.member.is_some() {
            self.with_member(to, |member, now_ms| {
                let _ignored: Result<(), IgnoreReason> =
                    member.handle_message(from, &bytes, now_ms);
            });
        }
    }

    fn run(&mut self, duration_ms: u64) {
        let end_ms = self.now_ms + duration_ms;
        while self.now_ms < end_ms {
            self.step();
        }
    }

    /// Runs until `condition` holds, and returns the elapsed milliseconds.
    fn run_until(&mut self, timeout_ms: u64, condition: impl Fn(&Self) -> bool) -> u64 {
        let started_ms = self.now_ms;
        while !condition(self) {
            assert!(
                self.now_ms < started_ms + timeout_ms,
                "it is not so after {timeout_ms} ms: {:?}",
                self.statuses()
            );
            self.step();
        }
        self.now_ms - started_ms
    }

    fn kill(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().member = None;
    }

    fn pause(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().paused_inbox = Some(Vec::new());
    }

    fn resume(&mut self, id: NodeId) {
        let buffered_messages = self
            .nodes
            .get_mut(&id)
            .unwrap()
            .paused_inbox
            .take()
            .unwrap();
        // Run the timers before delivering the buffered messages. This is the worst order, because
        // it risks false suspicions.
        self.with_member(id, Membership::handle_timeout);
        for (from, bytes) in buffered_messages {
            self.deliver(from, id, bytes);
        }
    }

    fn member(&self, id: u64) -> &Membership {
        self.nodes[&NodeId(id)].member.as_ref().unwrap()
    }

    fn was_any_node_declared_dead(&self) -> bool {
        self.status_changes
            .iter()
            .any(|(_, _, _, status)| *status == Status::Down)
    }

    /// The status of `subject`, as `observer` sees it.
    fn status(&self, subject: u64, observer: u64) -> Option<Status> {
        self.nodes[&NodeId(observer)]
            .member
            .as_ref()?
            .peer_state(NodeId(subject))
            .map(|peer| peer.status)
    }

    fn statuses(&self) -> Vec<(NodeId, Vec<(NodeId, Status)>)> {
        let views = self
            .nodes
            .iter()
            .filter_map(|(id, node)| Some((*id, node.member.as_ref()?)));
        views
            .map(|(id, member)| (id, statuses_of(member)))
            .collect()
    }

    /// Whether all running nodes see each other as up.
    fn all_up(&self) -> bool {
        self.statuses().iter().all(|(_, view)| {
            view.iter()
                .all(|(node, status)| *status == Status::Up || self.nodes[node].member.is_none())
        })
    }

    /// Whether every other running node sees `subject` with this status.
    fn all_see(&self, subject: u64, status: Status) -> bool {
        let others = self.nodes.keys().filter(|id| **id != NodeId(subject));
        others
            .filter_map(|id| self.status(subject, id.0))
            .all(|observed_status| observed_status == status)
    }
}

#[test]
fn a_node_with_an_unsupported_release_stays_down_until_it_is_upgraded() {
    let mut world = World::new(3, 1);
    world.run_until(10_000, World::all_up);

    let report_with_release = |release: &str| StatusReport {
        release: release.to_owned(),
        ..StatusReport::default()
    };
    world.with_member(NodeId(3), |member, now_ms| {
        member.set_report(report_with_release("0.0.1"), now_ms)
    });
    world.run(60_000);
    assert!(world.all_see(3, Status::Down));
    assert_eq!(
        [world.status(1, 3), world.status(1, 2)],
        [Some(Status::Down), Some(Status::Up)]
    );

    world.start(NodeId(3));
    world.with_member(NodeId(3), |member, now_ms| {
        member.set_report(report_with_release("0.6.0"), now_ms)
    });
    world.run_until(30_000, World::all_up);
}

fn percentile(samples: &mut [u64], percent: usize) -> u64 {
    samples.sort_unstable();
    samples[(samples.len() * percent / 100).min(samples.len() - 1)]
}

/// Kills a random node `kill_count` times, and returns how long each observer took to detect each
/// death.
fn detection_times_ms(node_count: u64, kill_count: u64, loss_percent: u64) -> Vec<u64> {
    let mut world = World::new(node_count, node_count * 1000 + loss_percent);
    world.loss_percent = loss_percent;
    world.run_until(20_000, World::all_up);
    let mut durations_ms = Vec::new();
    for _ in 0..kill_count {
        let wait_ms = world.rng.next_u64() % 1500;
        world.run(wait_ms);
        let victim = world.rng.next_u64() % node_count + 1;
        world.kill(NodeId(victim));
        world.status_changes.clear();
        let killed_at_ms = world.now_ms;
        world.run_until(60_000, |world| world.all_see(victim, Status::Down));
        for observer in (1..=node_count).filter(|id| *id != victim) {
            let is_detection = |(_, seen_by, subject, status): &&(u64, NodeId, NodeId, Status)| {
                (*seen_by, *subject, *status) == (NodeId(observer), NodeId(victim), Status::Down)
            };
            durations_ms
                .push(world.status_changes.iter().rfind(is_detection).unwrap().0 - killed_at_ms);
            assert_eq!(world.member(observer).health_score(), 0);
        }
        world.start(NodeId(victim));
        world.run_until(60_000, World::all_up);
    }
    durations_ms
}

#[test]
fn all_nodes_detect_a_death_within_six_seconds() {
    for (node_count, loss_percent) in [(3, 0), (5, 0), (3, 2), (5, 2)] {
        let mut durations_ms = detection_times_ms(node_count, rounds(100, 1000), loss_percent);
        let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(&mut durations_ms, percent));
        println!(
            "{node_count} nodes, {loss_percent} % lost: a death is known after {p50} ms (p50), {p99} ms (p99), {max} ms at most"
        );
        assert!(p99 <= 6000, "{node_count} nodes: p99 {p99} ms");
    }
}

#[test]
fn no_node_is_falsely_declared_dead_on_a_lossy_network() {
    let mut world = World::new(5, 3);
    world.loss_percent = 5;
    world.run_until(20_000, World::all_up);
    world.status_changes.clear();
    world.run(1_800_000);
    assert!(
        !world.was_any_node_declared_dead(),
        "{:?}",
        world.status_changes
    );
}

#[test]
fn a_paused_node_suspects_no_peer_when_it_resumes() {
    for seed in 0..40 {
        let mut world = World::converged(5, seed);
        let pause_ms = 600 + world.rng.next_u64() % 12_000;
        world.pause(NodeId(2));
        world.run(pause_ms);
        world.status_changes.clear();
        world.resume(NodeId(2));
        let score = world.member(2).health_score();
        assert!(score > 0);
        assert!(score <= HEALTH_SCORE_MAX);
        world.run_until(15_000, World::all_up);
        world.run(20_000);
        let false_suspicions = world
            .status_changes
            .iter()
            .filter(|(_, _, subject, status)| *subject != NodeId(2) && *status != Status::Up);
        assert_eq!(
            false_suspicions.collect::<Vec<_>>(),
            Vec::<&(u64, NodeId, NodeId, Status)>::new(),
            "seed {seed}"
        );
        world.run(30_000);
        assert_eq!(world.member(2).health_score(), 0, "health comes back");
    }
}

#[test]
fn a_suspect_is_not_declared_dead_because_its_observer_was_paused() {
    for seed in 0..20 {
        let mut world = World::converged(3, seed);
        world.pause(NodeId(3));
        world.run_until(5000, |world| world.status(3, 2) == Some(Status::Suspect));
        world.run(1500);
        // The suspect refutes the suspicion while the observer is paused.
        world.pause(NodeId(2));
        world.resume(NodeId(3));
        world.run(2500);
        world.status_changes.clear();
        world.resume(NodeId(2));
        world.run_until(10_000, World::all_up);
        let death_declaration =
            world
                .status_changes
                .iter()
                .find(|(_, observer, subject, status)| {
                    (*observer, *subject, *status) == (NodeId(2), NodeId(3), Status::Down)
                });
        assert_eq!(death_declaration, None, "seed {seed}");
    }
}

#[test]
fn an_unhealthy_node_probes_less_often_and_waits_longer_for_a_suspect() {
    let mut world = World::converged(2, 81);
    let mut sent_counts = [0; 2];
    for (is_unhealthy, sent_count) in [false, true].into_iter().zip(&mut sent_counts) {
        let sent_count_before = world.sent_count;
        for _ in 0..60 {
            world.run(1000);
            if is_unhealthy {
                world.with_member(NodeId(1), |member, now_ms| member.record_lag(1000, now_ms));
            }
        }
        *sent_count = world.sent_count - sent_count_before;
    }
    let [healthy_count, unhealthy_count] = sent_counts;
    assert!(
        unhealthy_count * 3 < healthy_count * 2,
        "{healthy_count} messages in good health, {unhealthy_count} in bad"
    );
    assert_eq!(world.member(1).health_score(), HEALTH_SCORE_MAX);
    world.kill(NodeId(2));
    let killed_at_ms = world.now_ms;
    while world.status(2, 1) != Some(Status::Down) {
        world.run(1000);
        world.with_member(NodeId(1), |member, now_ms| member.record_lag(1000, now_ms));
        assert!(world.now_ms < killed_at_ms + 60_000);
    }
    assert!(
        world.now_ms - killed_at_ms > 24_000,
        "after {} ms",
        world.now_ms - killed_at_ms
    );
}

#[test]
fn a_briefly_paused_node_is_not_declared_dead() {
    let mut world = World::converged(3, 9);
    for _ in 0..50 {
        world.pause(NodeId(3));
        let pause_ms = 200 + world.rng.next_u64() % 2500;
        world.run(pause_ms);
        world.resume(NodeId(3));
        world.run(6000);
    }
    assert!(
        !world.was_any_node_declared_dead(),
        "{:?}",
        world.status_changes
    );
}

#[test]
fn a_node_is_up_within_seconds_after_a_graceful_or_abrupt_restart() {
    let mut world = World::converged(5, 11);
    for round in 0..40 {
        let restarting_node = NodeId(round % 5 + 1);
        let is_graceful = round % 2 == 0;
        world.status_changes.clear();
        if is_graceful {
            world.with_member(restarting_node, |member, now_ms| {
                member.leave(Goodbye::Restart, now_ms)
            });
            world.run_until(200, |world| {
                world.all_see(restarting_node.0, Status::Leaving)
            });
        }
        world.kill(restarting_node);
        world.run(700);
        world.start(restarting_node);
        let elapsed_ms = world.run_until(5000, World::all_up);
        let was_declared_dead = world
            .status_changes
            .iter()
            .any(|change| change.2 == restarting_node && change.3 == Status::Down);
        assert!(
            !was_declared_dead,
            "round {round} took {elapsed_ms} ms: {:?}",
            world.status_changes
        );
        world.run(5000);
        assert!(world.all_up());
    }
}

#[test]
fn a_graceful_shutdown_is_distinguished_from_a_failure() {
    let mut world = World::converged(3, 5);
    let reason = |world: &World| world.member(1).peer_state(NodeId(3)).unwrap().reason;
    world.with_member(NodeId(3), |member, now_ms| {
        member.leave(Goodbye::Stop, now_ms)
    });
    world.kill(NodeId(3));
    world.run_until(1000, |world| world.all_see(3, Status::Gone));
    assert_eq!(reason(&world), StatusReason::Stopped);
    world.run(120_000);
    assert!(world.all_see(3, Status::Gone));
    world.start(NodeId(3));
    world.run_until(15_000, World::all_up);
    // A node that announces a restart and does not come back is eventually declared dead.
    world.with_member(NodeId(3), |member, now_ms| {
        member.leave(Goodbye::Restart, now_ms)
    });
    world.kill(NodeId(3));
    world.run_until(1000, |world| world.all_see(3, Status::Leaving));
    let elapsed_ms = world.run_until(70_000, |world| world.all_see(3, Status::Down));
    assert!(elapsed_ms >= 50_000, "{elapsed_ms}");
    assert!(
        reason(&world) == StatusReason::RestartTimedOut,
        "{elapsed_ms}"
    );
    world.start(NodeId(3));
    world.run_until(15_000, World::all_up);
    world.kill(NodeId(3));
    world.run_until(10_000, |world| world.all_see(3, Status::Suspect));
    world.run_until(10_000, |world| world.all_see(3, Status::Down));
    assert_eq!(reason(&world), StatusReason::SuspicionTimedOut);
    assert!(reason(&world).describe().contains("gave no answer"));
}

#[test]
fn a_lost_shutdown_announcement_is_resent() {
    let mut world = World::converged(3, 91);
    world.cut_links = [(NodeId(3), NodeId(1))].into();
    world.with_member(NodeId(3), |member, now_ms| {
        member.leave(Goodbye::Stop, now_ms)
    });
    world.cut_links.clear();
    world.run_until(500, |world| world.all_see(3, Status::Gone));
    // After announcing its shutdown, the node never rejoins, whatever messages it receives.
    world.run(10_000);
    assert!(world.all_see(3, Status::Gone));
}

#[test]
fn a_network_partition_is_detected_and_heals() {
    let mut world = World::converged(5, 21);
    for round in 0..10_u64 {
        let is_on_first_side = |id: u64| id <= 2 + round % 2;
        for a in 1..=5 {
            for b in (1..=5).filter(|b| is_on_first_side(a) != is_on_first_side(*b)) {
                world.cut_links.insert((NodeId(a), NodeId(b)));
            }
        }
        world.run_until(20_000, |world| {
            world.status(5, 1) == Some(Status::Down) && world.status(1, 5) == Some(Status::Down)
        });
        world.run(60_000);
        world.cut_links.clear();
        let elapsed_ms = world.run_until(20_000, World::all_up);
        println!("healed within {elapsed_ms} ms");
        world.run(10_000);
        assert!(world.all_up());
    }
}

#[test]
fn an_isolated_node_finds_its_peers_again() {
    let mut world = World::converged(4, 31);
    for other in 2..=4 {
        world.cut_links.insert((NodeId(1), NodeId(other)));
        world.cut_links.insert((NodeId(other), NodeId(1)));
    }
    world.run_until(20_000, |world| {
        (2..=4).all(|other| world.status(other, 1) == Some(Status::Down))
    });
    // For ten minutes node 1 can send but not receive, and keeps trying to rejoin.
    let sent_count_before = world.sent_count;
    let started_ms = world.now_ms;
    world.cut_links.retain(|(from, _)| *from != NodeId(1));
    world.nodes.get_mut(&NodeId(1)).unwrap().cluster = ClusterId(1);
    world.run(600_000);
    assert!(world.now_ms - started_ms >= 600_000);
    assert!(world.sent_count > sent_count_before);
    world.cut_links.clear();
    world.run_until(15_000, World::all_up);
    // When a connection is restored, the node tries to rejoin at once.
    world.cut_links = (2..=4)
        .flat_map(|other| [(NodeId(1), NodeId(other)), (NodeId(other), NodeId(1))])
        .collect();
    world.run_until(20_000, |world| {
        (2..=4).all(|other| world.status(other, 1) == Some(Status::Down))
    });
    world.run(60_000);
    world.cut_links.clear();
    for other in 2..=4 {
        world.with_member(NodeId(1), |member, now_ms| {
            member.set_connection_state(NodeId(other), ConnectionState::Good, now_ms)
        });
    }
    world.run_until(3000, World::all_up);
}

#[test]
fn a_node_that_keeps_sending_does_not_stay_suspect() {
    for seed in 0..60 {
        let mut world = World::converged(3, seed);
        let others = [NodeId(2), NodeId(3)];
        world.cut_links = others
            .iter()
            .flat_map(|other| [(NodeId(1), *other), (*other, NodeId(1))])
            .collect();
        // With some seeds, the outage ends when node 1 has declared one peer dead and still
        // suspects the other. `foca`, the SWIM library, then drops the timer of that suspicion. The
        // test checks that `Membership::clear_overdue_suspicions` ends the suspicion.
        let outage_ms = 1_000 + world.rng.next_u64() % 9_000;
        world.run(outage_ms);
        world.cut_links.clear();
        world.run_until(20_000, World::all_up);
    }
}

#[test]
fn two_clusters_that_reach_each_other_do_not_merge() {
    let mut world = World::empty(41);
    for id in 1..=6 {
        let cluster = ClusterId(if id <= 3 { 1 } else { 2 });
        world.add(NodeId(id), cluster);
    }
    (1..=6).for_each(|id| world.start(NodeId(id)));
    world.run(120_000);
    for (a, b) in (1..=6)
        .flat_map(|a| (1..=6).map(move |b| (a, b)))
        .filter(|(a, b)| a != b)
    {
        let is_same_cluster = (a <= 3) == (b <= 3);
        assert_eq!(
            world.status(a, b) == Some(Status::Up),
            is_same_cluster,
            "{a} at {b}"
        );
    }
}

#[test]
fn an_invalid_message_is_rejected_without_side_effects() {
    let mut world = World::converged(3, 51);
    let message = loop {
        world.step();
        if let Some((_, (from, to, bytes))) = world.in_flight.first_key_value() {
            break (*from, *to, bytes.clone());
        }
    };
    let (from, to, bytes) = message;
    let third_node = (1..=3)
        .map(NodeId)
        .find(|id| *id != from && *id != to)
        .unwrap();
    let member = world.nodes.get_mut(&to).unwrap().member.as_mut().unwrap();
    let now_ms = world.now_ms;
    let view_before: Vec<_> = member
        .view()
        .map(|(node, peer)| (node, peer.clone()))
        .collect();
    assert_eq!(
        member.handle_message(to, &bytes, now_ms),
        Err(IgnoreReason::DuplicateNodeId)
    );
    assert_eq!(
        member.handle_message(NodeId(9), &bytes, now_ms),
        Err(IgnoreReason::UnknownSender)
    );
    assert_eq!(
        member.handle_message(third_node, &bytes, now_ms),
        Err(IgnoreReason::Impostor)
    );
    let mut wrong_cluster_bytes = bytes.clone();
    wrong_cluster_bytes[1] ^= 1;
    assert_eq!(
        member.handle_message(from, &wrong_cluster_bytes, now_ms),
        Err(IgnoreReason::WrongCluster)
    );
    assert_eq!(
        member.handle_message(from, &[&[bytes[0] + 1][..], &bytes[1..]].concat(), now_ms),
        Err(IgnoreReason::UnknownVersion)
    );
    assert_eq!(
        member.handle_message(from, &bytes[..10], now_ms),
        Err(IgnoreReason::BadLength)
    );
    assert_eq!(
        member.handle_message(from, &bytes[..18], now_ms),
        Err(IgnoreReason::Malformed)
    );
    assert_eq!(
        member.handle_message(from, &vec![1; MEMBER_MESSAGE_BYTES_MAX + 1], now_ms),
        Err(IgnoreReason::BadLength)
    );
    let view_after: Vec<_> = member
        .view()
        .map(|(node, peer)| (node, peer.clone()))
        .collect();
    assert_eq!((view_after, member.poll_effect()), (view_before, None));
    // Corrupt random bytes after the first 17 (the version and the cluster id). This must not cause
    // a panic.
    for _ in 0..20_000 {
        let mut corrupted = bytes.clone();
        for _ in 0..=world.rng.next_u64() % 4 {
            let index =
                17 + usize::try_from(world.rng.next_u64()).unwrap() % (corrupted.len() - 17);
            corrupted[index] = world.rng.next_u64().to_le_bytes()[0];
        }
        let member = world.nodes.get_mut(&to).unwrap().member.as_mut().unwrap();
        let _ignored: Result<(), IgnoreReason> = member.handle_message(from, &corrupted, now_ms);
        while member.poll_effect().is_some() {}
        member.handle_timeout(now_ms);
    }
}

#[test]
fn a_removed_node_leaves_the_view_and_gets_no_messages() {
    let mut world = World::converged(4, 71);
    for other in 1..=3 {
        world.with_member(NodeId(other), |member, now_ms| {
            member.remove_peer(NodeId(4), now_ms)
        });
    }
    world.in_flight.clear();
    for _ in 0..5000 {
        world.step();
        assert!(
            world
                .in_flight
                .values()
                .all(|(from, to, _)| *to != NodeId(4) || *from == NodeId(4))
        );
    }
    assert!((1..=3).all(|observer| world.status(4, observer).is_none()));
    let remaining_pairs = (1..=3)
        .flat_map(|a| (1..=3).map(move |b| (a, b)))
        .filter(|(a, b)| a != b);
    assert!(
        remaining_pairs
            .into_iter()
            .all(|(a, b)| world.status(a, b) == Some(Status::Up))
    );
}

#[test]
fn the_same_seed_produces_the_same_history() {
    let history = |seed| {
        let mut world = World::new(4, seed);
        world.loss_percent = 10;
        world.run(60_000);
        (world.sent_count, world.status_changes)
    };
    assert_eq!(history(1), history(1));
    assert_ne!(history(1).0, history(2).0);
}

#[test]
fn gossip_pauses_without_updates_and_resumes_at_the_next_update() {
    let paused_gossip_count = |world: &World| {
        world
            .nodes
            .values()
            .filter_map(|node| node.member.as_ref()?.paused_gossip.as_ref())
            .count()
    };
    let mut world = World::converged(3, 1);
    world.run_until(20_000, |world| paused_gossip_count(world) == 3);
    world.kill(NodeId(3));
    world.run_until(3_000, |world| paused_gossip_count(world) == 0);
    world.run_until(20_000, |world| {
        world.all_see(3, Status::Down) && paused_gossip_count(world) == 2
    });
}
