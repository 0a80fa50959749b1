//! Renders errors as RFC 9457 problem documents. Each has a stable error code, a human-readable
//! explanation and a request id.

use std::borrow::Cow;

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::turn;
use ringfort_proto::kv::map::patch::Fault;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use ringfort_admin::access::session::SignInError;
use ringfort_base::{codec, rng, schema};
use ringfort_proto::kv::key::KeyError;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::refusal::Reason;
use ringfort_proto::refusal::Refused;
use ringfort_proto::tasks::TaskError;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share_owner::ShareOwner;

/// The error code for a device request that is refused in rescue mode. In that mode, the node has
/// failed to start and serves only diagnostics.
pub(crate) const RESCUE_MODE_CODE: &str = "rescue";
const SITE_CLOSED_CODE: &str = "standby";
/// The error code for an exception thrown by a method of a persistent object in the deployed
/// JavaScript app.
pub const METHOD_FAILED_CODE: &str = "method_failed";

/// The error code for [`NodeError::Busy`], and for an exhausted quota that applies per node.
pub const BUSY_CODE: &str = "busy";

/// An error response, before it is rendered as a problem document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub status: StatusCode,
    /// A stable error code that programs can match on.
    pub code: &'static str,
    /// A human-readable explanation.
    pub detail: String,
    /// An explanation that quotes nothing from the request. It is safe to include in support
    /// bundles, the diagnostics archives that are sent to the vendor.
    pub support_detail: Option<Cow<'static, str>>,
    /// The outcome of a write: `failed` if nothing was changed, or `unknown` if the write may have
    /// taken effect.
    pub outcome: Option<&'static str>,
    /// Seconds after which a retry makes sense.
    pub retry_after_s: Option<u32>,
    /// Additional JSON fields of the document, called extension members in RFC 9457 §3.2. Boxed to
    /// keep `Problem` small, because most handlers return it.
    pub extension_members: Option<Box<Map<String, Value>>>,
    /// The request parameter or field that caused the error. The console shows `detail` beside that
    /// form field.
    pub field: Option<Box<str>>,
}

/// The body of every error response (RFC 9457).
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub struct ProblemDocument {
    pub r#type: String,
    pub title: String,
    pub status: u16,
    /// A stable error code that programs can match on.
    pub code: String,
    /// A human-readable explanation.
    pub detail: String,
    pub request_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::one_of(&["failed", "unknown"]))]
    pub outcome: Option<String>,
    #[serde(flatten)]
    pub members: Map<String, Value>,
}

/// Removes the middle of a long `detail`, which may quote megabytes of the request. The end is
/// retained, because it states what happened and what to do.
fn shorten_detail(detail: String) -> String {
    const RETAINED_BYTES_PER_END: usize = 4096;
    if detail.len() <= 2 * RETAINED_BYTES_PER_END {
        return detail;
    }

    let (start, _) = detail.split_at(detail.floor_char_boundary(RETAINED_BYTES_PER_END));
    let (_, end) =
        detail.split_at(detail.floor_char_boundary(detail.len() - RETAINED_BYTES_PER_END));
    format!("{start}…{end}")
}

impl Problem {
    pub fn new(
        status: StatusCode,
        code: &'static str,
        detail: impl Into<Cow<'static, str>>,
    ) -> Self {
        let detail = detail.into();
        // A string constant cannot quote the request, so it is safe for support bundles.
        let support_detail = matches!(detail, Cow::Borrowed(_)).then(|| detail.clone());
        Self {
            status,
            code,
            detail: shorten_detail(detail.into_owned()),
            support_detail,
            outcome: None,
            retry_after_s: None,
            extension_members: None,
            field: None,
        }
    }

    /// Marks `detail` as safe for support bundles. It must contain only numbers, constants and
    /// names that the cluster defines.
    #[must_use]
    pub fn safe_for_support(self) -> Self {
        Self {
            support_detail: Some(self.detail.clone().into()),
            ..self
        }
    }

    pub fn bad_request(code: &'static str, detail: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, detail)
    }

    /// Builds a 400 for an invalid parameter, without setting `field`. See also
    /// [`crate::query::bad_parameter`].
    pub fn bad_parameter(detail: impl Into<Cow<'static, str>>) -> Self {
        Self::bad_request("bad_parameter", detail)
    }

