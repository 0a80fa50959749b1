//! Tasks on three nodes in one thread: the shipped scheduler and state under kills, pauses, splits,
//! elections and wrong clocks.
//!
//! The control group is a model that is worse than the real one: a leader may be replaced at any
//! moment without learning of it, and its commands may still commit many seconds later.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::queue::Queue;
use crate::rng::Rng;
use ringfort_proto::cluster::time::ClusterTime;
use ringfort_proto::mutant::Mutant;
use ringfort_proto::tasks::definition::{Document, On, Overlap};
use ringfort_proto::tasks::ledger::{LedgerOutcome, LedgerRow, RunResult};
use ringfort_proto::tasks::program::{AttemptHolder, ProgramSession};
use ringfort_proto::tasks::scheduler::{
    LeaderClocks, Lease, Scheduler, SchedulerStep, TaskRequest, TaskResponse,
};
use ringfort_proto::tasks::state::{Decision, Leader, TaskChange, TaskCommand, Tasks};

const NAMES: [&str; 3] = ["called", "taken", "always"];
const DAY_MS: u64 = 86_400_000;
const START_MS: u64 = 20_000 * DAY_MS;
const INTERVAL_MS: u64 = 10_000;
/// Faults happen until the first; by the second every task must have succeeded again.
const ROUGH_MS: u64 = 300_000;
const END_MS: u64 = ROUGH_MS + 80_000;

/// What happened, by name: runs that never met a fault have shown nothing.
pub type Counts = BTreeMap<&'static str, u64>;

#[derive(Default)]
struct Node {
    view: Rc<Tasks>,
    /// How many commands its view has.
    applied: u64,
    /// There while it believes that it leads.
    scheduler: Option<Scheduler>,
    confirmed_ms: u64,
    /// Its clock is a day behind with 0, right with 1, a day ahead with 2.
    clock: u64,
    still_until_ms: u64,
    cut_until_ms: u64,
}

/// A worker, or a node that calls. Worker `n` takes task `n / 3` on node `n % 3`.
#[derive(Default, Clone, Copy)]
struct Worker {
    life: u64,
    /// Its fence, and when its work is done.
    holds: Option<(u64, u64)>,
}

/// Who waits for an answer.
#[derive(Clone, Copy)]
struct Asker {
    worker: usize,
    life: u64,
    sent_ms: u64,
    takes: bool,
}

enum Event {
    Poll,
    Fault,
    Work(usize),
    Request(usize, Asker, TaskRequest),
    Response(Asker, TaskResponse),
    Commit(TaskCommand, Option<(usize, Asker, TaskRequest)>),
    Apply(usize, u64, Rc<Tasks>),
}

/// What is known of a fence outside of the code under test.
#[derive(Default)]
struct Fence {
    is_started: bool,
    leased_until_ms: u64,
    taken_away_ms: Option<u64>,
}

struct World {
    rng: Rng,
    queue: Queue<Event>,
    log: Rc<Tasks>,
    committed: u64,
    leader: usize,
    term: u64,
    nodes: [Node; 3],
    workers: [Worker; 9],
    /// Whether more than one clock may be wrong.
    has_wild_clocks: bool,
    fences: BTreeMap<(usize, u64), Fence>,
    /// The ledger's bucket.
    ledgers: [BTreeMap<u64, LedgerRow>; 3],
    /// By task, the last tick that was decided, or the time of a later rewind.
    decided_ms: BTreeMap<String, u64>,
    counts: Counts,
}

