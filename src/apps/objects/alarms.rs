//! Counts and reports the alarms of the app's stored objects (JavaScript objects with persistent
//! state). Each object is stored in one row. Its alarms are a field of that row, so they are
//! committed together with its state. An index on that field finds the objects that have alarms.
//!
//! The text of a reported alarm gives the class and the number of objects, but never their ids.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::Objects;
use crate::manifest::Manifest;
use crate::status::alarm_subject;
use ringfort_base::tick;
use ringfort_features::indexes::query::Query;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::row::{ALARMS_INDEX, REPEATED_FAILURE_ALARM};
use ringfort_proto::due;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::app_alarms::{AppAlarm, AppAlarms, ObjectIdPage};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;

const ALARM_COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// Counting stops at this many objects for each class and alarm.
const COUNTED_OBJECTS_MAX: usize = 100;
/// The number of object ids in one page of `AppAlarms::list_object_ids`.
const ID_PAGE_SIZE: usize = 1000;
/// If a timer is overdue by more than this, the node raises the alarm `AppBehind`, which reports
/// that the app's work is delayed.
const TIMER_LAG_THRESHOLD_MS: u64 = 60_000;
/// How long the timers must stay overdue before `AppBehind` is raised. This gives a cluster time to
/// catch up after a long downtime.
const TIMER_LAG_GRACE_MS: u64 = 30_000;

/// The number of objects with a raised alarm, by class and alarm name.
pub(super) type AlarmCounts = BTreeMap<(String, String), usize>;

/// The objects of one class that have raised one alarm. At most `COUNTED_OBJECTS_MAX` ids are
/// listed.
pub struct RaisedAlarm {
    pub class: String,
    pub alarm: String,
    pub ids: Vec<String>,
}

impl Objects {
    pub(super) async fn count_alarms_periodically(self: &Arc<Self>) {
        loop {
            tick::next(ALARM_COUNT_INTERVAL).await;
            // If the query fails, keep the previous counts.
            if let Ok(raised_alarms) = self.raised_alarms().await {
                for failure_alarm in raised_alarms
                    .iter()
                    .filter(|raised_alarm| raised_alarm.alarm == REPEATED_FAILURE_ALARM)
                {
                    self.retry_failing_objects(failure_alarm);
                }
                *self.alarm_counts.lock() = raised_alarms
                    .into_iter()
                    .map(|raised_alarm| {
                        (
                            (raised_alarm.class, raised_alarm.alarm),
                            raised_alarm.ids.len(),
                        )
                    })
                    .collect();
            }
        }
    }

    /// Retries the objects that keep failing, by firing their timers. The scan for due timers is
    /// not enough, because a wrong clock may have scheduled a retry far in the future.
    fn retry_failing_objects(self: &Arc<Self>, RaisedAlarm { class, ids, .. }: &RaisedAlarm) {
        let keys = ids
            .iter()
            .filter_map(|id| Some(self.resolve(class, id).ok()?.key));
        // Skip an object if its first live replica is another node, which retries it instead.
        for key in keys.filter(|key| self.kv.strong().remote_first_owner(key).is_none()) {
            worker::spawn_for_request("due row", Arc::clone(self).fire_timer(class.clone(), key));
        }
    }

    pub async fn raised_alarms(&self) -> Result<Vec<RaisedAlarm>, NodeError> {
        let mut raised_alarms = Vec::new();
        let Some(package) = self.host.running_package() else {
            return Ok(raised_alarms);
        };

        for (class, declared_class) in &package.manifest.classes {
            if !self.has_class_indexes(&package.manifest, &declared_class.bucket)
                || self
                    .query_alarm_index(&declared_class.bucket, None, None, 1)
                    .await?
                    .ids
                    .is_empty()
            {
                continue;
            }

            for alarm_name in package.manifest.object_alarm_names() {
                let ids = self
                    .query_alarm_index(
                        &declared_class.bucket,
                        Some(alarm_name.clone()),
                        None,
                        COUNTED_OBJECTS_MAX,
                    )
                    .await?
                    .ids;
                if !ids.is_empty() {
                    raised_alarms.push(RaisedAlarm {
                        class: class.clone(),
                        alarm: alarm_name,
                        ids,
                    });
                }
            }
        }
        Ok(raised_alarms)
    }

