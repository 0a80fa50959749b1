//! The representation of queues and jobs in the API and the console. Jobs of the same group run one
//! at a time. A *put* enqueues a job, and a *take* is a worker's request to lease jobs.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use ringfort_base::{codec, schema, time};
use ringfort_proto::kv::embed;
use ringfort_proto::kv::object::coding;
use ringfort_proto::queue::id::{JobId, Tag};
use ringfort_proto::queue::progress::JobProgress;
use ringfort_proto::queue::request::JobCounts;
use ringfort_proto::queue::row::{Body, CauseOfDeath, Job, JobStage, Span};
use ringfort_proto::queue::step::LeasedJob;

ringfort_base::api_enum! {
    pub enum JobState {
        Ready = "ready",
        Running = "running",
        Delayed = "delayed",
        Dead = "dead",
    }
}

ringfort_base::api_enum! {
    /// Why a job is dead. `abandoned` means that the lease of its last attempt expired.
    pub enum DeathCause {
        Expired = "expired",
        Failed = "failed",
        Abandoned = "abandoned",
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobPut")]
pub struct PutJobResponse {
    pub id: String,
    /// Whether an earlier put with the same `Idempotency-Key` has already created this job.
    #[serde(rename = "duplicate")]
    pub is_duplicate: bool,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Job")]
pub struct JobView {
    pub id: String,
    pub group: Option<String>,
    /// Identifies this lease of the job. The worker must send it when it completes, fails or
    /// extends the job. Present only in the response to a take.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipt: Option<String>,
    /// The deadline for starting the job, in milliseconds since the worker sent its take request.
    /// After the deadline, the job's TTL or lease may have expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_within_ms: Option<u64>,
    /// In the response to a take, the number of this attempt. In a list of jobs, the number of
    /// attempts so far.
    #[serde(rename = "try")]
    pub nth_try: u32,
    /// The maximum number of attempts.
    pub tries: u32,
    /// When the job was enqueued.
    #[schemars(transform = schema::time)]
    pub put_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::time)]
    pub expires_at: Option<String>,
    /// Only in lists: `ready`, `running`, `delayed` or `dead`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<JobState>,
    /// The end of the job's delay, lease or back-off.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::time)]
    pub until: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::time)]
    pub died_at: Option<String>,
    /// Why the job died: `expired`, `failed` or `abandoned`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<DeathCause>,
    /// The last error that a worker reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    pub content_type: String,
    /// The body, if it is JSON that every common parser accepts and its content type allows JSON.
    #[serde(
        default,
        deserialize_with = "embed::even_null",
        skip_serializing_if = "Option::is_none"
    )]
    pub value: Option<Box<RawValue>>,
    /// The body as UTF-8 text, if `value` is absent or would lose leading or trailing white space.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The body in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    pub value_b64: Option<String>,
    /// The results of idempotent calls, as saved by earlier attempts of the job. Used only for jobs
    /// that run in the deployed app.
    #[serde(skip)]
    pub progress: JobProgress,
    /// The device whose request enqueued the job.
    #[serde(skip)]
    pub device: Option<Tag>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct Jobs {
    pub jobs: Vec<JobView>,
    /// Pass this as `after` to get the next page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct QueueView {
    pub name: String,
    /// The number of jobs that wait for a worker, or for their group's running job to end.
    pub ready: u64,
    pub running: u64,
    /// The number of jobs that wait for a delay or retry back-off to end. Includes the later jobs
    /// of their groups.
    pub delayed: u64,
    /// The number of jobs that have expired or failed permanently.
    pub dead: u64,
    /// The number of dead jobs that were deleted to make room for newer dead jobs of the same
    /// group. Only earlier Ringfort releases deleted jobs for this reason.
    pub displaced: u64,
    /// When the longest-waiting ready job became ready.
    #[schemars(transform = schema::time)]
    pub oldest: Option<String>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct QueueList {
    pub queues: Vec<QueueView>,
    /// The queues whose jobs cannot be counted now. Maps each queue's name to the reason.
    #[serde(default)]
    pub uncounted: BTreeMap<String, String>,
}

/// Guesses the content type of a job body that a user has typed or piped in.
pub fn guess_content_type(body: &[u8]) -> &'static str {
    match (embed::JsonPortability::classify(body), str::from_utf8(body)) {
        (embed::JsonPortability::Invalid, Ok(_)) => "text/plain; charset=utf-8",
        (embed::JsonPortability::Invalid, Err(_)) => "application/octet-stream",
        _ => "application/json",
    }
}

