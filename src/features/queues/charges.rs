//! Charges a job's writes to the hourly write quota of the device that enqueued the job. The charge
//! is made only after the job has run, so a device could exceed its quota by enqueuing many jobs.
//! Such a device is *in debt*: its waiting jobs are deferred until enough time has passed for the
//! quota to cover the excess.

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

/// The bytes that one run of a job may write free of charge. Each charge costs a message to every
/// node, so the amount is high enough that ordinary jobs are never charged.
const UNCHARGED_BYTES: u64 = 2048;
/// Jobs are deferred only if paying off the debt takes at least this long. Each deferral is a
/// write, so a short deferral would cost more than it saves.
const DEFERRAL_MIN: Duration = Duration::from_secs(10 * 60);
const DEBTORS_MAX: usize = 16_384;

/// The devices that are in debt, each with the time at which its debt is paid off.
#[derive(Default)]
pub(super) struct Debtors(Mutex<BTreeMap<Tag, Instant>>);

impl Debtors {
    fn insert(&self, device: Tag, time_to_pay_off: Duration) {
        let now = time::mono();
        let mut debtors = self.0.lock();
        debtors.retain(|_, paid_off_at| *paid_off_at > now);
        if debtors.len() < DEBTORS_MAX {
            debtors.insert(device, now + time_to_pay_off);
        }
    }
}

impl Queues {
    /// Charges the writes of a finished job run to the device. Quotas are per node, so the charge
    /// is sent to every node.
    pub fn charge_run(self: &Arc<Self>, queue: &Queue, run: &JobRun, device: Tag) {
        let charged_bytes = run.written_bytes().saturating_sub(UNCHARGED_BYTES);
        if charged_bytes == 0 {
            return;
        }

        let queues = Arc::clone(self);
        let queue_id = queue.id;
        worker::spawn_for_request("charging a job", async move {
            let charge_on_node = async |node| {
                let request = QueueRequest::Charge {
                    device,
                    bytes: charged_bytes,
                };
                if let QueueResponse::Charged { wait_s } = queues
                    .send_request(node, queue_id, request, REPLICA_RESPONSE_TIMEOUT)
                    .await
                    && wait_s >= DEFERRAL_MIN.as_secs()
                {
                    queues
                        .over_quota_devices
                        .insert(device, Duration::from_secs(wait_s));
                }
            };
            join_all(
                queues
                    .cluster
                    .serving_nodes()
                    .into_iter()
                    .map(charge_on_node),
            )
            .await;
        });
    }

    /// Returns how long to defer a job, if its device is in debt.
    ///
    /// A job in a group is never deferred, because it would block the group's later jobs, which may
    /// come from other devices. The group's size limit already bounds how many jobs the device can
    /// enqueue there.
    pub fn delay_for_debt(&self, job_id: &JobId, device: Tag) -> Option<Duration> {
        if job_id.group().is_some() {
            return None;
        }

        let paid_off_at = *self.over_quota_devices.0.lock().get(&device)?;
        paid_off_at.checked_duration_since(time::mono())
    }

    pub(super) fn handle_charge(&self, device: Tag, bytes: u64) -> QueueResponse {
        let quota = self.permits.shares.find_client_share(device.0);
        QueueResponse::Charged {
            wait_s: quota.map_or(0, |quota| quota.overdraw_quota(bytes)),
        }
    }
}