    pub(super) async fn query_alarm_index(
        &self,
        bucket: &str,
        alarm_name: Option<String>,
        cursor: Option<Vec<u8>>,
        limit: usize,
    ) -> Result<ObjectIdPage, NodeError> {
        let query = Query {
            index_name: ALARMS_INDEX.to_owned(),
            equals: alarm_name,
            cursor,
            limit,
            ..Query::default()
        };
        let result = self.indexes.query(bucket, &query).await?;
        let ids = result
            .rows
            .iter()
            .map(|(entry, _)| String::from_utf8_lossy(&entry.key).into_owned())
            .collect();
        Ok(ObjectIdPage {
            ids,
            next_cursor: result.resume_after,
        })
    }

    /// Whether a class's bucket has the timer index and the alarm index that the manifest requires.
    fn has_class_indexes(&self, manifest: &Manifest, bucket: &str) -> bool {
        let state = self.control.state();
        let existing_and_required = state
            .buckets
            .get(bucket)
            .map(|stored_bucket| &state.schema(stored_bucket.id).indexes)
            .zip(manifest.indexes.get(bucket));
        existing_and_required.is_some_and(|(existing, required)| {
            [due::FIELD, ALARMS_INDEX]
                .into_iter()
                .all(|name| existing.get(name) == required.get(name))
        })
    }

    fn missing_index_findings(&self, manifest: &Manifest) -> Vec<Finding> {
        let control_view = self.control.view();
        let to_finding = |class: &String, bucket: &String| {
            let (lost_resource_text, remedy) = if control_view.user_bucket(bucket).is_ok() {
                (
                    "an index that finds its timers and alarms".to_owned(),
                    "Apply the app's package again.".to_owned(),
                )
            } else {
                let remedy = format!(
                    "Restore it from a backup: `ringfort restore FILE --bucket {bucket}`. Only if there is none, apply the \
                     app's package again, which starts every object from its initial state."
                );
                (format!("its bucket `{bucket}`"), remedy)
            };
            Finding::new(
                Code::AppBehind,
                alarm_subject(class),
                format!("Class `{class}` has lost {lost_resource_text}."),
                remedy,
            )
        };

        // Skip the classes whose bucket is being restored from a backup, because its indexes may
        // not exist yet.
        let classes_not_being_restored = manifest
            .classes
            .iter()
            .filter(|(_, class)| control_view.check_not_restoring(&class.bucket).is_ok());
        classes_not_being_restored
            .filter(|(_, class)| !self.has_class_indexes(manifest, &class.bucket))
            .map(|(name, class)| to_finding(name, &class.bucket))
            .collect()
    }
}

impl AppAlarms for Objects {
    fn is_undeclared(&self, name: &str) -> bool {
        self.host
            .running_package()
            .is_some_and(|package| !package.manifest.alarms.contains_key(name))
    }

    fn list(&self) -> Vec<AppAlarm> {
        let Some(package) = self.host.running_package() else {
            return Vec::new();
        };
        let to_app_alarm = |class: Option<&String>, name: &String| {
            let declared_alarm = package.manifest.alarms.get(name)?;
            let subject = alarm_subject(
                &class.map_or_else(|| name.clone(), |class| format!("{class}/{name}")),
            );
            Some(AppAlarm {
                name: name.clone(),
                class: class.cloned(),
                text: declared_alarm.text.clone(),
                to_do: declared_alarm.remedy.clone(),
                subject,
            })
        };

        let app_wide_alarms = self.host.raised_alarms(&self.control.state().sections.app);
        let mut alarms = Vec::from_iter(
            app_wide_alarms
                .iter()
                .filter_map(|name| to_app_alarm(None, name)),
        );
        alarms.extend(
            self.alarm_counts
                .lock()
                .keys()
                .filter_map(|(class, name)| to_app_alarm(Some(class), name)),
        );
        alarms
    }

