//! Fires the timers of the app's stored objects (persistent instances of the app's classes). This
//! background worker is idle if the app's manifest declares no class.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Objects;
use ringfort_base::checksum;
use ringfort_base::id::BucketId;
use ringfort_proto::app::call::{ObjectCall, ObjectError};
use ringfort_proto::app::turn::Trigger;
use ringfort_proto::kv::key::IndexKey;
use ringfort_runtime::join::join_all;
use ringfort_runtime::worker::{Stop, Wake, Worker};

/// The retry delay for a timer whose failure could not be recorded in the object's row, for example
/// because the disk is full.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Objects {
    /// Returns the classes whose timers may fire, with their bucket ids. Omits each class whose
    /// bucket is missing or is being restored. The result is empty while a restore keeps the app
    /// from running.
    fn available_classes(&self) -> BTreeMap<String, BucketId> {
        let control_view = self.control.view();
        if control_view.state.is_app_blocked_by_restore() {
            return BTreeMap::new();
        }

        let package = self.host.running_package();
        let classes = package.iter().flat_map(|package| &package.manifest.classes);
        classes
            .filter_map(|(name, class)| {
                Some((
                    name.clone(),
                    control_view.value_bucket(&class.bucket).ok()?.id,
                ))
            })
            .collect()
    }

    async fn wait_for_class_change(&self, known_classes: &BTreeMap<String, BucketId>) {
        let mut state_changes = self.control.watch_index();
        let mut version_changes = self.host.running_app.subscribe();
        while self.available_classes() == *known_classes {
            tokio::select! {
                _ = state_changes.changed() => {}
                _ = version_changes.changed() => {}
            }
        }
    }

    pub(super) async fn fire_timer(self: Arc<Self>, class: String, key: IndexKey) {
        let id = String::from_utf8_lossy(key.user_key()).into_owned();
        // Give all timer calls of an object the same sender id, so that one faulty object cannot
        // trigger the automatic rollback of the app. The app is not rolled back if all failed calls
        // come from one sender while the calls of other senders succeed.
        let sender_id = Some(checksum::sha256_u64(&[key.as_bytes()]));
        let call = Arc::new(ObjectCall {
            class,
            id,
            trigger: Trigger::Timer,
            sender_id,
            once_scope: None,
        });

        match self.route_call(&key, &call).await {
            Ok(_) | Err(ObjectError::Refused(_)) => {}
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// The background worker that fires timers, and periodically counts the objects that have raised an
/// alarm. It runs while the app has at least one class.
impl Worker for Objects {
    const NAME: &str = "timers";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        let classes = self.available_classes();
        let timer_scanners: BTreeMap<_, _> = classes
            .iter()
            .map(|(class, bucket)| {
                (
                    class.clone(),
                    Arc::new(self.timer_index.finder_for(*bucket)),
                )
            })
            .collect();
        self.host
            .object_stats
            .timer_scanners
            .lock()
            .clone_from(&timer_scanners);
        self.alarm_counts
            .lock()
            .retain(|(class, _), _| classes.contains_key(class));

        if classes.is_empty() {
            return Wake::Signal;
        }

        let timer_loops = join_all(timer_scanners.iter().map(|(class, scanner)| {
            scanner.run(|key| Arc::clone(self).fire_timer(class.clone(), key.clone()))
        }));
        tokio::select! {
            () = self.wait_for_class_change(&classes) => {}
            _ = timer_loops => {}
            () = Box::pin(self.count_alarms_periodically()) => {}
        }
        Wake::Now
    }

    async fn signal(&self, _: &mut ()) {
        self.wait_for_class_change(&BTreeMap::new()).await;
    }
}
