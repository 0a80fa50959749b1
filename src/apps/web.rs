//! Applies rate limits to the users and anonymous visitors of the app's web pages, and decides how
//! long their live streams stay open (see `docs/internals/adr/0051-pages.md`). A live stream sends
//! a bucket's changes to a client. `http::web` handles the browsers' HTTP requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use http::request::Parts;
use quick_cache::sync::Cache;

use crate::call::{CallError, WebCaller};
use crate::host::Host;
use crate::pages::Pages;
use ringfort_base::time;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::access::fleet::{RATE_DEFAULT, WRITE_QUOTA_DEFAULT};
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::Runtime;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::share::{Pool, Share};
use ringfort_runtime::share_owner::ShareOwner;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;

/// The number of calls per second that one user or visitor may make at one node.
pub const CALLS_PER_SECOND: u32 = RATE_DEFAULT;
const RATE_LIMIT_RETRY_DELAY: Duration = Duration::from_millis(250);
const RATE_LIMIT_WAIT_MAX: Duration = Duration::from_secs(20);
/// The number of bytes that the app may write for one user in an hour. It is higher than a device's
/// default quota, because people upload more.
const USER_BYTES_PER_HOUR: u64 = 1 << 30;
/// The maximum number of callers whose rate limit and quota state ([`Share`]) is cached between
/// their requests. A full cache takes about 6 MiB.
const CACHED_CALLERS_MAX: usize = 16_384;
/// The maximum lifetime of a live stream. The app's handler must then authorize a new stream.
const STREAM_LIFETIME_MAX_S: u64 = 3600;
/// The maximum random time that is subtracted from a stream's lifetime. It keeps streams that were
/// opened together from ending together.
const STREAM_JITTER_MAX_S: u64 = 900;

pub struct Web {
    addresses: Arc<Addresses>,
    control: Arc<Control>,
    permits: Arc<Permits>,
    host: Arc<Host>,
    /// The rate limit and quota state of recent callers.
    quota_cache: OnceLock<Cache<ShareOwner, Arc<Share>>>,
    served_file_count: AtomicU64,
    refusal_count: AtomicU64,
}

/// A caller's permission to stream a bucket's changes, issued by the app's HTTP handler.
pub struct LiveStreamGrant {
    caller: Option<WebCaller>,
    path: String,
    bucket: String,
    expires_at: Instant,
}

impl LiveStreamGrant {
    pub fn new(request: &Parts, bucket: String) -> Self {
        Self {
            caller: request.extensions.get().cloned(),
            path: request.uri.path().to_owned(),
            bucket,
            expires_at: time::mono()
                + Duration::from_secs(STREAM_LIFETIME_MAX_S - random_u64() % STREAM_JITTER_MAX_S),
        }
    }

    pub fn is_for_browser(&self) -> bool {
        self.caller.is_some()
    }
}

impl Web {
    pub fn new(runtime: &Runtime, host: Arc<Host>) -> Self {
        Self {
            addresses: runtime.addresses.clone(),
            control: runtime.control.clone(),
            permits: runtime.permits.clone(),
            host,
            quota_cache: OnceLock::new(),
            served_file_count: AtomicU64::new(0),
            refusal_count: AtomicU64::new(0),
        }
    }

    /// The pages of the app version that runs on this node. `None` if there are no pages or the app
    /// is suspended.
    pub fn pages(&self) -> Option<Arc<Pages>> {
        let pages = self.host.running_app.borrow().pages.clone()?;
        if self.host.is_suspended() {
            return None;
        }
        Some(pages)
    }

    /// Like [`Self::pages`], but first waits for any app version that is still loading. The wait is
    /// needed because the browser may already have received a page of that version from another
    /// node.
    pub async fn latest_pages(&self) -> Result<Arc<Pages>, CallError> {
        // Use only this node's copy of the cluster state to check whether an app is deployed.
        // Anybody can request a page without credentials, so the request must not cause a query to
        // the Raft leader.
        self.control
            .state()
            .sections
            .app
            .active_version()
            .ok_or(CallError::NoApp)?;
        self.host.wait_until_running().await?;

        let running_app = self.host.running_app.borrow();
        running_app.version.as_ref().ok_or(CallError::NotRunning)?;
        running_app.pages.clone().ok_or(CallError::NoApp)
    }

