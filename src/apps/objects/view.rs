//! The operator's view of one stored object (a persistent instance of one of the app's classes):
//! its state, timer, alarms and last failure.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Objects;
use crate::view::ObjectFailure;
use ringfort_base::{schema, time};
use ringfort_proto::app::AppRequest;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::row::Json;
use ringfort_proto::app::turn::Refusal;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::error::NodeError;

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppObject")]
pub struct ObjectView {
    pub class: String,
    pub id: String,
    pub bucket: String,
    /// The schema version of `state`, as defined by the app; 0 if the object has never been stored.
    pub format: u32,
    /// The object's state. Null if the object does not exist, but still has a recorded failure or
    /// undelivered writes.
    #[schemars(with = "serde_json::Value")]
    pub state: Option<Json>,
    /// When the object's timer fires; null if no timer is set.
    #[schemars(transform = schema::time)]
    pub wake_at: Option<String>,
    /// When a failed timer, or a failed delivery of the object's writes to other buckets, is
    /// retried.
    #[schemars(transform = schema::time)]
    pub next_try: Option<String>,
    /// The number of writes to other buckets that the object has committed, but whose delivery has
    /// failed or is overdue.
    pub undelivered_puts: usize,
    pub alarms: Vec<String>,
    pub last_failure: Option<ObjectFailure>,
    /// Machines that did not respond. They may know of a later failure.
    pub unanswered: Vec<Unanswered>,
}

impl Objects {
    pub async fn view(
        &self,
        caller: &Caller,
        class: &str,
        id: &str,
    ) -> Result<ObjectView, NodeError> {
        let object = self.resolve_and_authorize(caller, class, id).await?;
        let row = self.stored_row(class, id).await?;

        let request = DiagnosisQuery::App(AppRequest::Failure {
            class: class.to_owned(),
            id: id.to_owned(),
        });
        let local_failure = async { self.host.object_stats.last_failure(class, id) };
        let (node_failures, unanswered) = self
            .cluster
            .ask_all(request, DIAGNOSIS_TIMEOUT, local_failure)
            .await;
        let stored_failure = row.failure.map(|failure| ObjectFailure {
            at: time::rfc3339(failure.at),
            error: failure.error,
        });

        // The row's outbox still lists the object's writes to other buckets for a moment after
        // their delivery. Count them as undelivered only after a failure, or when they are overdue.
        let is_delivery_delayed = stored_failure.is_some()
            || row
                .due
                .is_some_and(|due| due < self.cluster.earliest_time_ms());
        let view = ObjectView {
            class: class.to_owned(),
            id: id.to_owned(),
            bucket: object.bucket,
            format: row.format,
            state: row.state,
            wake_at: row.wake_at.map(time::rfc3339),
            next_try: if stored_failure.is_some() {
                row.due.map(time::rfc3339)
            } else {
                None
            },
            undelivered_puts: if is_delivery_delayed {
                row.out.len()
            } else {
                0
            },
            alarms: row.alarms.into_iter().collect(),
            last_failure: node_failures
                .into_iter()
                .flatten()
                .chain(stored_failure)
                .max(),
            unanswered,
        };

        let has_anything_to_show =
            view.state.is_some() || view.last_failure.is_some() || view.undelivered_puts > 0;
        if has_anything_to_show {
            Ok(view)
        } else {
            Err(ObjectError::Refused(Refusal::NoSuchObject).into())
        }
    }

    pub fn class_names(&self) -> Vec<String> {
        self.host
            .package()
            .map(|package| package.manifest.objects.keys().cloned().collect())
            .unwrap_or_default()
    }
}
