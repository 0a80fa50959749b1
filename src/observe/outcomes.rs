//! Time series of outcomes. An outcome is the result that a client received for a request. Each
//! machine records a [`history`] of its outcomes. The histories are merged into cluster-wide
//! series. `shift` detects a lasting rise or fall in one series, and [`trends`] chooses which of
//! those changes to report. [`faults`] finds calls that fail or have slowed down. [`causes`] groups
//! trends and faults by root cause, using the graph of [`dependencies`].

pub mod causes;
pub mod dependencies;
pub mod faults;
pub mod history;
mod kind;
mod result;
mod shift;
#[cfg(test)]
mod tests;
pub mod traffic;
pub mod trends;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use kind::SeriesKind;
pub use result::SeriesResult;
use ringfort_proto::resource::{CallerLabel, Resource, VISITORS_LABEL};

// The values of `Series::activity` that the analysis treats specially. They are stored in histories
// and matched by external programs, so they must not change.

/// Client requests to the deployed app, under the path `/app/`.
pub const APP_CALLS: &str = "calls of the app";
pub const DELETES: &str = "deletes";
pub const OTHER_REQUESTS: &str = "other requests for data";
/// Requests in which a device deletes its presence entry, to announce that it is going offline.
pub const PRESENCE_DELETES: &str = "sign-offs";
/// Client requests that call a method of one of the app's stateful objects.
pub const OBJECT_CALLS: &str = "calls of objects";
pub const READS: &str = "reads";
pub const WRITES: &str = "writes";
/// Requests that add jobs to a queue.
pub const JOB_PUTS: &str = "puts of jobs";
pub const JOB_TAKES: &str = "takes of jobs";
/// Requests in which queue workers report on their jobs.
pub const JOB_REPORTS: &str = "reports of workers";
pub const JOB_ATTEMPTS: &str = "tries of jobs";
/// Jobs that are added to a queue, as counted by the queue itself.
pub const NEW_JOBS: &str = "new jobs";
/// Executions of the methods of the app's objects, as counted where the app's code runs.
pub const METHOD_CALLS: &str = "method calls";
/// Requests in which external programs poll for the next run of a scheduled task.
pub const TASK_POLLS: &str = "requests for a run";

/// The name of the HTTP request handler that the deployed JavaScript app exports.
pub const HTTP_HANDLER_EXPORT: &str = "fetch";

/// The `detail` of a call to an external server if the server has no allowed address. Either no
/// address is configured, or the setting `may_call` forbids the configured address.
pub const NO_ADDRESS: &str = "no_address";

/// Whether a series is a counter or a gauge. Histories store the variant's index, so only append
/// variants.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Measure {
    /// A counter of how often something happened.
    #[default]
    Count,
    /// A gauge of one machine. The cluster's value is the sum over all machines.
    Level,
    /// A gauge of the whole cluster. Each machine reports the full value.
    ClusterLevel,
}

/// Identifies one time series. Its fields hold fixed strings or configured names, never text from a
/// request. Any text field may be empty.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
pub struct Series {
    /// What is counted, such as `reads` or `devices`.
    pub activity: String,
    /// The kind of `object`, such as `bucket` or `sink`.
    #[schemars(with = "String")]
    pub kind: SeriesKind,
    /// The name of the bucket, sink or other component that the activity concerns.
    pub object: String,
    /// The caller: a token's name, `fleet:NAME`, `app:NAME`, `web:users` or `web:visitors`.
    pub token: String,
    /// `ok`, an error code, or another word such as `empty`.
    #[schemars(with = "String")]
    pub result: SeriesResult,
    /// Refines the result, for example with the target of a redirect.
    pub detail: String,
    pub measure: Measure,
}

/// What a result means for the client. The category decides whether a rise or a fall is worth
/// reporting. Trends are sorted in the order of these variants, the most informative first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ResultCategory {
    Failed,
    /// The requested item does not exist, which may be normal.
    NotFound,
    /// A gauge of waiting work. Only a rise is reported.
    Backlog,
    /// A gauge of online devices. Only a fall is reported.
    Present,
    /// The request succeeded.
    Succeeded,
    /// The series measures load on the cluster. Only a rise is reported.
    Load,
    /// Neither a rise nor a fall is reported.
    Ignored,
}

