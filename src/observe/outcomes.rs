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
mod shift;
#[cfg(test)]
mod tests;
pub mod traffic;
pub mod trends;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use kind::SeriesKind;
use ringfort_proto::resource::{CallerLabel, Resource, VISITORS_LABEL};

// The values of `Series::activity` that the analysis treats specially. They are stored in histories
// and matched by external programs, so they must not change.
pub const APP_CALLS: &str = "calls of the app";
pub const DELETES: &str = "deletes";
pub const OTHER_REQUESTS: &str = "other requests for data";
/// Requests in which a device deletes its presence entry, to announce that it is going offline.
pub const PRESENCE_DELETES: &str = "sign-offs";
pub const OBJECT_CALLS: &str = "calls of objects";
pub const READS: &str = "reads";
pub const WRITES: &str = "writes";
pub const JOB_PUTS: &str = "puts of jobs";
pub const JOB_TAKES: &str = "takes of jobs";
/// Requests in which queue workers report on their jobs.
pub const JOB_REPORTS: &str = "reports of workers";
pub const JOB_ATTEMPTS: &str = "tries of jobs";
pub const NEW_JOBS: &str = "new jobs";
pub const METHOD_CALLS: &str = "method calls";
/// Requests in which external programs poll for the next run of a scheduled task.
pub const TASK_POLLS: &str = "requests for a run";

/// The name of the HTTP request handler that the deployed JavaScript app exports.
pub const HTTP_HANDLER_EXPORT: &str = "fetch";

