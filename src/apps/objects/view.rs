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
    /// The format version of `state`, as defined by the app; 0 if the object has never been stored.
    pub format: u32,
    /// The object's state. Null if the object does not exist. Such an object is shown only while it
    /// has a recorded failure or undelivered writes.
    #[schemars(with = "serde_json::Value")]
    pub state: Option<Json>,
    /// When the object's timer fires; null if no timer is set.
    #[schemars(transform = schema::time)]
    pub wake_at: Option<String>,
    /// The time of the next retry after a failure. The retry runs the timer, or delivers the
    /// object's writes to other buckets.
    #[schemars(transform = schema::time)]
    pub next_try: Option<String>,
    /// The number of the object's writes to other buckets whose delivery has failed or is overdue.
    pub undelivered_puts: usize,
    pub alarms: Vec<String>,
    pub last_failure: Option<ObjectFailure>,
    /// Machines that did not respond. They may have recorded a more recent failure.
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
        let row = self.read_stored_row(class, id).await?;

        let request = DiagnosisQuery::App(AppRequest::LastObjectFailure {
            class: class.to_owned(),
            id: id.to_owned(),
        });
        let local_failure = async { self.host.object_stats.last_failure(class, id) };
        let (node_failures, unanswered) = self
            .cluster
            .query_all(request, DIAGNOSIS_TIMEOUT, local_failure)
            .await;
        let stored_failure = row.failure.map(|failure| ObjectFailure {
            at: time::rfc3339(failure.failed_at_ms),
            error: failure.error,
        });

        // The object's writes to other buckets stay in its outbox (`row.outbox`) for a moment after
        // their delivery. So count them as undelivered only after a failure, or when they are
        // overdue.
        let is_delivery_delayed = stored_failure.is_some()
            || row
                .due_at_ms
                .is_some_and(|due_at_ms| due_at_ms < self.cluster.earliest_time_ms());
        let view = ObjectView {
            class: class.to_owned(),
            id: id.to_owned(),
            bucket: object.bucket_name,
            format: row.schema_version,
            state: row.state,
            wake_at: row.wake_at.map(time::rfc3339),
            next_try: if stored_failure.is_some() {
                row.due_at_ms.map(time::rfc3339)
            } else {
                None
            },
            undelivered_puts: if is_delivery_delayed {
                row.outbox.len()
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

        let has_content =
            view.state.is_some() || view.last_failure.is_some() || view.undelivered_puts > 0;
        if has_content {
            Ok(view)
        } else {
            Err(ObjectError::Refused(Refusal::NoSuchObject).into())
        }
    }

    pub fn class_names(&self) -> Vec<String> {
        self.host
            .running_package()
            .map(|package| package.manifest.classes.keys().cloned().collect())
            .unwrap_or_default()
    }
}