/// Runs one seed.
///
/// # Errors
/// The promise that was broken.
pub fn run(seed: u64, mutant: Option<Mutant>) -> Result<Counts, String> {
    Mutant::set_active(mutant);
    let mut world = World::new(seed);
    while let Some(event) = world.queue.next().filter(|_| world.now() < END_MS) {
        world
            .step(event)
            .map_err(|broken| format!("seed {seed} at {} ms: {broken}", world.now()))?;
    }
    world
        .check_ledgers()
        .map_err(|broken| format!("seed {seed}: {broken}"))?;
    Ok(world.counts)
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut log = Tasks::default();
        for name in NAMES {
            let scheduled = Document {
                every: Some("10s".to_owned()),
                call: (name == "called").then(|| "http://localhost".to_owned()),
                late: Some((*rng.pick(&["3s", "1h"])).to_owned()),
                overlap: Some(*rng.pick(&[Overlap::Skip, Overlap::Wait])),
                tries: Some(*rng.pick(&[1, 3])),
                limit: Some("15s".to_owned()),
                ..Document::default()
            };
            let definition = Box::new(
                if name == "always" {
                    Document::continuous()
                } else {
                    scheduled
                }
                .parse()
                .unwrap(),
            );
            log.apply(TaskCommand::Put {
                name: name.to_owned(),
                definition,
                fence_floor: 0,
                at_ms: START_MS,
            })
            .unwrap();
        }
        let log = Rc::new(log);
        let queue = Queue::new();
        let has_wild_clocks = seed.is_multiple_of(4);
        let nodes = [(); 3].map(|()| Node {
            view: Rc::clone(&log),
            clock: 1,
            ..Node::default()
        });
        let workers = Default::default();
        let fences = Default::default();
        let ledgers = Default::default();
        let counts = Default::default();
        let mut world = Self {
            rng,
            queue,
            log,
            committed: 0,
            leader: 0,
            term: 0,
            nodes,
            workers,
            has_wild_clocks,
            fences,
            ledgers,
            decided_ms: BTreeMap::new(),
            counts,
        };
        world.elect(0);
        (0..9)
            .map(Event::Work)
            .chain([Event::Poll, Event::Fault])
            .for_each(|event| world.after(1, event));
        world
    }

    fn now(&self) -> u64 {
        self.queue.now() / 1000
    }

    fn wall_ms(&self) -> u64 {
        let clocks_ms = self
            .nodes
            .iter()
            .map(|node| START_MS + self.now() + node.clock * DAY_MS - DAY_MS)
            .collect();
        ClusterTime::from_clocks(0, clocks_ms, self.nodes.len()).map_or(0, |time| time.now_ms)
    }

    fn after(&mut self, ms: u64, event: Event) {
        self.queue.after(ms * 1000, event);
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// True so often in a hundred times, while there are faults.
    fn mishap(&mut self, percent: u32) -> bool {
        self.now() < ROUGH_MS && self.rng.chance(percent * 10_000)
    }

    fn send(&mut self, event: Event) {
        let most_ms = if self.mishap(8) { 8000 } else { 20 };
        let delay_ms = self.rng.within(1, most_ms);
        if !self.mishap(2) {
            self.after(delay_ms, event);
        }
    }

    fn is_reached(&self, node: usize) -> bool {
        self.now()
            >= self.nodes[node]
                .still_until_ms
                .max(self.nodes[node].cut_until_ms)
    }

    fn elect(&mut self, node: usize) {
        (self.leader, self.term) = (node, self.term + 1);
        let leader = Leader {
            term: self.term,
            node_id: node as u64,
        };
        self.nodes[node].scheduler = Some(Scheduler::new(leader, On::One, &self.nodes[node].view));
        self.nodes[node].confirmed_ms = self.now();
        self.count("elections");
    }

    fn schedule<T>(
        &mut self,
        node: usize,
        run: impl FnOnce(&mut Scheduler, &Tasks, LeaderClocks) -> T,
    ) -> Option<T> {
        let now_ms = self.now();
        let wall_ms = self.wall_ms();
        let it = &mut self.nodes[node];
        // Steady clocks run up to four per cent apart.
        let now = LeaderClocks {
            monotonic_ms: now_ms * (98 + 2 * node as u64) / 100,
            wall_ms,
            confirmation_age_ms: now_ms - it.confirmed_ms,
        };
        Some(run(
            it.scheduler
                .as_mut()
                .filter(|_| now_ms >= it.still_until_ms)?,
            &it.view,
            now,
        ))
    }

    fn step(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Poll => self.poll(),
            Event::Fault => self.fault(),
            Event::Work(worker) => self.work(worker),
            Event::Request(node, ..) if self.now() < self.nodes[node].still_until_ms => {
                self.after(self.nodes[node].still_until_ms - self.now(), event);
            }
            Event::Request(node, asker, request) => {
                match self.schedule(node, |it, tasks, now| it.handle(tasks, request, now)) {
                    Some(SchedulerStep::Propose {
                        command,
                        next_request: then,
                    }) => self.send(Event::Commit(command, Some((node, asker, then)))),
                    Some(SchedulerStep::Respond(response)) => {
                        self.send(Event::Response(asker, response))
                    }
                    None => {}
                }
            }
            Event::Response(asker, TaskResponse::Lease(lease)) => return self.lease(asker, lease),
            Event::Response(asker, TaskResponse::Refused(_)) if !asker.takes => {
                self.workers[asker.worker].holds = None
            }
            Event::Response(..) => {}
            Event::Commit(command, then) => return self.commit(command, then),
            Event::Apply(node, applied, view) if applied > self.nodes[node].applied => {
                (self.nodes[node].applied, self.nodes[node].view) = (applied, view);
            }
            Event::Apply(..) => {}
        }
        Ok(())
    }

    fn poll(&mut self) {
        let reached: Vec<usize> = (0..3).filter(|node| self.is_reached(*node)).collect();
        if reached.len() >= 2
            && reached.contains(&self.leader)
            && self.nodes[self.leader].scheduler.is_some()
        {
            self.nodes[self.leader].confirmed_ms = self.now();
        } else if reached.len() >= 2 && self.rng.chance(200_000) {
            let next = *self.rng.pick(&reached);
            self.elect(next);
        }
        for node in 0..3 {
            if reached.contains(&node) && self.nodes[node].applied < self.committed {
                self.send(Event::Apply(node, self.committed, Rc::clone(&self.log)));
            }
            for command in self.schedule(node, Scheduler::poll).unwrap_or_default() {
                self.send(Event::Commit(command, None));
            }
            // From any view, as a deposed leader would.
            if self.rng.chance(5000) {
                let view = Rc::clone(&self.nodes[node].view);
                for (task, name) in NAMES.into_iter().enumerate() {
                    self.ledgers[task].extend(
                        view.by_name[name]
                            .ledger_rows
                            .final_rows()
                            .map(|row| (row.sequence_number, row.clone())),
                    );
                    let copied = view.by_name[name]
                        .ledger_rows
                        .final_rows()
                        .last()
                        .map_or(0, |row| row.sequence_number);
                    self.send(Event::Commit(
                        TaskChange::TrimLedger {
                            last_copied_row: copied,
                        }
                        .into_command(name),
                        None,
                    ));
                }
            }
        }
        self.after(100, Event::Poll);
    }

    fn fault(&mut self) {
        if self.now() >= ROUGH_MS {
            self.nodes.iter_mut().for_each(|node| node.clock = 1);
            for name in NAMES {
                self.after(
                    0,
                    Event::Commit(
                        TaskChange::Resume {
                            at_ms: self.wall_ms(),
                        }
                        .into_command(name),
                        None,
                    ),
                );
            }
            return;
        }
        let node = self.rng.below(3) as usize;
        let until_ms = self.now() + self.rng.within(500, 12_000);
        let kind = *self.rng.pick(&[
            "kills",
            "pauses",
            "splits",
            "depositions",
            "wrong clocks",
            "operators",
        ]);
        self.count(kind);
        match kind {
            "kills" => {
                (self.nodes[node].scheduler, self.nodes[node].still_until_ms) = (None, until_ms);
                self.workers
                    .iter_mut()
                    .skip(node)
                    .step_by(3)
                    .for_each(|it| {
                        *it = Worker {
                            life: it.life + 1,
                            holds: None,
                        }
                    });
            }
            "pauses" => self.nodes[node].still_until_ms = until_ms,
            "splits" => self.nodes[node].cut_until_ms = until_ms,
            "depositions" => self.elect(node),
            "wrong clocks" => {
                self.nodes[if self.has_wild_clocks { node } else { 0 }].clock = self.rng.below(3)
            }
            _ => {
                let at_ms = self.wall_ms();
                let changes = [
                    TaskChange::Pause,
                    TaskChange::Resume { at_ms },
                    TaskChange::Resume { at_ms },
                    TaskChange::RunNow { at_ms },
                ];
                let change = self.rng.pick(&changes).clone();
                self.after(0, Event::Commit(change.into_command(NAMES[node]), None));
            }
        }
        let pause_ms = self.rng.within(100, 12_000);
        self.after(pause_ms, Event::Fault);
    }

    fn work(&mut self, worker: usize) {
        let most_ms = if self.mishap(5) { 5000 } else { 900 };
        let pause_ms = self.rng.within(300, most_ms);
        self.after(pause_ms, Event::Work(worker));
        let node = worker % 3;
        let name = NAMES[worker / 3].to_owned();
        let Worker { life, holds } = self.workers[worker];
        if self.now() < self.nodes[node].still_until_ms {
            return;
        }
        let request = match holds {
            Some((fence, done_ms)) if self.now() >= done_ms => {
                let failures = if name == "called" {
                    [LedgerOutcome::Failed, LedgerOutcome::Missed]
                } else {
                    [LedgerOutcome::Failed; 2]
                };
                let outcome = if self.mishap(25) {
                    *self.rng.pick(&failures)
                } else {
                    LedgerOutcome::Ok
                };
                self.workers[worker].holds = None;
                return self.send(Event::Commit(
                    TaskChange::Report {
                        fence,
                        result: RunResult::new(outcome, "", self.wall_ms()),
                    }
                    .into_command(&name),
                    None,
                ));
            }
            Some((fence, _)) => TaskRequest::RenewLease { name, fence },
            None => {
                let life = (name != "called")
                    .then(|| ProgramSession::new(&format!("w{worker}"), 3000, life).unwrap());
                TaskRequest::TakeAttempt {
                    name,
                    holder: AttemptHolder {
                        node_name: format!("n{node}"),
                        session: life,
                        poll_id: self.now(),
                    },
                    is_repeated: false,
                }
            }
        };
        let to = if self.is_reached(node) && self.is_reached(self.leader) && !self.mishap(5) {
            self.leader
        } else {
            node
        };
        self.send(Event::Request(
            to,
            Asker {
                worker,
                life,
                sent_ms: self.now(),
                takes: holds.is_none(),
            },
            request,
        ));
    }

    fn lease(&mut self, asker: Asker, lease: Lease) -> Result<(), String> {
        let fence = self
            .fences
            .entry((asker.worker / 3, lease.fence))
            .or_default();
        fence.leased_until_ms = fence
            .leased_until_ms
            .max(asker.sent_ms + lease.valid_for_ms);
        fence.check()?;
        if asker.takes && std::mem::replace(&mut fence.is_started, true) {
            return Err(format!("fence {} was given twice", lease.fence));
        }
        if asker.takes && self.workers[asker.worker].life == asker.life {
            let most_ms = if self.mishap(30) { 25_000 } else { 2000 };
            self.workers[asker.worker].holds =
                Some((lease.fence, self.now() + self.rng.below(most_ms)));
        }
        Ok(())
    }

    fn commit(
        &mut self,
        command: TaskCommand,
        then: Option<(usize, Asker, TaskRequest)>,
    ) -> Result<(), String> {
        let tries = |log: &Tasks| {
            NAMES.map(|name| {
                log.by_name[name]
                    .current_attempt()
                    .map(|current| current.fence)
            })
        };
        let is_report = matches!(&command, TaskCommand::Change { change, .. } if matches!(**change, TaskChange::Report { .. }));
        let before = tries(&self.log);
        let now_ms = self.now();
        if Rc::make_mut(&mut self.log).apply(command.clone()).is_err() {
            return Ok(());
        }
        self.check_order(command)?;
        self.committed += 1;
        for (task, after) in tries(&self.log).into_iter().enumerate() {
            if let Some(ended) = before[task].filter(|fence| Some(*fence) != after && !is_report) {
                self.count("tries taken away");
                let fence = self.fences.entry((task, ended)).or_default();
                fence.taken_away_ms = Some(now_ms);
                fence.check()?;
            }
        }
        if let Some((node, asker, request)) = then {
            self.after(1, Event::Apply(node, self.committed, Rc::clone(&self.log)));
            self.after(1, Event::Request(node, asker, request));
        }
        Ok(())
    }

    /// Ticks are decided in rising order. Only a rewind goes back, and only when most clocks went
    /// back.
    fn check_order(&mut self, command: TaskCommand) -> Result<(), String> {
        let TaskCommand::Change { name, change } = command else {
            return Ok(());
        };
        let TaskChange::Decide {
            at_ms, decision, ..
        } = *change
        else {
            return Ok(());
        };
        let decided_ms = self.decided_ms.entry(name.clone()).or_insert(START_MS);
        let (is_allowed, last_ms) = if let Decision::BeginRun {
            tick_ms,
            is_manual: false,
            ..
        } = decision
        {
            (tick_ms > *decided_ms || name == "always", tick_ms)
        } else if let Decision::SkipTicks {
            ticks,
            is_manual: false,
            ..
        } = decision
        {
            (ticks.first_ms > *decided_ms, ticks.last_ms)
        } else if decision == Decision::RewindCursor {
            (
                self.has_wild_clocks && at_ms + DAY_MS / 2 < *decided_ms,
                at_ms,
            )
        } else {
            return Ok(());
        };
        let before_ms = std::mem::replace(decided_ms, last_ms);
        if is_allowed {
            Ok(())
        } else {
            Err(format!("`{name}`: {decision:?} after tick {before_ms}"))
        }
    }

    /// The rows of a task, with its open run, cover all ticks from the first to the present: each
    /// once, unless it was rewound.
    fn check_ledgers(&mut self) -> Result<(), String> {
        let log = Rc::clone(&self.log);
        for (mut rows, name) in std::mem::take(&mut self.ledgers).into_iter().zip(NAMES) {
            rows.extend(
                log.by_name[name]
                    .ledger_rows
                    .as_slice()
                    .iter()
                    .map(|row| (row.sequence_number, row.clone())),
            );
            if !rows.values().any(|row| {
                row.result.outcome == LedgerOutcome::Ok
                    && row.result.at_ms + 2 * INTERVAL_MS > self.wall_ms()
            }) {
                return Err(format!(
                    "`{name}` does not run after the faults: {:?}",
                    log.by_name[name]
                ));
            }
            if name == "always" {
                continue;
            }
            let was_rewound = rows.values().any(|row| row.ticks.count == 0);
            rows.retain(|_, row| !row.is_manual && row.ticks.count > 0);
            rows.values()
                .for_each(|row| self.count(row.result.outcome.name()));
            *self.counts.entry("rows of ticks").or_default() += rows.len() as u64;
            let open = log.by_name[name]
                .run
                .iter()
                .filter(|run| !run.is_manual)
                .map(|run| (run.tick_ms, run.tick_ms, 1));
            let mut spans: Vec<_> = rows
                .values()
                .map(|row| (row.ticks.first_ms, row.ticks.last_ms, row.ticks.count))
                .chain(open)
                .collect();
            spans.sort_unstable();
            let mut next_ms = START_MS + INTERVAL_MS;
            for (first_ms, last_ms, count) in spans {
                let follows = first_ms == next_ms || (was_rewound && first_ms < next_ms);
                if !follows || last_ms + INTERVAL_MS != first_ms + count * INTERVAL_MS {
                    return Err(format!(
                        "`{name}`: tick {next_ms} is next, and a row has {count} from {first_ms} to {last_ms}"
                    ));
                }
                next_ms = next_ms.max(last_ms + INTERVAL_MS);
            }
            if was_rewound {
                next_ms = next_ms.min(self.decided_ms[name] + INTERVAL_MS);
            }
            if !(self.wall_ms() - 2000..=self.wall_ms() + INTERVAL_MS).contains(&next_ms) {
                return Err(format!(
                    "`{name}`: the rows end before tick {next_ms}, and it is {}",
                    self.wall_ms()
                ));
            }
        }
        Ok(())
    }
}

impl Fence {
    fn check(&self) -> Result<(), String> {
        match self
            .taken_away_ms
            .filter(|at_ms| *at_ms < self.leased_until_ms)
        {
            Some(at_ms) => Err(format!(
                "a try was taken away at {at_ms} ms, within its lease until {} ms",
                self.leased_until_ms
            )),
            None => Ok(()),
        }
    }
}