    fn list_object_ids<'a>(
        &'a self,
        alarm: &'a AppAlarm,
        cursor: Option<Vec<u8>>,
    ) -> BoxFuture<'a, Result<ObjectIdPage, NodeError>> {
        Box::pin(async move {
            let Some(class) = &alarm.class else {
                return Ok(ObjectIdPage {
                    ids: vec![String::new()],
                    next_cursor: None,
                });
            };
            let bucket = self
                .host
                .running_package()
                .and_then(|package| Some(package.manifest.classes.get(class)?.bucket.clone()));
            self.query_alarm_index(
                &bucket.ok_or(ObjectError::NotRunning)?,
                Some(alarm.name.clone()),
                cursor,
                ID_PAGE_SIZE,
            )
            .await
        })
    }
}

impl Subsystem for Objects {
    fn gauges(&self) -> Vec<Gauge> {
        let timer_stats = self.host.object_stats.timer_stats();
        let gauge = |name, help, value| Gauge { name, help, value };
        vec![
            gauge(
                "ringfort_app_timers_total",
                "Timers of objects that fired on this machine.",
                timer_stats.fired,
            ),
            gauge(
                "ringfort_app_late_timers_total",
                "Timers that fired more than 2 s late.",
                timer_stats.late,
            ),
            gauge(
                "ringfort_app_timer_lag_milliseconds",
                "How long the oldest due object has waited.",
                timer_stats.lag_ms,
            ),
        ]
    }

    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        let cause = "Timers of the app's objects have waited for more than a minute.";
        let remedy = "None is lost. Fix other alarms first; `ringfort app status` shows how long `wake` takes.";
        let lag_finding = || Finding {
            raise_delay_ms: TIMER_LAG_GRACE_MS,
            ..Finding::new(Code::AppBehind, this_node, cause.to_owned(), remedy)
        };
        if self.host.object_stats.timer_stats().lag_ms > TIMER_LAG_THRESHOLD_MS
            && !self.host.is_suspended()
        {
            vec![lag_finding()]
        } else {
            Vec::new()
        }
    }

    fn findings(&self) -> Vec<Finding> {
        let Some(package) = self.host.running_package() else {
            return Vec::new();
        };
        let manifest = &package.manifest;
        let to_finding = |((class, alarm_name), object_count): (&(String, String), &usize)| {
            let subject = alarm_subject(&format!("{class}/{alarm_name}"));
            let objects_text = match *object_count {
                1 => format!("1 object of class `{class}`"),
                COUNTED_OBJECTS_MAX => format!("{object_count} or more objects of class `{class}`"),
                _ => format!("{object_count} objects of class `{class}`"),
            };

            if alarm_name == REPEATED_FAILURE_ALARM {
                let remedy = "Each is tried again. The console lists them under App, Objects, with their errors.";
                return Some(
                    Finding::new(
                        Code::AppBehind,
                        subject,
                        format!("The timer, a put or a job of {objects_text} keeps failing."),
                        remedy,
                    )
                    .with_resources([ResourceKind::Class.named(class)]),
                );
            }

            let alarm = manifest.alarms.get(alarm_name)?;
            let cause = format!(
                "App {}, alarm `{alarm_name}` of {objects_text}: {}",
                manifest.name, alarm.text
            );
            Some(
                Finding::new(Code::AppAlarm, subject, cause, &alarm.remedy)
                    .with_resources([ResourceKind::Class.named(class)]),
            )
        };
        self.alarm_counts
            .lock()
            .iter()
            .filter_map(to_finding)
            .chain(self.missing_index_findings(manifest))
            .collect()
    }
}
