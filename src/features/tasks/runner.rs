//! The background work for tasks: a node polls its schedulers, and takes and calls the tasks that
//! have a `call`. A cluster without tasks and programs sets no timer and sends no message for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::app_jobs::{AppJob, JobError};
use crate::tasks::TaskService;
use ringfort_base::limits::{
    NODE_TIMEOUT_MS, TASK_ASK_MS_MAX, TASK_POLL, TASK_RETRY_AFTER_MAX, TASK_RETRY_MS,
};
use ringfort_base::time;
use ringfort_net::call::EndpointError;
use ringfort_proto::tasks::definition::{Definition, On};
use ringfort_proto::tasks::ledger::LedgerOutcome;
use ringfort_proto::tasks::schedule::tick_text;
use ringfort_proto::tasks::scheduler::{Lease, over_limit};
use ringfort_proto::tasks::state::Tasks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::{LeaseRenewer, LeaseWatch};
use ringfort_runtime::settings::calls::CallError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

/// The longest pause of a node whose program refuses connections.
const TASK_REFUSED_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a node that stops waits for its calls, while it still serves.
const TASK_STOP_WAIT: Duration = Duration::from_secs(5);

/// The heartbeat interval of a node. Three may be lost.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(NODE_TIMEOUT_MS / 4);

/// Why a task's program was not called.
#[derive(Debug, thiserror::Error)]
enum NotCalled {
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error(transparent)]
    Connect(#[from] CallError),
    #[error("it lost its turn before the call")]
    LeaseLost,
}

impl TaskService {
    /// Takes no more tries, and gives the calls that are under way a moment to end. A call that is
    /// cut off is made again elsewhere.
    pub async fn finish_calls(&self) {
        self.waiters.close();
        let _cut_off = timeout(TASK_STOP_WAIT, self.calls.write()).await;
    }

    /// Polls the local scheduler, and keeps one runner for each task with a `call`. It never waits
    /// for the control group.
    async fn keep_runners(self: &Arc<Self>) {
        let mut runners: BTreeMap<String, JoinHandle<()>> = BTreeMap::new();
        loop {
            self.follow_definitions().await;
            self.local
                .poll(self.cluster.time_ms(), |name| self.is_held(name))
                .await;

            runners.retain(|_, runner| !runner.is_finished());

            for tasks in [self.shared.tasks(), self.local.tasks()] {
                for (name, _) in tasks
                    .all
                    .iter()
                    .filter(|(_, task)| task.definition.call.is_some())
                {
                    runners.entry(name.clone()).or_insert_with(|| {
                        worker::spawn("task", Arc::clone(self).run_task(name.clone()))
                    });
                }
            }

            sleep(TASK_POLL).await;
        }
    }

    /// Whether the task waits for the promotion of a restored copy.
    fn is_held(&self, name: &str) -> bool {
        let state = self.control.state();
        state
            .tasks
            .all
            .get(name)
            .is_some_and(|task| state.holds_task(&task.definition))
    }

    fn called_definition(&self, name: &str) -> Option<Definition> {
        let tasks = self.dispatcher_of(name).tasks();
        Some(tasks.all.get(name)?.definition.clone()).filter(|definition| definition.call.is_some())
    }