impl QueueView {
    pub(super) fn from_counts(name: &str, counts: JobCounts) -> Self {
        Self {
            name: name.to_owned(),
            ready: counts.ready,
            running: counts.running,
            delayed: counts.delayed,
            dead: counts.dead,
            displaced: counts.displaced,
            oldest: counts.oldest_ready_ms.map(time::rfc3339),
        }
    }
}

impl JobView {
    fn new(id: &JobId, content_type: String, body: Body) -> Self {
        let mut view = Self {
            id: id.to_string(),
            group: id.group().map(str::to_owned),
            content_type,
            ..Self::default()
        };
        match body {
            Body::Text(text) if coding::may_be_json(&view.content_type) => {
                view.value = embed::JsonPortability::classify(text.as_bytes())
                    .as_portable()
                    .map(RawValue::to_owned);
                view.text = view
                    .value
                    .as_ref()
                    .is_none_or(|json| json.get().len() < text.len())
                    .then_some(text);
            }
            Body::Text(text) => view.text = Some(text),
            Body::Base64(encoded) => {
                view.text =
                    codec::from_base64(&encoded).and_then(|bytes| String::from_utf8(bytes).ok());
                view.value_b64 = view.text.is_none().then_some(encoded);
            }
        }
        view
    }

    pub(super) fn from_leased(id: &JobId, job: LeasedJob) -> Self {
        Self {
            nth_try: job.attempt_number,
            tries: job.attempts_max,
            put_at: time::rfc3339(job.enqueued_ms),
            expires_at: job.expires_ms.map(time::rfc3339),
            ..Self::new(id, job.content_type, job.body)
        }
    }

    /// The view of a job in a list. `stage` is `None` for a dead job.
    pub(super) fn from_stored(key: &str, job: Job, stage: Option<JobStage>) -> Self {
        let api_state = match stage {
            Some(JobStage::Ready) => JobState::Ready,
            Some(JobStage::Running) => JobState::Running,
            Some(JobStage::Delayed) => JobState::Delayed,
            None => JobState::Dead,
        };
        let cause = job.death.map(|death| match death.cause {
            CauseOfDeath::Expired => DeathCause::Expired,
            CauseOfDeath::Failed => DeathCause::Failed,
            CauseOfDeath::Abandoned => DeathCause::Abandoned,
        });
        let wait_span = if stage == Some(JobStage::Ready) {
            None
        } else {
            job.wait_period
        };

        Self {
            nth_try: job.attempts_used,
            tries: job.attempts_max,
            put_at: time::rfc3339(job.enqueued_ms),
            expires_at: job.expires_ms().map(time::rfc3339),
            state: Some(api_state),
            until: wait_span.map(Span::end_ms).map(time::rfc3339),
            died_at: job.death.map(|death| time::rfc3339(death.at_ms)),
            cause,
            error: job.error,
            device: job.device,
            ..Self::new(
                &JobId {
                    tag: job.id,
                    row_key: key.to_owned(),
                },
                job.content_type,
                job.body,
            )
        }
    }

    /// The job's payload, or `None` if it is missing or is invalid base64.
    pub fn body(&self) -> Option<Vec<u8>> {
        let text = self
            .text
            .as_deref()
            .or(self.value.as_deref().map(RawValue::get));
        text.map(Vec::from)
            .or_else(|| codec::from_base64(self.value_b64.as_ref()?))
    }
}
