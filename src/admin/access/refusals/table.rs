//! Counts refused requests by error code, token and bucket. The table stores no arbitrary text from
//! a request: only valid bucket names, and names that the cluster already knows, such as those of
//! tokens and device fleets.
//!
//! Refusals with the same code, token and bucket form a group. A group "keeps failing"
//! (`keeps_failing`) if its refusals have recurred for a long time and have not stopped.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;
use std::sync::Arc;

use ringfort_proto::control::fleets::DeviceRejection;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Refusals;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_base::{checksum, message, schema, sort};
use ringfort_features::fleets::{CALLER_NAME_PREFIX, jwt};
use ringfort_observe::alarm::Moment;
use ringfort_observe::refusals::{GROUPS_MAX, GroupKey, GroupStats, Refusal, TokenState};
use ringfort_proto::access::audit::Via;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::kv::key;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};

/// The credential that a request presented.
#[derive(Debug, Clone)]
pub enum PresentedCredential {
    /// No token: the caller is anonymous, has a session, or uses the node's local Unix socket.
    NoToken { is_authenticated: bool },
    /// The name of a valid token.
    Token(Arc<str>),
    /// The hash of an invalid token, and the device fleet that the token claims as its issuer
    /// (`iss`), if any.
    Invalid([u8; 32], Option<Box<str>>),
}

impl PresentedCredential {
    pub fn from_request(
        caller: Option<&Caller>,
        read_bearer_token: impl FnOnce() -> Option<String>,
    ) -> Self {
        match caller {
            Some(caller) if caller.via == Via::Token => Self::Token(Arc::clone(&caller.name)),
            Some(caller) => Self::NoToken {
                is_authenticated: caller.via != Via::Anonymous,
            },
            None => match read_bearer_token() {
                Some(token) => Self::Invalid(
                    checksum::sha256(&[token.as_bytes()]),
                    jwt::unverified_issuer(&token).map(Box::from),
                ),
                None => Self::NoToken {
                    is_authenticated: false,
                },
            },
        }
    }
}

/// The refused requests that share one error code, token and bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RefusalView {
    pub code: String,
    /// The token's name.
    pub token: Option<String>,
    pub token_state: TokenState,
    pub bucket: Option<String>,
    pub count: u64,
    /// When the first of these requests was refused.
    #[schemars(transform = schema::time)]
    pub first: String,
    /// When the last of these requests was refused.
    #[schemars(transform = schema::time)]
    pub last: String,
    /// The client address of the last request.
    pub from: Option<IpAddr>,
    /// The route of the last request.
    #[serde(default)]
    pub route: Option<String>,
    /// Why the last request was refused. The text never quotes the request.
    #[serde(default)]
    pub reason: Option<String>,
    /// Whether these requests are part of a long, ongoing streak of refusals.
    pub keeps_failing: bool,
    /// The machines that refused these requests.
    pub machines: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RefusedRequests")]
pub struct RefusalsView {
    /// Entries with `keeps_failing` come first. After that, the order is by the last refusal,
    /// newest first.
    pub refused: Vec<RefusalView>,
    /// The machines that did not respond. Their refusals are missing from the list.
    pub unanswered: Vec<Unanswered>,
}

impl RefusalView {
    /// The token's name for display, followed by its state in parentheses unless it is valid.
    pub fn token_label(&self) -> String {
        match (&self.token, self.token_state) {
            (Some(name), TokenState::Valid) => name.clone(),
            (Some(name), state) => format!("{name} ({})", state.name()),
            (None, state) => format!("({})", state.name()),
        }
    }

    /// Whether the requests were refused because of their token.
    pub fn is_caused_by_token(&self) -> bool {
        ["unauthorized", "forbidden"].contains(&self.code.as_str())
    }

    fn merge(&mut self, other: Self) {
        if other.last > self.last {
            (self.last, self.from, self.route, self.reason) =
                (other.last, other.from, other.route, other.reason);
        }
        self.first = other.first.min(self.first.clone());
        self.count += other.count;
        self.keeps_failing |= other.keeps_failing;
        self.machines.extend(other.machines);
    }
}