    pub fn unprocessable(code: &'static str, detail: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, code, detail)
    }

    pub(crate) fn with_outcome(self, outcome: &'static str) -> Self {
        Self {
            outcome: Some(outcome),
            ..self
        }
    }

    pub(crate) fn with_retry_after(self, seconds: u32) -> Self {
        Self {
            retry_after_s: Some(seconds),
            ..self
        }
    }

    /// Sets the document's extension members to the fields of the JSON object `members`.
    #[must_use]
    pub fn with_members(self, members: Value) -> Self {
        let Value::Object(members) = members else {
            return self;
        };
        Self {
            extension_members: Some(Box::new(members)),
            ..self
        }
    }

    #[must_use]
    pub fn with_field(self, field: &str) -> Self {
        Self {
            field: Some(field.into()),
            ..self
        }
    }

    pub fn to_json(&self, request_id: &str) -> Value {
        json!(ProblemDocument {
            r#type: format!("urn:ringfort:problem:{}", self.code),
            title: title(self.status).to_owned(),
            status: self.status.as_u16(),
            code: self.code.to_owned(),
            detail: self.detail.clone(),
            request_id: request_id.to_owned(),
            outcome: self.outcome.map(str::to_owned),
            members: self
                .extension_members
                .as_deref()
                .cloned()
                .unwrap_or_default(),
        })
    }
}

/// A problem's code and text. It is attached to the response as an extension, so that the metrics
/// need not parse the body.
#[derive(Debug, Clone)]
pub(super) struct ProblemSummary {
    pub code: &'static str,
    pub detail: String,
    pub support_detail: Option<Cow<'static, str>>,
}

fn title(status: StatusCode) -> &'static str {
    status.canonical_reason().unwrap_or("Refused")
}

/// Returns a random id that links a problem document to its log line.
pub(super) fn new_request_id() -> String {
    rng::array::<8>().map_or_else(|_no_entropy| "0".repeat(16), |id| codec::hex(&id))
}