    /// Competes with the other nodes for the tries of a task, for as long as it has a `call`.
    async fn run_task(self: Arc<Self>, name: String) {
        let mut pause = Duration::ZERO;
        let mut holder = self.holder(None);
        while !self.is_stopping() && self.called_definition(&name).is_some() {
            if self.is_held(&name) {
                sleep(HEARTBEAT_INTERVAL).await;
                continue;
            }

            let calls_app = self
                .called_definition(&name)
                .is_some_and(|it| it.export().is_some() && it.on == On::One);
            if calls_app && self.cluster.yields_work() {
                sleep(HEARTBEAT_INTERVAL).await;
                continue;
            }

            // A drained node polls only occasionally, so the others come first.
            let (wait_ms, idle_pause) = if self.cluster.sends_away() {
                (0, HEARTBEAT_INTERVAL)
            } else {
                (TASK_ASK_MS_MAX, TASK_POLL)
            };
            let Ok(Some(lease)) = self
                .take_try(&name, &holder, Duration::from_millis(wait_ms))
                .await
            else {
                sleep(idle_pause).await;
                continue;
            };

            holder = self.holder(None);
            let renewer = LeaseRenewer::new(lease.good_for_ms);
            let watch = renewer.watch();
            let outcome = tokio::select! {
                biased;
                outcome = Box::pin(self.run_try(&name, lease, watch)) => outcome,
                () = self.keep_lease(&name, lease.fence, renewer) => None,
            };

            // After a failure this node backs off, so that the next try goes to another machine's
            // program.
            pause = match outcome {
                None | Some(LedgerOutcome::Ok) => Duration::ZERO,
                Some(LedgerOutcome::Missed) => {
                    (pause * 2).clamp(HEARTBEAT_INTERVAL, TASK_REFUSED_PAUSE_MAX)
                }
                Some(_) => {
                    Duration::from_millis(TASK_RETRY_MS << lease.try_number.saturating_sub(1))
                        + HEARTBEAT_INTERVAL / 2
                }
            };
            let run_is_over = |tasks: &Tasks| {
                tasks
                    .all
                    .get(&name)
                    .and_then(|task| task.run.as_ref())
                    .is_none_or(|run| run.tick_ms != lease.tick_ms)
            };
            if timeout(pause, self.dispatcher_of(&name).wait_until(run_is_over))
                .await
                .is_ok()
            {
                pause = Duration::ZERO;
            }
        }
    }