/// Whether an error code means that the cluster itself failed. Such failures have their own alarms.
/// Reaching a limit, as with the code `busy`, is not a cluster failure.
fn is_cluster_failure(code: &str) -> bool {
    const FAILURE_CODES: [&str; 15] = [
        "no_quorum",
        "outcome_unknown",
        "no_control",
        "no_contact",
        "stopping",
        "restoring",
        "standby",
        "bucket_changed",
        "not_a_member",
        "index_failed",
        "index_building",
        "files_gone",
        "disk_full",
        "corrupt",
        "internal",
    ];
    FAILURE_CODES.contains(&code)
}

impl Refusals {
    /// The state of a request's token, and its name if the cluster knows one.
    pub fn identify_token(
        &self,
        credential: &PresentedCredential,
    ) -> (TokenState, Option<Arc<str>>) {
        match credential {
            PresentedCredential::NoToken { .. } => (TokenState::None, None),
            PresentedCredential::Token(name) => (TokenState::Valid, Some(Arc::clone(name))),
            PresentedCredential::Invalid(hash, issuer_fleet) => {
                self.identify_invalid_token(hash, issuer_fleet.as_deref())
            }
        }
    }

    fn identify_invalid_token(
        &self,
        hash: &[u8; 32],
        issuer_fleet: Option<&str>,
    ) -> (TokenState, Option<Arc<str>>) {
        let state = self.control.state();
        match (state.token_with_hash(hash), state.removed_token_name(hash)) {
            (Some((_, token)), _) => (TokenState::Expired, Some(token.name.as_str().into())),
            (None, Some(name)) => (TokenState::Removed, Some(name.into())),
            (None, None) => match self.fleets.identify_cached_token(hash) {
                Some((name, None | Some(DeviceRejection::Blocked))) => {
                    (TokenState::Valid, Some(name))
                }
                Some((name, Some(DeviceRejection::Expired))) => (TokenState::Expired, Some(name)),
                Some((name, Some(DeviceRejection::FleetChanged))) => {
                    (TokenState::Removed, Some(name))
                }
                Some((_, Some(DeviceRejection::NotYetValid | DeviceRejection::OtherSite)))
                | None => {
                    let existing_fleet =
                        issuer_fleet.filter(|name| state.sections.fleets.contains_key(*name));
                    (
                        TokenState::Unknown,
                        existing_fleet.map(|name| format!("{CALLER_NAME_PREFIX}{name}").into()),
                    )
                }
            },
        }
    }

    pub fn record(&self, mut refusal: Refusal<'_>, credential: &PresentedCredential) {
        let state = self.control.state();
        let (token_state, token_name) = self.identify_token(credential);
        // If the token names an unknown fleet, record that as the reason. The reason is stored only
        // in the table. Sending it to the client would reveal which fleets exist.
        if matches!(credential, PresentedCredential::Invalid(_, Some(issuer_fleet)) if !state.sections.fleets.contains_key(&**issuer_fleet))
        {
            refusal.details.reason =
                Some("the token's `iss` names a fleet that this cluster does not have".into());
        }

        // For an unauthenticated caller, record the bucket's name only if the bucket exists.
        // Otherwise anybody could insert arbitrary text into the table.
        let is_authenticated = matches!(
            credential,
            PresentedCredential::Token(_)
                | PresentedCredential::NoToken {
                    is_authenticated: true
                }
        );
        let bucket = refusal.bucket.filter(|name| {
            key::check_bucket_name(name).is_ok()
                && (is_authenticated || state.buckets.contains_key(*name))
        });
        let group = GroupKey {
            code: refusal.code,
            token_state,
            token_name,
            bucket: bucket.map(str::to_owned),
        };

        let now = Moment {
            monotonic_ms: MonotonicTime::now().as_millis(),
            wall_ms: WallTime::now().as_millis(),
        };
        let request_count = self.telemetry.data_requests_total();
        self.table
            .lock()
            .record_refusal(&group, refusal, request_count, now);
    }

    /// Counts a refused connection, or a request that is refused before it is routed. `message`
    /// must not quote anything that the client sent.
    pub fn record_connection_refusal(
        &self,
        code: &'static str,
        message: &str,
        client_ip: Option<IpAddr>,
    ) {
        let anonymous = PresentedCredential::from_request(None, || None);
        self.record(Refusal::of_connection(code, message, client_ip), &anonymous);
    }

