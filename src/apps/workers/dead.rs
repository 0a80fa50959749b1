//! Gives the dead jobs of a queue to the export that the manifest names as `dead`, and drops those that it has handled. The
//! first serving node does that. All nodes watch for jobs that stay, and only those raise the alarm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::sleep;

use super::Workers;
use crate::manifest::Worker;
use ringfort_base::time;
use ringfort_features::queues::orders::{JobSelection, PAGE_GROUPS_MAX};
use ringfort_features::queues::view::JobView;
use ringfort_proto::queue::step::Order;
use ringfort_runtime::caller::{APP_PREFIX, Caller};
use ringfort_runtime::error::NodeError;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After a failure, and on the other nodes.
const LOOK_RARELY: Duration = Duration::from_secs(10);
/// A dead job that is still there after this time needs a person.
const STUCK_MS: u64 = 60_000;

impl Workers {
    fn worker_for_dead(&self, name: &str) -> Option<Worker> {
        self.host.package()?.manifest.queues.get(name)?.worker_for_dead()
    }

    pub(super) async fn hand_over_dead(self: Arc<Self>, name: String) {
        let mut switched = self.host.current.subscribe();
        loop {
            let worker = self.worker_for_dead(&name);
            let is_first = self.cluster.serving().first() == Some(&self.cluster.who.node);
            let at_once = worker.as_ref().map(|it| it.at_once).filter(|_| is_first);
            let left = if worker.is_some() { Box::pin(self.look_at_dead(&name, at_once)).await.ok() } else { None };
            let is_handled =
                left.is_some_and(|oldest_ms| oldest_ms.is_none_or(|ms| ms.abs_diff(self.cluster.time_ms()) < STUCK_MS));
            self.queues.set_dead_are_handled(&name, is_handled);
            tokio::select! {
                () = self.stopping.begun() => return,
                _ = switched.changed() => {}
                () = sleep(if is_first && left == Some(None) { LOOK_EVERY } else { LOOK_RARELY }), if worker.is_some() => {}
            }
        }
    }

    /// Handles the dead jobs if `at_once` is given. Returns when the oldest of those that are left has died.
    async fn look_at_dead(&self, name: &str, at_once: Option<usize>) -> Result<Option<u64>, NodeError> {
        if self.control.state().is_being_restored() {
            return Err(NodeError::Busy);
        }
        let queue = self.queues.named(name).await?;
        let mut oldest_ms = None;
        let mut after = None;
        loop {
            let page = self.queues.dead(&queue, after.as_deref(), PAGE_GROUPS_MAX).await?;
            let left = match at_once {
                Some(at_once) => {
                    let mut groups = BTreeMap::<String, Vec<JobView>>::new();
                    for job in page.jobs.into_iter().rev() {
                        groups.entry(job.group.clone().unwrap_or_else(|| job.id.clone())).or_default().push(job);
                    }
                    let calls: Vec<_> = groups.into_values().map(|jobs| self.handle_dead(name, jobs)).collect();
                    stream::iter(calls).buffer_unordered(at_once).concat().await
                }
                None => page.jobs,
            };
            oldest_ms = left.iter().filter_map(|job| time::parse_rfc3339(job.died_at.as_ref()?)).chain(oldest_ms).min();
            // Without this, one long pass over failing jobs would hold the alarm back.
            if oldest_ms.is_some_and(|ms| ms + STUCK_MS < self.cluster.time_ms()) {
                self.queues.set_dead_are_handled(name, false);
            }
            after = page.next;
            if after.is_none() {
                return Ok(oldest_ms);
            }
        }
    }

    /// Takes the jobs of one group in the order of their deaths. Returns those that stay.
    async fn handle_dead(&self, name: &str, jobs: Vec<JobView>) -> Vec<JobView> {
        // The audit leaves out what an app does.
        let app = Caller { name: APP_PREFIX.into(), ..Caller::local() };
        let mut left = Vec::new();
        for job in jobs {
            let selection = JobSelection { id: Some(job.id.clone()), ..JobSelection::default() };
            let is_gone = self.call(|| self.worker_for_dead(name), &job, time::mono() + LOOK_RARELY).await.is_ok()
                && self.queues.order(&app, name, Order::Drop, selection).await.is_ok();
            left.extend((!is_gone).then_some(job));
        }
        left
    }
}
