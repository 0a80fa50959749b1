//! Charges the writes of a job to the volume of the device that put it. A run is charged when it
//! has ended, so a device could stock up on waiting jobs; once it is deep in debt, those are held
//! back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::nested::JobRun;
use super::{Queue, Queues};
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time;
use ringfort_proto::queue::id::{JobId, Tag};
use ringfort_proto::queue::request::{QueueRequest, QueueResponse};
use ringfort_runtime::join::join_all;
use ringfort_runtime::worker;

/// A run may write this much without a charge to its device, so that ordinary jobs cost no extra
/// messages.
const UNCHARGED_BYTES: u64 = 2048;
/// A debt that is paid sooner holds no job back. Each deferral is a write, so it must last long
/// enough to pay off.
const HOLD_MIN: Duration = Duration::from_secs(10 * 60);
const DEBTORS_MAX: usize = 16_384;

/// When each device that is deep in debt will have paid.
#[derive(Default)]
pub(super) struct Debtors(Mutex<BTreeMap<Tag, Instant>>);

impl Debtors {
    fn insert(&self, device: Tag, wait: Duration) {
        let now = time::mono();
        let mut debtors = self.0.lock();
        debtors.retain(|_, paid| *paid > now);
        if debtors.len() < DEBTORS_MAX {
            debtors.insert(device, now + wait);
        }
    }
}

impl Queues {
    /// Charges the writes of a finished run, at each node that the device uses.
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
                    .request_from(node, queue, request, ANSWER_BUDGET)
                    .await
                    && wait_s >= HOLD_MIN.as_secs()
                {
                    queues.debtors.insert(device, Duration::from_secs(wait_s));
                }
            };
            join_all(queues.cluster.serving().into_iter().map(charge)).await;
        });
    }

    /// How long a job must wait for its device's debt. A job with a group never does: it would hold
    /// up other devices, and the size of a group bounds what can wait there.
    pub fn hold_for_debt(&self, job: &JobId, device: Tag) -> Option<Duration> {
        let paid = *self
            .debtors
            .0
            .lock()
            .get(&device)
            .filter(|_| job.group().is_none())?;
        paid.checked_duration_since(time::mono())
    }

    pub(super) fn handle_charge(&self, device: Tag, bytes: u64) -> QueueResponse {
        let share = self.permits.shares.of_active_device(device.0);
        QueueResponse::Charged {
            wait_s: share.map_or(0, |share| share.overdraw_volume(bytes)),
        }
    }
}
