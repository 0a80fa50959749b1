//! Reports on registers in metrics, an alarm and the support bundle. A register is a set of locks,
//! each identified by an id. Only a lock's holder may save state under it. The alarm reports saves
//! that were refused because the program no longer held the lock.

use std::time::Duration;

use serde_json::json;

use super::Registers;
use ringfort_base::time::MonotonicTime;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// How long a refused save keeps the alarm raised.
const ALARM_DURATION: Duration = Duration::from_secs(600);

impl Subsystem for Registers {
    fn gauges(&self) -> Vec<Gauge> {
        let counts = self.counts();
        let gauge = |name, help, value| Gauge { name, help, value };
        vec![
            gauge(
                "ringfort_register_takes_total",
                "Takes of ids that this machine granted.",
                counts.take_count,
            ),
            gauge(
                "ringfort_register_takeovers_total",
                "Those of them whose holder had not let go.",
                counts.takeover_count,
            ),
            gauge(
                "ringfort_register_saves_total",
                "States that were saved through this machine.",
                counts.save_count,
            ),
            gauge(
                "ringfort_register_refused_total",
                "Saves that came under an old fence.",
                counts.refused_save_count,
            ),
            gauge(
                "ringfort_register_dropped_total",
                "Refused states that gave way to newer ones of their id.",
                counts.evicted_state_count,
            ),
        ]
    }

    fn local_findings(&self, subject: Subject) -> Vec<Finding> {
        let last_refused_save = self.counts().last_refused_save;
        Vec::from_iter(last_refused_save.and_then(|refused_save| {
            refused_save_finding(refused_save, subject, MonotonicTime::now())
        }))
    }

    /// The support bundle includes only counts, because ids and states are customer data.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("registers", async {
            let counts = self.counts();
            json!({ "takes": counts.take_count, "takeovers": counts.takeover_count, "saves": counts.save_count, "refused": counts.refused_save_count })
        }))
    }
}

fn refused_save_finding(
    (register_name, refused_at): (String, MonotonicTime),
    subject: Subject,
    now: MonotonicTime,
) -> Option<Finding> {
    (now.since(refused_at) < ALARM_DURATION).then(|| {
        let cause = format!("A program saved an id of the bucket `{register_name}` after it had lost that id. The refused state is kept.");
        let remedy = format!("`ringfort register refused {register_name}` lists such states. Restore or discard them, and find out why the program was silent.");
        Finding::new(Code::SavesFenced, subject, cause, remedy).with_resources([ResourceKind::Bucket.named(&register_name)])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_ends_ten_minutes_after_the_last_refused_save() {
        let is_raised = |now_ms| {
            refused_save_finding(
                ("devices".to_owned(), MonotonicTime::from_millis(5)),
                Subject::Cluster,
                MonotonicTime::from_millis(now_ms),
            )
            .is_some()
        };
        assert_eq!([5, 600_004, 600_005].map(is_raised), [true, true, false]);
    }
}
