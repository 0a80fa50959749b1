//! Charges the writes of a job to the hourly write quota of the device that enqueued the job. A run
//! is charged only when it has ended, so a device could exceed its quota by enqueuing many jobs. A
//! device that is far over its quota is in debt, and its waiting jobs are deferred.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::nested::JobRun;
use super::{Queue, Queues};
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time;
use ringfort_proto::queue::id::{JobId, Tag};
use ringfort_proto::queue::request::{QueueRequest, QueueResponse};
use ringfort_runtime::join::join_all;
use ringfort_runtime::worker;

/// One run of a job may write this much without a charge to its device, so that ordinary jobs cause
/// no messages between nodes.
const UNCHARGED_BYTES: u64 = 2048;
/// No job is deferred for a debt that is paid off sooner than this. Each deferral is a write, so a
/// short deferral would cost more than it saves.
const DEFERRAL_MIN: Duration = Duration::from_secs(10 * 60);
const DEBTORS_MAX: usize = 16_384;

/// The devices whose jobs are deferred, each with the time at which its debt is paid off.
#[derive(Default)]
pub(super) struct Debtors(Mutex<BTreeMap<Tag, Instant>>);

impl Debtors {
    fn insert(&self, device: Tag, paid_off_in: Duration) {
        let now = time::mono();
        let mut debtors = self.0.lock();
        debtors.retain(|_, paid_off_at| *paid_off_at > now);
        if debtors.len() < DEBTORS_MAX {
            debtors.insert(device, now + paid_off_in);
        }
    }
}

impl Queues {
    /// Charges the writes of a finished run to the device, on each node that the device uses.
    pub fn charge_run(self: &Arc<Self>, queue: &Queue, run: &JobRun, device: Tag) {
        let bytes = run.written_bytes().saturating_sub(UNCHARGED_BYTES);
        if bytes == 0 {
            return;
        }

        let queues = Arc::clone(self);
        let queue = queue.id;
        worker::spawn_for_request("charging a job", async move {
            let charge = async |node| {
                let request = QueueRequest::Charge { device, bytes };
                if let QueueResponse::Charged { wait_s } = queues
                    .send_request(node, queue, request, REPLICA_RESPONSE_TIMEOUT)
                    .await
                    && wait_s >= DEFERRAL_MIN.as_secs()
                {
                    queues.debtors.insert(device, Duration::from_secs(wait_s));
                }
            };
            join_all(queues.cluster.serving_nodes().into_iter().map(charge)).await;
        });
    }

    /// Returns how long a job must wait until its device's debt is paid off. A job in a group never
    /// waits: a group's jobs run in order, so it would hold up the jobs of other devices. The size
    /// limit of a group already bounds its waiting jobs.
    pub fn delay_for_debt(&self, job: &JobId, device: Tag) -> Option<Duration> {
        if job.group().is_some() {
            return None;
        }

        let paid_off_at = *self.debtors.0.lock().get(&device)?;
        paid_off_at.checked_duration_since(time::mono())
    }

    pub(super) fn handle_charge(&self, device: Tag, bytes: u64) -> QueueResponse {
        let quota = self.permits.shares.find_active_device(device.0);
        QueueResponse::Charged {
            wait_s: quota.map_or(0, |quota| quota.overdraw_volume(bytes)),
        }
    }
}
