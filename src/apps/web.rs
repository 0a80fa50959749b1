//! Applies rate limits to the users and anonymous visitors of the app's web pages, and decides how
//! long their live streams stay open (ADR 51). `http::web` handles the browsers' HTTP requests.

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
use ringfort_proto::access::fleet::{RATE_DEFAULT, VOLUME_DEFAULT};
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
const RATE_RETRY_DELAY: Duration = Duration::from_millis(250);
const RATE_WAIT_MAX: Duration = Duration::from_secs(20);
/// The number of bytes that the app may write for one user in an hour. People upload more than
/// devices do.
const USER_BYTES_PER_HOUR: u64 = 1 << 30;
/// The maximum number of callers whose rate limit and quota state ([`Share`]) is cached between
/// their requests. A full cache takes about 6 MiB.
const CACHED_CALLERS_MAX: usize = 16_384;
/// A stream ends after this time at the latest, so that the app's handler must authorize it again.
const STREAM_LIFETIME_S: u64 = 3600;
/// A stream's lifetime is shortened by a random time of up to this length, so that streams that
/// were opened together do not end together.
const STREAM_JITTER_S: u64 = 900;

pub struct Web {
    addresses: Arc<Addresses>,
    control: Arc<Control>,
    permits: Arc<Permits>,
    host: Arc<Host>,
    /// The rate limit and quota state of recent callers.
    shares: OnceLock<Cache<ShareOwner, Arc<Share>>>,
    files_served: AtomicU64,
    refusals: AtomicU64,
}

/// Permission from the app's handler for a caller to stream a bucket's changes.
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
                + Duration::from_secs(STREAM_LIFETIME_S - random_u64() % STREAM_JITTER_S),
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
            shares: OnceLock::new(),
            files_served: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
        }
    }

    /// The pages of the version that runs on this node.
    pub fn pages(&self) -> Option<Arc<Pages>> {
        let pages = self.host.running_app.borrow().pages.clone()?;
        if self.host.is_on_hold() {
            return None;
        }
        Some(pages)
    }

    /// Like [`Self::pages`], but first waits for a version that is loading. The browser may already
    /// have received a page of that version from another node.
    pub async fn latest_pages(&self) -> Result<Arc<Pages>, CallError> {
        // Check the local copy of the control state for an app. A device's call would also query
        // the Raft leader, but anybody can send this request, so it must not cause such a query.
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

    /// Counts one call against the caller's rate limit, and returns the caller's quota state. A
    /// call over the limit is delayed rather than rejected at once, because a browser does not
    /// retry an image. The error is the number of seconds after which to retry.
    pub async fn admit_call(&self, caller: &WebCaller) -> Result<Arc<Share>, u64> {
        let (owner, bytes_per_hour) = match caller {
            WebCaller::User { id, .. } => (ShareOwner::user(id), USER_BYTES_PER_HOUR),
            WebCaller::Visitor { address } => (ShareOwner::visitor(*address), VOLUME_DEFAULT),
        };

        let share_cache = self.shares.get_or_init(|| Cache::new(CACHED_CALLERS_MAX));
        let share = share_cache.get(&owner).unwrap_or_else(|| {
            let share = self.permits.shares.get_or_create(owner);
            share_cache.insert(owner, Arc::clone(&share));
            share
        });

        let mut waited = Duration::ZERO;
        while let Err(wait_s) = share.admit_request(CALLS_PER_SECOND, bytes_per_hour) {
            // A waiting call holds one of the caller's request slots, which limits how many calls
            // can wait.
            let Ok(_slot) = share.take(Pool::Requests, 1) else {
                return Err(wait_s);
            };
            if waited >= RATE_WAIT_MAX {
                return Err(wait_s);
            }

            tokio::time::sleep(RATE_RETRY_DELAY).await;
            waited += RATE_RETRY_DELAY;
        }
        Ok(share)
    }

    /// Whether the conditions under which the app's handler issued the grant still hold. The
    /// caller's credential is not checked here, because the stream does that itself.
    pub fn is_grant_valid(&self, grant: &LiveStreamGrant, caller: &Caller) -> bool {
        if let Some(WebCaller::User { name, groups, .. }) = &grant.caller
            && self.control.state().groups_of(name) != groups
        {
            return false;
        }
        // End the stream if this node has left the cluster. A visitor has no credential whose check
        // would detect that.
        if self.control.check_membership().is_err() {
            return false;
        }
        if time::mono() >= grant.expires_at
            || (grant.is_for_browser() && self.addresses.web.borrow().port.is_none())
        {
            return false;
        }

        let app = self.host.running_app.borrow();
        app.admit(caller, grant.caller.as_ref(), &grant.path)
            .is_ok()
            && app
                .version
                .as_ref()
                .is_some_and(|version| version.package.manifest.allows_live_stream(&grant.bucket))
    }

    pub fn count_served_file(&self) {
        self.files_served.fetch_add(1, Ordering::Relaxed);
    }

    pub fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }
}

impl Subsystem for Web {
    fn gauges(&self) -> Vec<Gauge> {
        [
            (
                "ringfort_web_files_total",
                "Requests for files of the app's pages that were served.",
                &self.files_served,
            ),
            (
                "ringfort_web_refusals_total",
                "Requests that the web port refused before the app.",
                &self.refusals,
            ),
        ]
        .map(|(name, help, value)| Gauge {
            name,
            help,
            value: value.load(Ordering::Relaxed),
        })
        .into()
    }

    fn own_findings(&self, this_node: Subject) -> Vec<Finding> {
        let remedy =
            "Free that port, or set another `web_port`. The machine tries again by itself.";
        let to_finding = |why| {
            Finding::new(
                Code::WebPortFailing,
                this_node,
                format!("The app's pages are off: {why}."),
                remedy,
            )
        };
        self.addresses
            .web
            .borrow()
            .bind_error
            .iter()
            .map(to_finding)
            .collect()
    }
}
