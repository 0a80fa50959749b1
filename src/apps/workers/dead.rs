//! Gives the dead jobs of a queue to the export that the manifest names as `dead`, and drops those that it has handled. The
//! first fit node does that. All nodes watch for jobs that stay, and only those raise the alarm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::Workers;
use crate::manifest::Worker;
use ringfort_base::time;
use ringfort_features::queues::orders::{JobSelection, PAGE_GROUPS_MAX};
use ringfort_features::queues::view::JobView;
use ringfort_proto::queue::step::Order;
use ringfort_runtime::caller::{APP_PREFIX, Caller};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After a failure, and on the other nodes.
const LOOK_RARELY: Duration = Duration::from_secs(10);
/// A dead job that is still there after this time needs a person.
const STUCK_MS: u64 = 60_000;

/// The groups whose dead jobs this node is handling. Each has a task, so that a slow one holds up no other.
struct Handling {
    at_once: usize,
    places: Arc<Semaphore>,
    groups: BTreeMap<String, JoinHandle<()>>,
}

impl Handling {
    fn new(at_once: usize) -> Self {
        Self { at_once, places: Arc::new(Semaphore::new(at_once)), groups: BTreeMap::new() }
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        self.groups.values().for_each(JoinHandle::abort);
    }
}

impl Workers {
    fn worker_for_dead(&self, name: &str) -> Option<Worker> {
        self.host.package()?.manifest.queues.get(name)?.worker_for_dead()
    }

    fn is_first(&self) -> bool {
        let first = self.cluster.serving().into_iter().min_by_key(|node| !self.cluster.is_fit(*node));
        first == Some(self.cluster.who.node)
    }

    pub(super) async fn hand_over_dead(self: Arc<Self>, name: String) {
        let mut switched = self.host.current.subscribe();
        let mut handling = None::<Handling>;
        loop {
            let is_first = self.is_first();
            let worker = self.worker_for_dead(&name);
            let at_once = worker.as_ref().map(|it| it.at_once).filter(|_| is_first);
            if at_once != handling.as_ref().map(|it| it.at_once) {
                handling = at_once.map(Handling::new);
            }
            let left =
                if worker.is_some() { Box::pin(self.look_at_dead(&name, handling.as_mut())).await.ok() } else { None };
            let is_handled =
                left.is_some_and(|oldest_ms| oldest_ms.is_none_or(|ms| ms.abs_diff(self.cluster.time_ms()) < STUCK_MS));
            self.queues.set_dead_are_handled(&name, is_handled);
            tokio::select! {
                () = self.stopping.begun() => return,
                _ = switched.changed() => {}
                () = sleep(if is_first && is_handled { LOOK_EVERY } else { LOOK_RARELY }), if worker.is_some() => {}
            }
        }
    }

    /// Returns when the oldest dead job has died.
    async fn look_at_dead(
        self: &Arc<Self>,
        name: &str,
        mut handling: Option<&mut Handling>,
    ) -> Result<Option<u64>, NodeError> {
        if self.control.state().is_app_held() {
            return Err(NodeError::Busy);
        }
        let queue = self.queues.named(name).await?;
        let mut oldest_ms = None;
        let mut after = None;
        loop {
            let page = self.queues.dead(&queue, after.as_deref(), PAGE_GROUPS_MAX).await?;
            oldest_ms =
                page.jobs.iter().filter_map(|job| time::parse_rfc3339(job.died_at.as_ref()?)).chain(oldest_ms).min();
            // Without this, one long pass over failing jobs would hold the alarm back.
            if oldest_ms.is_some_and(|ms| ms + STUCK_MS < self.cluster.time_ms()) {
                self.queues.set_dead_are_handled(name, false);
            }
            if let Some(handling) = &mut handling {
                self.start_groups(name, page.jobs, handling).await?;
            }
            after = page.next;
            if after.is_none() {
                return Ok(oldest_ms);
            }
        }
    }

    async fn start_groups(
        self: &Arc<Self>,
        name: &str,
        jobs: Vec<JobView>,
        handling: &mut Handling,
    ) -> Result<(), NodeError> {
        let mut groups = BTreeMap::<String, Vec<JobView>>::new();
        for job in jobs.into_iter().rev() {
            groups.entry(job.group.clone().unwrap_or_else(|| job.id.clone())).or_default().push(job);
        }
        handling.groups.retain(|_, task| !task.is_finished());
        groups.retain(|group, _| !handling.groups.contains_key(group));
        for (group, jobs) in groups {
            let place = Arc::clone(&handling.places).acquire_owned().await.map_err(|_closed| NodeError::Busy)?;
            let task = Box::pin(Arc::clone(self).handle_group(name.to_owned(), jobs, place));
            handling.groups.insert(group, worker::spawn("dead jobs of a group", task));
        }
        Ok(())
    }

    /// Takes the jobs in the order of their deaths. After each it offers its place to other groups.
    async fn handle_group(self: Arc<Self>, name: String, jobs: Vec<JobView>, place: OwnedSemaphorePermit) {
        let places = Arc::clone(place.semaphore());
        let mut first_place = Some(place);
        let mut has_failed = false;
        for job in jobs {
            let _place = match first_place.take() {
                Some(place) => Ok(place),
                None => Arc::clone(&places).acquire_owned().await,
            };
            has_failed |= self.handle_dead(&name, job).await.is_err();
        }
        if has_failed {
            sleep(LOOK_RARELY).await;
        }
    }

    async fn handle_dead(&self, name: &str, job: JobView) -> Result<(), NodeError> {
        // Somebody may have retried or dropped it since it was listed.
        if !self.queues.is_dead(&*self.queues.named(name).await?, &job.id).await? {
            return Ok(());
        }
        let run = super::attempt::run_of(name, &job)?;
        let called = self.call(name, Self::worker_for_dead, &job, &run, time::mono() + LOOK_RARELY).await;
        called.map_err(|_in_the_log| NodeError::Busy)?;
        // The audit leaves out what an app does.
        let app = Caller { name: APP_PREFIX.into(), ..Caller::local() };
        let selection = JobSelection { id: Some(job.id), ..JobSelection::default() };
        self.queues.order(&app, name, Order::Drop, selection).await.map(drop)
    }
}