    /// Counts one call against the caller's rate limit, and returns the caller's quota state.
    ///
    /// A call over the limit waits, because a browser would not retry a refused request for an
    /// image. The call is refused after waiting for `RATE_LIMIT_WAIT_MAX`, or if the caller has
    /// reached its limit of concurrent requests. The error is the number of seconds after which to
    /// retry.
    pub async fn admit_call(&self, caller: &WebCaller) -> Result<Arc<Share>, u64> {
        let (owner, bytes_per_hour) = match caller {
            WebCaller::User { id, .. } => (ShareOwner::user(id), USER_BYTES_PER_HOUR),
            WebCaller::Visitor { address } => (ShareOwner::visitor(*address), WRITE_QUOTA_DEFAULT),
        };

        let quota_cache = self
            .quota_cache
            .get_or_init(|| Cache::new(CACHED_CALLERS_MAX));
        let quota_state = quota_cache.get(&owner).unwrap_or_else(|| {
            let quota_state = self.permits.shares.get_or_create(owner);
            quota_cache.insert(owner, Arc::clone(&quota_state));
            quota_state
        });

        let mut total_wait = Duration::ZERO;
        while let Err(retry_after_s) = quota_state.admit_request(CALLS_PER_SECOND, bytes_per_hour) {
            // A waiting call counts as one of the caller's concurrent requests, which limits how
            // many calls can wait.
            let Ok(_slot) = quota_state.take(Pool::Requests, 1) else {
                return Err(retry_after_s);
            };
            if total_wait >= RATE_LIMIT_WAIT_MAX {
                return Err(retry_after_s);
            }

            tokio::time::sleep(RATE_LIMIT_RETRY_DELAY).await;
            total_wait += RATE_LIMIT_RETRY_DELAY;
        }
        Ok(quota_state)
    }

    /// Whether the grant is still valid. The live stream checks the caller's credential separately.
    pub fn is_grant_valid(&self, grant: &LiveStreamGrant, caller: &Caller) -> bool {
        if let Some(WebCaller::User { name, groups, .. }) = &grant.caller
            && self.control.state().groups_of(name) != groups
        {
            return false;
        }
        // End the stream if this node has left the cluster. The stream's credential check detects
        // that too, but not for an anonymous visitor, who has no credential.
        if self.control.check_membership().is_err() {
            return false;
        }
        if time::mono() >= grant.expires_at
            || (grant.is_for_browser() && self.addresses.web_listeners.borrow().port.is_none())
        {
            return false;
        }

        let app = self.host.running_app.borrow();
        app.authorize(caller, grant.caller.as_ref(), &grant.path)
            .is_ok()
            && app
                .version
                .as_ref()
                .is_some_and(|version| version.package.manifest.allows_live_stream(&grant.bucket))
    }

    pub fn count_served_file(&self) {
        self.served_file_count.fetch_add(1, Ordering::Relaxed);
    }

    pub fn count_refusal(&self) {
        self.refusal_count.fetch_add(1, Ordering::Relaxed);
    }
}

impl Subsystem for Web {
    fn gauges(&self) -> Vec<Gauge> {
        [
            (
                "ringfort_web_files_total",
                "Requests for files of the app's pages that were served.",
                &self.served_file_count,
            ),
            (
                "ringfort_web_refusals_total",
                "Requests that the web port refused before the app.",
                &self.refusal_count,
            ),
        ]
        .map(|(name, help, value)| Gauge {
            name,
            help,
            value: value.load(Ordering::Relaxed),
        })
        .into()
    }

    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        let remedy =
            "Free that port, or set another `web_port`. The machine tries again by itself.";
        let to_finding = |bind_error| {
            Finding::new(
                Code::WebPortFailing,
                this_node,
                format!("The app's pages are off: {bind_error}."),
                remedy,
            )
        };
        self.addresses
            .web_listeners
            .borrow()
            .bind_error
            .iter()
            .map(to_finding)
            .collect()
    }
}