impl IntoResponse for Problem {
    fn into_response(mut self) -> Response {
        let request_id = new_request_id();
        let body = Body::from(self.to_json(&request_id).to_string());

        // Redact the app's error message before logging, because it may contain a device's data.
        // The response body already has the full message.
        if self.code == METHOD_FAILED_CODE {
            "a method of the app failed".clone_into(&mut self.detail);
        }
        // A standby and a node in rescue mode refuse every device request. Do not log those
        // refusals, because they would push everything else out of the log.
        if self.status.is_server_error()
            && ![RESCUE_MODE_CODE, SITE_CLOSED_CODE].contains(&self.code)
        {
            tracing::warn!(
                request_id,
                problem = self.code,
                detail = self.detail,
                "a request was not served"
            );
        }

        let mut response = (self.status, body).into_response();
        response.extensions_mut().insert(ProblemSummary {
            code: self.code,
            detail: self.detail,
            support_detail: self.support_detail,
        });

        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(
                header::WWW_AUTHENTICATE,
                HeaderValue::from_static("Bearer realm=\"ringfort\""),
            );
        }
        if let Some(seconds) = self.retry_after_s {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

fn from_object_error(error: &ObjectError, detail: String) -> Problem {
    use turn::Refusal::{
        MethodThrew, NewerFormat, NoSuchObject, OnceKeyReused, PutsUndelivered, Unreadable,
    };
    let new_problem =
        |status, code| Problem::new(status, code, detail.clone()).with_outcome("failed");

    match error {
        ObjectError::Refused(MethodThrew(_)) => {
            new_problem(StatusCode::INTERNAL_SERVER_ERROR, METHOD_FAILED_CODE)
        }
        ObjectError::Refused(NewerFormat(_) | Unreadable) => {
            new_problem(StatusCode::CONFLICT, "object_unreadable")
        }
        ObjectError::Refused(OnceKeyReused) => {
            new_problem(StatusCode::CONFLICT, "idempotency_key_reused")
        }
        ObjectError::Refused(NoSuchObject) | ObjectError::NotFound(_) => {
            new_problem(StatusCode::NOT_FOUND, "not_found")
        }
        ObjectError::Refused(PutsUndelivered(_))
        | ObjectError::NotRunning
        | ObjectError::Unavailable(_) => {
            new_problem(StatusCode::SERVICE_UNAVAILABLE, "object_unavailable").with_retry_after(1)
        }
        ObjectError::DeviceBanned => quota_exceeded(
            "share_used_up",
            detail,
            ringfort_apps::call::DEVICE_BAN_DURATION.as_secs(),
        ),
        ObjectError::LogFull => {
            new_problem(StatusCode::INSUFFICIENT_STORAGE, "log_full").with_retry_after(10)
        }
        ObjectError::DiskFull => {
            new_problem(StatusCode::INSUFFICIENT_STORAGE, "disk_full").with_retry_after(10)
        }
        ObjectError::OutcomeUnknown => {
            new_problem(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown").with_outcome("unknown")
        }
    }
}

impl From<NodeError> for Problem {
    fn from(error: NodeError) -> Self {
        let support_detail = error.text_for_support_bundle().map(Cow::Owned);
        Self {
            support_detail,
            field: invalid_field(&error).map(Box::from),
            ..Self::from_node_error(error)
        }
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "few errors are about one field"
)]
fn invalid_field(error: &NodeError) -> Option<&str> {
    let refusal = match error {
        NodeError::OutOfRange { field, .. } => return Some(field),
        NodeError::BadKey(KeyError::TooLong { .. } | KeyError::Empty) => return Some("key"),
        NodeError::NoSuchBucket { .. } => return Some("bucket"),
        NodeError::Control(refusal) => refusal,
        _ => return None,
    };

    match refusal {
        Refused::OutOfRange(range) => Some(&range.field),
        Refused::BadName(_)
        | Refused::NameTaken { .. }
        | Refused::Task(TaskError::ProgramNameTaken(_)) => Some("name"),
        Refused::Task(TaskError::Invalid { field, .. }) => Some(field),
        Refused::LastAdmin(_) => Some("scopes"),
        Refused::Rejected { field, .. } => field.as_deref(),
        _ => None,
    }
}

impl Problem {
    #[expect(clippy::too_many_lines, reason = "a table")]
    fn from_node_error(error: NodeError) -> Self {
        let detail = error.to_string();
        let new_problem = |status, code| Self::new(status, code, detail.clone());
        let unavailable =
            |code| new_problem(StatusCode::SERVICE_UNAVAILABLE, code).with_outcome("failed");

        match error {
            // These quotas (one per token, and one shared by all anonymous visitors) apply per
            // node. Another node may still serve the client, so respond as a busy node does.
            NodeError::Busy
            | NodeError::ShareUsedUp {
                owner: ShareOwner::Token(_) | ShareOwner::AllVisitors,
                ..
            } => unavailable(BUSY_CODE).with_retry_after(1),
            NodeError::ShareUsedUp { .. } => quota_exceeded("share_used_up", detail, 1),
            NodeError::WriteQuotaUsedUp { wait_s, .. } => {
                quota_exceeded("volume_used_up", detail, wait_s)
            }
            NodeError::Forbidden(_) => new_problem(StatusCode::FORBIDDEN, "forbidden"),
            NodeError::NoSuchBucket { .. } | NodeError::NoSuchQueue { .. } => {
                new_problem(StatusCode::NOT_FOUND, "no_such_bucket")
            }
            NodeError::Restoring { .. } => unavailable("restoring").with_retry_after(5),
            NodeError::SiteClosed(_) => unavailable(SITE_CLOSED_CODE).with_retry_after(1),
            // Use 503 instead of 404, because a retry may succeed. A restore from a backup can
            // replace the bucket with a new bucket of the same name.
            NodeError::BucketGone => unavailable("bucket_changed").with_retry_after(1),
            NodeError::NotFound { .. } => new_problem(StatusCode::NOT_FOUND, "not_found"),
            NodeError::BadKey(KeyError::TooLong { .. }) => {
                new_problem(StatusCode::URI_TOO_LONG, "key_too_long")
            }
            NodeError::BadKey(KeyError::Empty | KeyError::InvalidBucketName) => {
                new_problem(StatusCode::BAD_REQUEST, "bad_key")
            }
            NodeError::BadContentType(_) => {
                new_problem(StatusCode::BAD_REQUEST, "bad_content_type")
            }
            NodeError::BadContext(_) => new_problem(StatusCode::BAD_REQUEST, "bad_context"),
            NodeError::OutOfRange { .. } => {
                new_problem(StatusCode::UNPROCESSABLE_ENTITY, "out_of_range")
            }
            NodeError::Refused(refusal) => from_write_refusal(refusal, detail),
            NodeError::BadPatch(_) => new_problem(StatusCode::UNPROCESSABLE_ENTITY, "bad_patch"),
            NodeError::BadPatchField { fault, .. } => from_write_refusal(
                Refusal::InvalidMapWrite {
                    edit_index: None,
                    fault,
                },
                detail,
            ),
            NodeError::IndexBuilding(_) => {
                new_problem(StatusCode::SERVICE_UNAVAILABLE, "index_building").with_retry_after(1)
            }
            NodeError::Corrupt { .. } => {
                new_problem(StatusCode::INTERNAL_SERVER_ERROR, "corrupt").with_outcome("failed")
            }
            NodeError::WrongDigest { .. } => {
                new_problem(StatusCode::UNPROCESSABLE_ENTITY, "wrong_digest").with_outcome("failed")
            }
            NodeError::UploadIncomplete(_) => {
                new_problem(StatusCode::BAD_REQUEST, "body_broken").with_outcome("failed")
            }
            NodeError::FileChanged => {
                new_problem(StatusCode::SERVICE_UNAVAILABLE, "file_changed").with_retry_after(1)
            }
            NodeError::TooLarge { .. } | NodeError::FileTooLarge => {
                new_problem(StatusCode::PAYLOAD_TOO_LARGE, "too_large").with_outcome("failed")
            }
            NodeError::Stopping => unavailable("stopping").with_retry_after(1),
            // Use 503 instead of 401: the device must try another node, and must not discard its
            // token.
            NodeError::NotAMember => unavailable("not_a_member"),
            NodeError::IndexFailed { .. } => unavailable("index_failed").with_retry_after(10),
            NodeError::Control(refusal) => from_control_refusal(&refusal, detail),
            NodeError::Unconfirmed | NodeError::OutcomeUnknown { .. } => {
                new_problem(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown").with_outcome("unknown")
            }
            NodeError::TooFewOwners { .. } => unavailable("no_quorum").with_retry_after(1),
            NodeError::ReadRepairFailed => {
                new_problem(StatusCode::SERVICE_UNAVAILABLE, "no_quorum").with_retry_after(1)
            }
            NodeError::RaftUnavailable { .. } => unavailable("no_control").with_retry_after(1),
            NodeError::PeerUnavailable { .. } => {
                new_problem(StatusCode::SERVICE_UNAVAILABLE, "not_told").with_retry_after(1)
            }
            NodeError::StillUp(_) => new_problem(StatusCode::CONFLICT, "still_up"),
            NodeError::MayReturn { .. } => new_problem(StatusCode::CONFLICT, "may_return"),
            NodeError::NoContact { .. } => unavailable("no_contact").with_retry_after(1),
            NodeError::TooFewVoters(_) => new_problem(StatusCode::CONFLICT, "too_few_voters"),
            NodeError::QuorumTooLarge { .. } => unavailable("no_quorum"),
            NodeError::FilesGone => unavailable("files_gone"),
            NodeError::NoSpace | NodeError::DiskFull { .. } | NodeError::OutOfInodes { .. } => {
                new_problem(StatusCode::INSUFFICIENT_STORAGE, "disk_full")
                    .with_outcome("failed")
                    .with_retry_after(10)
            }
            NodeError::ChangeLogFull => new_problem(StatusCode::INSUFFICIENT_STORAGE, "log_full")
                .with_outcome("failed")
                .with_retry_after(10),
            NodeError::OutboxFull => unavailable("outbox_full").with_retry_after(1),
            NodeError::ClockDisputed => unavailable("clock_disputed").with_retry_after(5),
            NodeError::JobGroupFull => new_problem(StatusCode::TOO_MANY_REQUESTS, "group_full")
                .with_outcome("failed")
                .with_retry_after(1),
            NodeError::StaleReceipt => new_problem(StatusCode::CONFLICT, "stale_receipt"),
            NodeError::TooSlow { .. } => {
                new_problem(StatusCode::SERVICE_UNAVAILABLE, "too_slow").with_retry_after(1)
            }
            // Omit `outcome`: the operation stopped partway, so its earlier writes may have been
            // stored.
            NodeError::ImportInterrupted { source, .. }
            | NodeError::RestoreStopped(source)
            | NodeError::RestoreStoppedAfter { source, .. }
            | NodeError::ImportUnfinished(source)
            | NodeError::ReplaceStopped(source)
            | NodeError::DeploymentStopped(source) => Self {
                detail,
                outcome: None,
                ..Self::from(*source)
            },
            NodeError::RestoreIncomplete { .. } => {
                new_problem(StatusCode::UNPROCESSABLE_ENTITY, "restore_incomplete")
            }
            NodeError::AppObject(error) => from_object_error(&error, detail),
            NodeError::SecondSiteFailed(_) => new_problem(StatusCode::BAD_GATEWAY, "other_site"),
            NodeError::S3(_) => new_problem(StatusCode::BAD_GATEWAY, "s3_failed"),
            NodeError::Unprocessable(_) => {
                new_problem(StatusCode::UNPROCESSABLE_ENTITY, "unsuitable")
            }
            NodeError::BadConfig(_) => new_problem(StatusCode::UNPROCESSABLE_ENTITY, "bad_config"),
            NodeError::Io { .. } => new_problem(StatusCode::INTERNAL_SERVER_ERROR, "internal"),
        }
    }
}

impl From<SignInError> for Problem {
    fn from(error: SignInError) -> Self {
        let detail = error.to_string();

        match error {
            // Use 403 instead of 401. A 401 refers to the `Authorization` header, and the password
            // is not sent there.
            SignInError::WrongNameOrPassword => {
                Self::new(StatusCode::FORBIDDEN, "wrong_password", detail).with_field("password")
            }
            SignInError::WrongCurrentPassword => {
                Self::new(StatusCode::FORBIDDEN, "wrong_password", detail).with_field("current")
            }
            SignInError::WrongCode => {
                Self::new(StatusCode::FORBIDDEN, "wrong_code", detail).with_field("code")
            }
            SignInError::Refused(_) => Self::new(StatusCode::FORBIDDEN, "sign_on_refused", detail),
            SignInError::SignOnProviderFailed => {
                Self::new(StatusCode::BAD_GATEWAY, "provider_fails", detail)
            }
            SignInError::TooManyAttempts { retry_after_s } => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, "too_many_attempts", detail)
                    .with_retry_after(retry_after_s)
            }
            SignInError::Node(error) => Self::from(error),
        }
    }
}

fn quota_exceeded(code: &'static str, detail: String, wait_s: u64) -> Problem {
    let wait_s = wait_s.try_into().unwrap_or(u32::MAX);
    Problem::new(StatusCode::TOO_MANY_REQUESTS, code, detail)
        .with_outcome("failed")
        .with_retry_after(wait_s)
}

fn from_write_refusal(refusal: Refusal, detail: String) -> Problem {
    let (status, code) = match refusal {
        Refusal::ConditionFailed => (StatusCode::PRECONDITION_FAILED, "condition_failed"),
        Refusal::ConditionOnLww => (StatusCode::UNPROCESSABLE_ENTITY, "condition_on_lww"),
        Refusal::ContextNeeded => (StatusCode::PRECONDITION_REQUIRED, "context_needed"),
        Refusal::OpIdReused => (StatusCode::CONFLICT, "idempotency_key_reused"),
        Refusal::TooManyIdempotencyKeys => {
            return Problem::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too_many_idempotency_keys",
                detail,
            )
            .with_retry_after(5);
        }
        Refusal::TooManySiblings => (StatusCode::CONFLICT, "too_many_siblings"),
        Refusal::ConditionOnMap => (StatusCode::UNPROCESSABLE_ENTITY, "condition_on_map"),
        Refusal::InvalidMapWrite { fault, .. } => match fault {
            Fault::TooLow => (StatusCode::CONFLICT, "too_low"),
            Fault::TooHigh => (StatusCode::CONFLICT, "too_high"),
            Fault::NoObject | Fault::NotACounter | Fault::NotASet | Fault::ParentNotAMap => {
                (StatusCode::UNPROCESSABLE_ENTITY, "wrong_type")
            }
            Fault::Overflow => (StatusCode::UNPROCESSABLE_ENTITY, "overflow"),
            Fault::TooManyItems => (StatusCode::UNPROCESSABLE_ENTITY, "too_many_items"),
            Fault::TooLarge | Fault::TooDeep => {
                (StatusCode::UNPROCESSABLE_ENTITY, "record_too_large")
            }
        },
    };
    Problem::new(status, code, detail)
}

fn from_control_refusal(refusal: &Refused, detail: String) -> Problem {
    let (status, code) = match refusal {
        Refused::NotFound { .. } => (StatusCode::NOT_FOUND, "not_found"),
        Refused::NameTaken { .. } => (StatusCode::CONFLICT, "taken"),
        Refused::OutOfRange(_) => (StatusCode::UNPROCESSABLE_ENTITY, "out_of_range"),
        Refused::BadName(_) => (StatusCode::UNPROCESSABLE_ENTITY, "bad_name"),
        Refused::BucketKindImmutable(_) => (StatusCode::CONFLICT, "kind_fixed"),
        Refused::LimitReached { .. } => (StatusCode::CONFLICT, "limit_reached"),
        Refused::AlreadyBootstrapped => (StatusCode::CONFLICT, "begun"),
        Refused::FirstUserExists => (StatusCode::CONFLICT, "claimed"),
        Refused::LastAdmin(_) => (StatusCode::CONFLICT, "last_admin"),
        Refused::NotBootstrapped => (StatusCode::CONFLICT, "not_begun"),
        Refused::InvalidInvite => (StatusCode::FORBIDDEN, "not_invited"),
        Refused::Layout(_) => (StatusCode::CONFLICT, "layout_busy"),
        Refused::LastDataNode(_) => (StatusCode::CONFLICT, "last_node"),
        Refused::WouldLoseData { .. } => (StatusCode::CONFLICT, "would_lose_data"),
        Refused::InvalidReplacement { .. } => (StatusCode::CONFLICT, "unfit_replacement"),
        Refused::PlanNotStaged { .. } => (StatusCode::CONFLICT, "no_such_plan"),
        Refused::ConcurrentLeave => (StatusCode::CONFLICT, "outrun"),
        Refused::StillMember(_) => (StatusCode::CONFLICT, "still_member"),
        Refused::StaleGeneration { .. } => (StatusCode::CONFLICT, "old_generation"),
        Refused::UpgradeConflict(_) => (StatusCode::CONFLICT, "no_update"),
        Refused::FormatLevel(_) => (StatusCode::CONFLICT, "update_not_finished"),
        Refused::Task(error) => return from_task_error(error, detail),
        Refused::Rejected { reason, .. } => match reason {
            Reason::Invalid => (StatusCode::UNPROCESSABLE_ENTITY, "out_of_range"),
            Reason::NotFound => (StatusCode::NOT_FOUND, "not_found"),
            Reason::Conflict => (StatusCode::CONFLICT, "conflict"),
            Reason::Full => (StatusCode::CONFLICT, "limit_reached"),
            Reason::VersionChanged => (StatusCode::PRECONDITION_FAILED, "condition_failed"),
            Reason::VersionRequired => (StatusCode::PRECONDITION_REQUIRED, "version_needed"),
        },
    };
    Problem::new(status, code, detail)
}

fn from_task_error(error: &TaskError, detail: String) -> Problem {
    let (status, code) = match error {
        TaskError::NotFound(_) => (StatusCode::NOT_FOUND, "no_such_task"),
        TaskError::Invalid { .. } => (StatusCode::UNPROCESSABLE_ENTITY, "out_of_range"),
        TaskError::LimitReached { .. } => (StatusCode::UNPROCESSABLE_ENTITY, "limit_reached"),
        TaskError::Conflict { .. } | TaskError::StaleDecision | TaskError::OldRelease(_) => {
            (StatusCode::CONFLICT, "task_conflict")
        }
        TaskError::ProgramNameTaken(_) => (StatusCode::CONFLICT, "name_taken"),
        TaskError::SessionEnded(_) => (StatusCode::CONFLICT, "life_over"),
        TaskError::Fenced {
            latest: latest_fence,
            ..
        } => {
            return Problem::new(StatusCode::CONFLICT, "fenced", detail)
                .with_members(json!({ "fence": latest_fence }));
        }
    };
    Problem::new(status, code, detail)
}

impl From<TaskError> for Problem {
    fn from(error: TaskError) -> Self {
        NodeError::from(error).into()
    }
}