impl Series {
    pub fn new(
        activity: &str,
        (kind, object): (SeriesKind, &str),
        result: SeriesResult,
        measure: Measure,
    ) -> Self {
        Self {
            activity: activity.to_owned(),
            kind,
            object: object.to_owned(),
            result,
            measure,
            ..Self::default()
        }
    }

    /// The catch-all series. If a history has no room for a new counter series, it adds that
    /// series' counts to this one.
    pub fn overflow() -> Self {
        Self::new(
            "other outcomes",
            (SeriesKind::None, ""),
            SeriesResult::Uncounted,
            Measure::Count,
        )
    }

    /// Returns the result's category, and a verb phrase that describes the result. The phrase is
    /// `None` for an API error code.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "all other results are error codes"
    )]
    fn category_and_phrase(&self) -> (ResultCategory, Option<&'static str>) {
        let (category, phrase) = match self.result {
            // `OTHER_REQUESTS` includes polling by tools and by standby instances of client
            // programs. Such polling has an arbitrary rate, so a change in the rate is meaningless.
            SeriesResult::Ok if self.activity == OTHER_REQUESTS => {
                (ResultCategory::Ignored, "succeed")
            }
            // Ignore the series of the app's HTTP handler, because the `APP_CALLS` series count the
            // same requests and also name the caller.
            SeriesResult::Ok
                if self.kind == SeriesKind::Export && self.object == HTTP_HANDLER_EXPORT =>
            {
                (ResultCategory::Ignored, "succeed")
            }
            SeriesResult::NothingNew if self.kind == SeriesKind::Task => {
                (ResultCategory::Ignored, "find nothing new")
            }
            SeriesResult::Ok if self.activity == PRESENCE_DELETES => {
                (ResultCategory::Load, "succeed")
            }
            SeriesResult::Ok => (ResultCategory::Succeeded, "succeed"),
            SeriesResult::NotModified => (ResultCategory::Succeeded, "send a current ETag (304)"),
            SeriesResult::Redirected => (ResultCategory::Succeeded, "get redirected"),
            SeriesResult::Stored => (ResultCategory::Succeeded, "are new or changed"),
            SeriesResult::Present => (ResultCategory::Present, "are present"),
            SeriesResult::Waiting => (ResultCategory::Backlog, "wait"),
            SeriesResult::Delayed => (ResultCategory::Load, "are delayed"),
            SeriesResult::Removed => (ResultCategory::Load, "are removed"),
            SeriesResult::Opened => (ResultCategory::Load, "are opened"),
            SeriesResult::Open => (ResultCategory::Load, "are open"),
            SeriesResult::NothingNew => (ResultCategory::Load, "find nothing new"),
            SeriesResult::Uncounted => (ResultCategory::Ignored, "find no room in the table"),
            SeriesResult::NoToken => (ResultCategory::Ignored, "have no token of this cluster"),
            SeriesResult::VisitorRefused => (
                ResultCategory::Ignored,
                "are refused for a visitor's input or limits",
            ),
            SeriesResult::FirstAttempt => (ResultCategory::Ignored, "are first tries"),
            SeriesResult::Free => (ResultCategory::Load, "were free"),
            SeriesResult::Unchanged => (ResultCategory::Ignored, "are unchanged"),
            SeriesResult::NoSuchKey => (ResultCategory::NotFound, "find no such key"),
            SeriesResult::Empty => (ResultCategory::NotFound, "come back empty"),
            SeriesResult::CacheMiss => (ResultCategory::NotFound, "find no cached result"),
            SeriesResult::NoVersion => (ResultCategory::NotFound, "find no version in force"),
            SeriesResult::NotPresent
            | SeriesResult::NoState
            | SeriesResult::Held
            | SeriesResult::StillComputing => {
                return (ResultCategory::NotFound, None);
            }
            SeriesResult::ConditionFailed => (ResultCategory::Failed, "fail their condition (412)"),
            SeriesResult::Siblings => (ResultCategory::Failed, "find conflicting values (300)"),
            SeriesResult::ClientDisconnected => (
                ResultCategory::Failed,
                "get broken off by the client or a proxy",
            ),
            SeriesResult::Evicted => (ResultCategory::Failed, "get closed for lack of room"),
            SeriesResult::Failed => (ResultCategory::Failed, "fail"),
            SeriesResult::Status if self.detail == "404" => {
                (ResultCategory::NotFound, "get the status")
            }
            SeriesResult::Status => (ResultCategory::Failed, "get the status"),
            SeriesResult::Unfinished => (ResultCategory::Failed, "end before their last byte"),
            SeriesResult::Rejected => (ResultCategory::Failed, "get rejected"),
            SeriesResult::Retry => (ResultCategory::Failed, "are retries"),
            SeriesResult::Duplicate => (
                ResultCategory::NotFound,
                "are dropped as duplicates of an idempotency key",
            ),
            SeriesResult::TakenOver => (ResultCategory::Failed, "are taken from a silent holder"),
            _ => return (ResultCategory::Failed, None),
        };
        (category, Some(phrase))
    }

    /// The resources that the series concerns, in this order: the app, the component and the
    /// caller. Each may be absent.
    pub fn resources(&self) -> Vec<Resource> {
        let app_resource =
            (self.activity == APP_CALLS || self.kind.belongs_to_app()).then_some(Resource::APP);
        let object = self
            .kind
            .resource_kind()
            .map(|kind| kind.named(&self.object))
            .filter(|object| !object.name.is_empty() || *object == Resource::SITE);
        let caller = (!self.token.is_empty()).then(|| CallerLabel(&self.token).resource());
        [app_resource, object, caller]
            .into_iter()
            .flatten()
            .collect()
    }

    /// The component that the series measures, such as a bucket or the app. The component's name is
    /// empty if the request named a nonexistent component.
    pub fn component(&self) -> Option<Resource> {
        match self.activity.as_str() {
            APP_CALLS => Some(Resource::APP),
            OBJECT_CALLS => Some(Resource::ALL_OBJECTS),
            _ => Some(self.kind.resource_kind()?.named(&self.object)),
        }
    }

    /// Whether the series counts requests that the app's code has sent to Ringfort.
    pub fn is_sent_by_app(&self) -> bool {
        self.token.starts_with("app:")
    }

    /// Whether the series counts requests from devices or external programs. Successful batches are
    /// excluded, because their operations are counted separately.
    pub fn is_client_request(&self) -> bool {
        let is_successful_batch = self.activity == "batches" && self.result == SeriesResult::Ok;
        !self.token.is_empty() && !self.is_sent_by_app() && !is_successful_batch
    }

    /// Returns how far downstream of a client request the counted work is: 0 for client requests
    /// and gauges, 1 for app functions, 2 for enqueuing jobs, 3 for running jobs and delivering to
    /// sinks, and 4 for anything else. When several rates fall together, the series with the lowest
    /// stage is taken as the cause.
    fn processing_stage(&self) -> u8 {
        match self.activity.as_str() {
            JOB_TAKES | JOB_REPORTS | JOB_ATTEMPTS | "starts of jobs" | "job runs" => 3,
            "pulls" | "deliveries" | "sink deliveries" => 3,
            _ if self.is_client_request() || self.measure != Measure::Count => 0,
            _ if self.kind == SeriesKind::Export || self.activity == OBJECT_CALLS => 1,
            NEW_JOBS => 2,
            _ => 4,
        }
    }

    /// Whether the result is abnormal for a healthy cluster. Returns false for results that can be
    /// routine, such as a failed precondition, a missing key, or a 4xx response from the app. A
    /// change in the rate of such a result can still be reported as a trend.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the category decides for all other results"
    )]
    pub fn is_failure(&self) -> bool {
        match self.result {
            // A visitor (a caller who is not signed in) can be anybody, so a visitor's bad requests
            // do not indicate a fault.
            _ if self.token == VISITORS_LABEL
                && (self.is_client_error() || self.result == SeriesResult::ClientDisconnected) =>
            {
                false
            }
            SeriesResult::Failed => true,
            // A source (a data import) may routinely reject some rows of each file. Only rejections
            // by a sink (a receiver of changes) count as failures.
            SeriesResult::Rejected => self.kind == SeriesKind::Sink,
            SeriesResult::Status if self.detail.starts_with('5') => true,
            SeriesResult::Status => {
                self.kind == SeriesKind::Server
                    && ["401", "403", "407", "408", "429"].contains(&self.detail.as_str())
            }
            SeriesResult::ClientDisconnected => {
                [APP_CALLS, OBJECT_CALLS, READS, WRITES].contains(&self.activity.as_str())
            }
            SeriesResult::TooLow
            | SeriesResult::TooHigh
            | SeriesResult::SourcesChanged
            | SeriesResult::DeviceBlocked => false,
            _ => self.is_error_code() && self.result_category() == ResultCategory::Failed,
        }
    }

    /// Whether the series counts client requests that are invalid, or that exceed the client's
    /// permissions or limits.
    pub fn is_client_error(&self) -> bool {
        self.result.is_client_error() && self.is_client_request()
    }

    /// Whether the series counts invalid requests from operators, such as mistyped commands. A
    /// series of operator requests has an empty `token`.
    pub fn is_operator_error(&self) -> bool {
        self.result.is_client_error() && self.is_error_code() && self.token.is_empty()
    }

    /// Whether the result is an error code of the API, such as `no_quorum`.
    pub fn is_error_code(&self) -> bool {
        self.category_and_phrase().1.is_none()
    }

    /// Whether the requested item does not exist.
    pub fn is_miss(&self) -> bool {
        self.result_category() == ResultCategory::NotFound
    }

    fn result_category(&self) -> ResultCategory {
        self.category_and_phrase().0
    }

    /// The activity with its object and caller, such as "Reads of bucket `a` by token `b`".
    pub fn subject(&self) -> String {
        let subject = self.lowercase_subject();
        let (first_letter, rest) = subject.split_at_checked(1).unwrap_or_default();
        first_letter.to_uppercase() + rest
    }

    pub fn lowercase_subject(&self) -> String {
        let object = match (self.kind, self.object.as_str()) {
            (SeriesKind::None, _) => String::new(),
            (kind, "") => format!(" of a {kind} that does not exist"),
            (kind @ (SeriesKind::Bucket | SeriesKind::Queue | SeriesKind::Register), name) => {
                format!(" in {kind} `{name}`")
            }
            (SeriesKind::Server, name) => format!(" to server `{name}`"),
            (kind, name) => format!(" of {kind} `{name}`"),
        };
        let caller = if self.token.is_empty() {
            String::new()
        } else {
            format!(" by {}", CallerLabel(&self.token))
        };
        format!("{}{object}{caller}", self.activity)
    }

    /// Describes the series: its [`Self::subject`], followed by the result.
    pub fn describe(&self) -> String {
        if self.result == SeriesResult::Ok {
            return format!("Successful {} {}", self.lowercase_subject(), self.detail)
                .trim_end()
                .to_owned();
        }
        format!("{} that {}", self.subject(), self.result_phrase())
    }

    /// The result as a verb phrase, such as "find no such key".
    fn result_phrase(&self) -> String {
        let result = self.category_and_phrase().1.map_or_else(
            || format!("get the answer `{}`", self.result),
            str::to_owned,
        );
        format!("{result} {}", self.detail).trim_end().to_owned()
    }

    /// Whether both series count the same requests, and differ at most in their results.
    fn counts_same_calls_as(&self, other: &Self) -> bool {
        self.has_same_activity_and_object(other) && self.token == other.token
    }

    fn has_same_activity_and_object(&self, other: &Self) -> bool {
        (&self.activity, &self.object, self.measure)
            == (&other.activity, &other.object, other.measure)
    }
}