    /// Returns one row per refusal group on this node. `should_include` selects the groups; its
    /// argument is whether the group keeps failing.
    fn filtered_rows(&self, should_include: impl Fn(bool) -> bool) -> Vec<RefusalView> {
        let table = self.table.lock();
        let monotonic_ms = MonotonicTime::now().as_millis();
        let to_view = |(group, stats): (&GroupKey, &GroupStats)| {
            // A group that keeps failing raises an alarm. Exempt cluster failures, which have their
            // own alarms, and devices that an admin has blocked on purpose.
            let is_exempt_from_alarm =
                is_cluster_failure(group.code) || group.code == "device_blocked";
            let keeps_failing = stats.keeps_failing(group, monotonic_ms) && !is_exempt_from_alarm;
            should_include(keeps_failing).then(|| RefusalView {
                code: group.code.to_owned(),
                token: group.token_name.as_deref().map(str::to_owned),
                token_state: group.token_state,
                bucket: group.bucket.clone(),
                count: stats.count,
                first: time::rfc3339(stats.first_ms),
                last: time::rfc3339(stats.last_ms),
                from: stats.last_refusal.client_address,
                route: stats
                    .last_refusal
                    .route
                    .map(|(method, path)| format!("{method} {path}")),
                reason: stats
                    .last_refusal
                    .reason
                    .as_ref()
                    .map(message::without_outcome),
                keeps_failing,
                machines: vec![self.cluster.identity.name.clone()],
            })
        };
        table.groups.iter().filter_map(to_view).collect()
    }

    pub fn local_refusal_rows(&self) -> Vec<RefusalView> {
        self.filtered_rows(|_| true)
    }

    /// The groups that keep failing on this machine, those with the most refusals first.
    pub fn failing_groups(&self) -> Vec<RefusalView> {
        let mut rows = self.filtered_rows(|keeps_failing| keeps_failing);
        sort::by_key(&mut rows, |row| std::cmp::Reverse(row.count));
        rows
    }

    /// Collects the refusal tables of all nodes, and merges the rows of equal groups.
    pub async fn cluster_refusals(&self) -> RefusalsView {
        let (tables, unanswered) = self
            .cluster
            .query_all(DiagnosisQuery::Refusals, DIAGNOSIS_TIMEOUT, async {
                self.local_refusal_rows()
            })
            .await;

        let mut groups = BTreeMap::<_, RefusalView>::new();
        for row in tables.into_iter().flatten() {
            let key = (
                row.code.clone(),
                row.token_state,
                row.token.clone(),
                row.bucket.clone(),
            );
            match groups.get_mut(&key) {
                Some(merged_row) => merged_row.merge(row),
                None => drop(groups.insert(key, row)),
            }
        }

        let mut refused = Vec::from_iter(groups.into_values());
        sort::by(&mut refused, |left, right| {
            (right.keeps_failing, &right.last).cmp(&(left.keeps_failing, &left.last))
        });
        refused.truncate(GROUPS_MAX);
        RefusalsView {
            refused,
            unanswered,
        }
    }

    /// Renders the table for `/metrics`. Names of tokens and buckets need no escaping, because they
    /// cannot contain a character that is special in a Prometheus label.
    pub fn render_prometheus(&self) -> String {
        const METRIC_NAME: &str = "ringfort_refused_total";
        let mut text = format!(
            "# HELP {METRIC_NAME} Refused requests, by code, token and bucket.\n# TYPE {METRIC_NAME} counter\n"
        );
        let mut write_line = |code: &str, token: &str, state: &str, bucket: &str, count: u64| {
            let labels = format!(
                "code=\"{code}\",token=\"{token}\",token_state=\"{state}\",bucket=\"{bucket}\""
            );
            let _infallible = writeln!(text, "{METRIC_NAME}{{{labels}}} {count}");
        };

        for RefusalView {
            code,
            token,
            token_state,
            bucket,
            count,
            ..
        } in self.local_refusal_rows()
        {
            write_line(
                &code,
                &token.unwrap_or_default(),
                token_state.name(),
                &bucket.unwrap_or_default(),
                count,
            );
        }
        write_line(
            "other",
            "",
            TokenState::None.name(),
            "",
            self.table.lock().evicted_refusal_count,
        );
        text
    }
}