    /// Sends heartbeats until the try is over. Without a leader the call goes on: its result counts
    /// if nobody took over.
    async fn keep_lease(&self, name: &str, fence: u64, renewer: LeaseRenewer) {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            match self.beat(name, fence).await {
                Ok(lease) => renewer.renew(lease.good_for_ms),
                Err(NodeError::Control(_)) => {
                    drop(renewer);

                    // Wait one more interval, because a report may be in flight or the program may
                    // be about to respond.
                    return sleep(HEARTBEAT_INTERVAL).await;
                }
                Err(_no_leader) => {}
            }
        }
    }

    async fn run_try(&self, name: &str, lease: Lease, watch: LeaseWatch) -> Option<LedgerOutcome> {
        let Ok(_calling) = self.calls.try_read() else {
            return self
                .end_try(
                    name,
                    lease.fence,
                    LedgerOutcome::Missed,
                    "its machine stopped",
                )
                .await
                .ok()
                .map(|()| LedgerOutcome::Missed);
        };

        // Wait for the try's fence, so that the definition is at least as new as the try.
        self.dispatcher_of(name)
            .wait_until(|tasks| {
                tasks
                    .all
                    .get(name)
                    .is_none_or(|task| task.fence >= lease.fence)
            })
            .await;

        let definition = self.called_definition(name)?;
        let limit = Duration::from_millis(definition.limit_ms);
        let called = if self.control.state().source(name).is_ok() {
            match timeout(limit, Box::pin(self.sources.run(name, lease, watch))).await {
                // A source reports its end together with its counts.
                Ok(outcome) => return outcome,
                Err(late) => Err(late),
            }
        } else if let Some(export) = definition.export() {
            let key = self.idempotency_key(name, &definition, lease);
            let run = json!({ "name": name, "tick": tick_text(lease.tick_ms), "fence": lease.fence, "try": lease.try_number, "key": key });
            timeout(
                limit,
                self.call_app(AppJob {
                    name,
                    export,
                    input: run.to_string(),
                    lease: Some(watch),
                }),
            )
            .await
        } else {
            timeout(limit, self.call(name, &definition, lease)).await
        };
        let (outcome, note) = called
            .unwrap_or_else(|_timed_out| (LedgerOutcome::Unknown, over_limit(definition.limit_ms)));

        loop {
            match self.end_try(name, lease.fence, outcome, &note).await {
                Ok(()) | Err(NodeError::Control(_)) => return Some(outcome),
                Err(_not_now) => sleep(TASK_POLL).await,
            }
        }
    }

    /// Returns a key that is the same for all tries of a run.
    fn idempotency_key(&self, name: &str, definition: &Definition, lease: Lease) -> String {
        let tick = tick_text(lease.tick_ms);
        match definition.on {
            On::One => format!("{name}/{tick}"),
            On::Each => format!("{name}/{tick}/{}", self.cluster.who.node),
        }
    }

    async fn call_app(&self, job: AppJob<'_>) -> (LedgerOutcome, String) {
        match self.app.run_job(job).await {
            Ok(note) => (LedgerOutcome::Ok, note),
            Err(JobError::NotBegun(why)) => (
                LedgerOutcome::Missed,
                format!("on {}, {why}", self.cluster.who.name),
            ),
            Err(JobError::Failed(why)) => (LedgerOutcome::Failed, why.to_owned()),
            Err(JobError::Unknown(why)) => (LedgerOutcome::Unknown, why.to_owned()),
        }
    }

    async fn call(
        &self,
        name: &str,
        definition: &Definition,
        lease: Lease,
    ) -> (LedgerOutcome, String) {
        let started_at = time::mono();
        let connect = async {
            let mut endpoint = self.endpoint(definition.call.as_deref().unwrap_or_default())?;
            let calls = Arc::clone(&self.settings.borrow().calls);
            let stream = calls.connect(&mut endpoint).await;
            self.record_connection(name, stream.as_ref().err());
            let stream = stream?;

            // This node may have been suspended since it got the try.
            self.beat(name, lease.fence)
                .await
                .map_err(|_over| NotCalled::LeaseLost)?;
            Ok::<_, NotCalled>((endpoint, stream))
        };
        let (endpoint, stream) = match connect.await {
            Ok(connected) => connected,
            Err(reason) => {
                return (
                    LedgerOutcome::Missed,
                    format!(
                        "{} did not reach the program: {reason}",
                        self.cluster.who.name
                    ),
                );
            }
        };
        let headers = [
            ("ringfort-tick", tick_text(lease.tick_ms)),
            ("ringfort-fence", lease.fence.to_string()),
            ("ringfort-try", lease.try_number.to_string()),
            (
                "idempotency-key",
                self.idempotency_key(name, definition, lease),
            ),
        ];
        let (status, text, retry_after) = match endpoint.post(stream, &headers).await {
            Ok(response) => response,
            Err(error) => {
                let reason = format!("the program sent no complete response: {error}");
                return (LedgerOutcome::Unknown, reason);
            }
        };

        if status == StatusCode::ACCEPTED {
            // The program reports the end itself.
            return std::future::pending().await;
        }

        if status.is_success() {
            return (LedgerOutcome::Ok, text);
        }

        // The try stays open during the pause, so no machine begins another. It must still end
        // within its limit.
        let left = Duration::from_millis(definition.limit_ms)
            .saturating_sub(started_at.elapsed() + HEARTBEAT_INTERVAL);
        sleep(
            retry_after
                .unwrap_or_default()
                .min(TASK_RETRY_AFTER_MAX)
                .min(left),
        )
        .await;

        (
            LedgerOutcome::Failed,
            if text.is_empty() {
                status.to_string()
            } else {
                format!("{status}: {text}")
            },
        )
    }
}

impl Worker for TaskService {
    const NAME: &str = "tasks";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        if !self.local.tasks().is_used() && !self.shared.tasks().is_used() {
            return Wake::Signal;
        }
        while !self.cluster.knows_time() {
            sleep(TASK_POLL).await;
        }

        let poll = async {
            loop {
                let is_held = |name: &str| self.is_held(name);
                self.shared.poll(self.cluster.time_ms(), is_held).await;
                sleep(TASK_POLL).await;
            }
        };
        Box::pin(async { tokio::join!(poll, self.keep_runners(), self.keep_ledgers()) }).await;
        Wake::Never
    }

    async fn signal(&self, _: &mut ()) {
        self.shared.wait_until(Tasks::is_used).await;
    }
}