pub const OK: &str = "ok";
/// The `result` of a list or a query that returned no rows.
pub const EMPTY: &str = "empty";
/// The `result` if a client polled for work or waited for a change, and received nothing.
pub const NOTHING_NEW: &str = "nothing_new";
/// The `result` if the client closed its connection before the end of the response.
pub const CLIENT_DISCONNECTED: &str = "broke_off";
/// The `result` if the app refused a visitor (a caller who is not signed in) for bad input or an
/// exceeded limit. Anybody can cause this result, so it is never reported as a trend or fault.
pub const VISITOR_REFUSED: &str = "visitor_refused";
/// The `detail` of a call to an external server if the server has no allowed address. Either no
/// address is configured, or the setting `may_call` forbids the configured address.
pub const NO_ADDRESS: &str = "no_address";
/// The `result` of a gauge for which a fall is a problem, such as the number of online devices.
pub const PRESENT: &str = "present";
/// The `result` of a gauge for which a rise is a problem, such as the number of waiting jobs.
pub const WAITING: &str = "waiting";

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
    pub result: String,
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
        result: &str,
        measure: Measure,
    ) -> Self {
        let [activity, object, result] = [activity, object, result].map(str::to_owned);
        Self {
            activity,
            kind,
            object,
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
            "uncounted",
            Measure::Count,
        )
    }

    /// Returns the result's category, and a verb phrase that describes the result. The phrase is
    /// `None` for an API error code.
    fn category_and_phrase(&self) -> (ResultCategory, Option<&'static str>) {
        let (category, phrase) = match self.result.as_str() {
            // `OTHER_REQUESTS` includes polling by tools and by standby instances of client
            // programs. Such polling has an arbitrary rate, so a change in the rate is meaningless.
            OK if self.activity == OTHER_REQUESTS => (ResultCategory::Ignored, "succeed"),
            // Ignore the series of the app's HTTP handler, because the `APP_CALLS` series count the
            // same requests and also name the caller.
            OK if self.kind == SeriesKind::Export && self.object == HTTP_HANDLER_EXPORT => {
                (ResultCategory::Ignored, "succeed")
            }
            NOTHING_NEW if self.kind == SeriesKind::Task => {
                (ResultCategory::Ignored, "find nothing new")
            }
            OK if self.activity == PRESENCE_DELETES => (ResultCategory::Load, "succeed"),
            OK => (ResultCategory::Succeeded, "succeed"),
            "not_modified" => (ResultCategory::Succeeded, "send a current ETag (304)"),
            "redirected" => (ResultCategory::Succeeded, "get redirected"),
            "stored" => (ResultCategory::Succeeded, "are new or changed"),
            PRESENT => (ResultCategory::Present, "are present"),
            WAITING => (ResultCategory::Backlog, "wait"),
            "delayed" => (ResultCategory::Load, "are delayed"),
            "removed" => (ResultCategory::Load, "are removed"),
            "opened" => (ResultCategory::Load, "are opened"),
            "open" => (ResultCategory::Load, "are open"),
            NOTHING_NEW => (ResultCategory::Load, "find nothing new"),
            "uncounted" => (ResultCategory::Ignored, "find no room in the table"),
            "no_token" => (ResultCategory::Ignored, "have no token of this cluster"),
            VISITOR_REFUSED => (
                ResultCategory::Ignored,
                "are refused for a visitor's input or limits",
            ),
            "first" => (ResultCategory::Ignored, "are first tries"),
            "free" => (ResultCategory::Load, "were free"),
            "unchanged" => (ResultCategory::Ignored, "are unchanged"),
            "no_such_key" => (ResultCategory::NotFound, "find no such key"),
            EMPTY => (ResultCategory::NotFound, "come back empty"),
            "cache_miss" => (ResultCategory::NotFound, "find no cached result"),
            "no_version" => (ResultCategory::NotFound, "find no version in force"),
            "not_present" | "no_state" | "held" | "still_computing" => {
                return (ResultCategory::NotFound, None);
            }
            "condition_failed" => (ResultCategory::Failed, "fail their condition (412)"),
            "siblings" => (ResultCategory::Failed, "find conflicting values (300)"),
            CLIENT_DISCONNECTED => (
                ResultCategory::Failed,
                "get broken off by the client or a proxy",
            ),
            "no_room" => (ResultCategory::Failed, "get closed for lack of room"),
            "failed" => (ResultCategory::Failed, "fail"),
            "status" if self.detail == "404" => (ResultCategory::NotFound, "get the status"),
            "status" => (ResultCategory::Failed, "get the status"),
            "unfinished" => (ResultCategory::Failed, "end before their last byte"),
            "rejected" => (ResultCategory::Failed, "get rejected"),
            "repeated" => (ResultCategory::Failed, "are retries"),
            "duplicate" => (
                ResultCategory::NotFound,
                "are dropped as duplicates of an idempotency key",
            ),
            "taken_over" => (ResultCategory::Failed, "are taken from a silent holder"),
            _ => return (ResultCategory::Failed, None),
        };
        (category, Some(phrase))
    }

    /// The resources that the series is about. The caller comes last.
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
        let is_successful_batch = self.activity == "batches" && self.result == OK;
        !self.token.is_empty() && !self.is_sent_by_app() && !is_successful_batch
    }

    /// Returns how far downstream of a client request the counted work is. For example, a request
    /// (stage 0) calls an app function (1). The function enqueues a job (2), and a worker runs the
    /// job (3). Gauges are stage 0, and all other work is stage 4. When several rates fall
    /// together, the series with the lowest stage is taken as the cause.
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
    pub fn is_failure(&self) -> bool {
        match self.result.as_str() {
            // A visitor (a caller who is not signed in) can be anybody, so a visitor's bad requests
            // do not indicate a fault.
            _ if self.token == VISITORS_LABEL
                && (self.is_client_error() || self.result == CLIENT_DISCONNECTED) =>
            {
                false
            }
            "failed" => true,
            // A source (a data import) may routinely reject some rows of each file. Only rejections
            // by a sink (a receiver of changes) count as failures.
            "rejected" => self.kind == SeriesKind::Sink,
            "status" if self.detail.starts_with('5') => true,
            "status" => {
                self.kind == SeriesKind::Server
                    && ["401", "403", "407", "408", "429"].contains(&self.detail.as_str())
            }
            CLIENT_DISCONNECTED => {
                [APP_CALLS, OBJECT_CALLS, READS, WRITES].contains(&self.activity.as_str())
            }
            "too_low" | "too_high" | "sources_changed" | "device_blocked" => false,
            _ => self.is_error_code() && self.result_category() == ResultCategory::Failed,
        }
    }

    /// Whether the series counts client requests that are invalid, or that exceed the client's
    /// permissions or limits.
    pub fn is_client_error(&self) -> bool {
        self.has_client_error_code() && self.is_client_request()
    }

    /// Whether the series counts invalid requests from operators, such as mistyped commands. A
    /// series of operator requests has an empty `token`.
    pub fn is_operator_error(&self) -> bool {
        self.has_client_error_code() && self.is_error_code() && self.token.is_empty()
    }

    fn has_client_error_code(&self) -> bool {
        const PREFIXES: [&str; 3] = ["bad_", "no_such_", "too_many_"];
        const CODES: [&str; 5] = [
            "unauthorized",
            "forbidden",
            "not_found",
            "too_large",
            "too_deep",
        ];

        let code = self.result.as_str();
        PREFIXES.iter().any(|prefix| code.starts_with(prefix))
            || code.ends_with("_used_up")
            || CODES.contains(&code)
    }

    /// Whether the result is caused by unavailable machines, rather than by a user's configuration
    /// or data.
    pub fn is_outage(&self) -> bool {
        [
            "no_quorum",
            "no_contact",
            "outcome_unknown",
            "object_unavailable",
        ]
        .contains(&self.result.as_str())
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
        if self.result == OK {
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
        self.has_same_object(other) && self.token == other.token
    }

    fn has_same_object(&self, other: &Self) -> bool {
        (&self.activity, &self.object, self.measure)
            == (&other.activity, &other.object, other.measure)
    }
}
