//! Implements single sign-on with OpenID Connect. A sign-in in progress is stored only in the
//! browser's cookie, so unauthenticated requests fill no table, and any machine behind a load
//! balancer can finish it.

mod provider;
pub mod tokens;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{Session, SignInError, sign_in_caller};
use crate::access::Access;
use provider::{Person, Provider, ProviderError, ProviderFailure};
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::sign_on;
use ringfort_proto::control::{Command, User};
use ringfort_proto::privacy::mark_private;
use ringfort_proto::refusal::Refused;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::settings::mail::one_line;
use ringfort_runtime::settings::sign_on::SignOnOptions;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

pub const CALLBACK: &str = "/sign-in/oidc/callback";
/// The account name under which failed single sign-ons are throttled. No user can have this name.
pub(super) const THROTTLED_AS: &str = "<sign-on>";
/// How long a discovery result is reused. Anybody can begin a sign-in, so this limits the requests
/// to the provider.
const DISCOVERY_TTL: Duration = Duration::from_secs(5);
/// The most sign-in requests that may wait for the provider at once. More would use up the request
/// slots that devices need.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// The time between two checks of the provider: while it works, and while it fails.
const CHECK_EVERY: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(30)];

/// A sign-in between its start and the browser's return.
#[derive(Serialize, Deserialize)]
pub struct Flow {
    secret: [u8; 32],
    /// The redirect URI.
    callback: String,
    /// The page to open after the sign-in.
    pub next: String,
}

impl Flow {
    /// `base` is the console's base URL as the browser sees it.
    pub fn new(base: &str, next: &str) -> Result<Self, NodeError> {
        Ok(Self {
            secret: random_secret()?,
            callback: format!("{base}{CALLBACK}"),
            next: next.to_owned(),
        })
    }

    pub fn to_cookie(&self) -> String {
        codec::base64url(&codec::seal(1, CALLBACK.as_bytes(), self))
    }

    pub fn of_cookie(text: &str) -> Option<Self> {
        codec::unseal(1, CALLBACK.as_bytes(), &codec::from_base64url(text)?).ok()
    }

    /// The `state` parameter, which the provider sends back with the browser.
    pub fn state(&self) -> String {
        let [state, ..] = self.derived_values();
        state
    }

    /// Derives the state, the nonce and the PKCE verifier from the flow's secret. The cookie cannot
    /// be reconstructed from the state and the nonce (OpenID Connect Core, 15.5.2).
    fn derived_values(&self) -> [String; 3] {
        ["state", "nonce", "verifier"]
            .map(|name| codec::base64url(&checksum::sha256(&[&self.secret, name.as_bytes()])))
    }
}

/// The parameters with which the provider sends the browser back.
pub struct CallbackParams {
    pub state: Option<String>,
    pub code: Option<String>,
    pub issuer: Option<String>,
    pub error: Option<String>,
    pub error_description: Option<String>,
}

/// Why the test of the settings for single sign-on fails.
#[derive(Debug, thiserror::Error)]
pub enum SignOnTestError {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Discovery(#[from] Arc<ProviderError>),
    /// The token endpoint fails, or refuses the client.
    #[error("{why}")]
    TokenEndpoint { why: String },
    /// The provider refuses the client, but the cause may be the placeholder redirect URI that the
    /// test had to use.
    #[error(
        "{why}. If they are right, it may refuse the test's redirect URI; sign in once on this machine"
    )]
    Inconclusive { why: String },
    #[error("it accepts a code that it never issued")]
    AcceptsUnissuedCode,
}

/// The time and the result of a discovery of the provider.
type Discovery = (Instant, Result<Arc<Provider>, Arc<ProviderError>>);

/// Signs users in through the OpenID provider, and monitors that provider.
pub struct SignOn {
    access: Arc<Access>,
    control: Arc<Control>,
    configuration: Arc<Configuration>,
    permits: Semaphore,
    last_discovery: Mutex<Option<Discovery>>,
    failure: Mutex<Option<String>>,
    /// The redirect URI of the last sign-in, which the test of the settings reuses.
    last_callback: Mutex<Option<String>>,
    accepted_count: AtomicU64,
    failed_count: AtomicU64,
}

impl SignOn {
    pub fn new(runtime: &Runtime, access: Arc<Access>) -> Self {
        Self {
            access,
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
            permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
            last_discovery: Mutex::default(),
            failure: Mutex::default(),
            last_callback: Mutex::default(),
            accepted_count: AtomicU64::new(0),
            failed_count: AtomicU64::new(0),
        }
    }

    pub fn is_set_up(&self) -> bool {
        self.configuration.current().sign_on.is_some()
    }

    /// The issuer's URL, and the provider's other URLs if the last discovery succeeded.
    pub fn urls(&self) -> Vec<String> {
        let Some(options) = self.configuration.current().sign_on.clone() else {
            return Vec::new();
        };
        let discovered = self
            .last_discovery
            .lock()
            .as_ref()
            .and_then(|(_, provider)| Some(provider.as_ref().ok()?.urls()));
        discovered
            .into_iter()
            .flatten()
            .chain([options.issuer])
            .collect()
    }

    async fn discover(&self) -> Result<Arc<Provider>, Arc<ProviderError>> {
        let provider = Box::pin(Provider::discover(self.configuration.current()))
            .await
            .map(Arc::new)
            .map_err(Arc::new);
        *self.last_discovery.lock() = Some((time::mono(), provider.clone()));
        provider
    }

    /// Returns the provider's URL to which the browser is redirected.
    pub async fn begin(&self, flow: &Flow) -> Result<String, SignInError> {
        self.control.check_membership()?;
        let _permit = self
            .permits
            .try_acquire()
            .map_err(|_full| NodeError::Busy)?;

        let cached = self
            .last_discovery
            .lock()
            .clone()
            .filter(|(discovered_at, _)| discovered_at.elapsed() < DISCOVERY_TTL);
        let provider = if let Some((_, provider)) = cached {
            provider
        } else {
            self.discover().await
        };

        provider
            .map_err(ProviderFailure::from)
            .and_then(|provider| provider.sign_in_url(flow))
            .map_err(|failure| self.report_failure(failure))
    }

    /// Completes a sign-in when the browser returns from the provider. `flow` is `None` if the
    /// browser sent no flow cookie.
    pub async fn finish(
        &self,
        flow: Option<&Flow>,
        params: CallbackParams,
        from: Option<IpAddr>,
    ) -> Result<Session, SignInError> {
        self.control.check_membership()?;
        let _permit = self
            .permits
            .try_acquire()
            .map_err(|_full| NodeError::Busy)?;

        // Any web page can make a browser send a wrong `state`, so check it before the attempt
        // counts against the client's address.
        let wrong_state_reason =
            "the state is wrong: this browser did not begin the sign-in, or it took too long";
        let flow = flow.filter(|flow| Some(flow.state()) == params.state);
        let flow = flow.ok_or_else(|| SignInError::Refused(wrong_state_reason.to_owned()))?;

        let attempt = self.access.attempt(THROTTLED_AS, from)?;
        let session = match Box::pin(self.identify(flow, params)).await {
            Ok((options, person)) => {
                *self.failure.lock() = None;
                Box::pin(self.sign_in(&options, &person, from)).await
            }
            Err(failure) => Err(self.report_failure(failure)),
        };

        if session.is_ok() {
            self.accepted_count.fetch_add(1, Ordering::Relaxed);
            self.access.guard.lock().succeeded(&attempt);
        } else {
            self.failed_count.fetch_add(1, Ordering::Relaxed);
            if matches!(session, Err(SignInError::ProviderFails)) {
                self.access.guard.lock().cancel(&attempt);
            }
            self.access.record_failure(THROTTLED_AS, from).await;
        }
        session
    }

    /// Logs a failure and turns it into the error for the user. Only admins learn why the provider
    /// fails, because the reason names the customer's servers.
    fn report_failure(&self, failure: ProviderFailure) -> SignInError {
        match failure {
            ProviderFailure::Refused(why) => {
                // Only the start of the reason is logged, because the rest may quote a claim.
                tracing::warn!(
                    why = why.split(['`', ';']).next(),
                    "a single sign-on is refused"
                );
                SignInError::Refused(why)
            }
            ProviderFailure::Provider(why) | ProviderFailure::UnauthorizedClient(why) => {
                self.set_provider_failure(Some(why));
                SignInError::ProviderFails
            }
        }
    }

    /// Whether the provider is checked periodically. A cluster that is a restored copy contacts the
    /// provider only when somebody signs in.
    fn is_monitored(&self) -> bool {
        let settings = self.configuration.current();
        settings.sign_on.is_some() && settings.after_promotion.is_none()
    }

    /// Sets or clears the failure that the alarm reports. Logs a warning when the provider starts
    /// to fail.
    fn set_provider_failure(&self, failure: Option<String>) {
        let failure = if failure.is_some() && self.is_set_up() {
            failure
        } else {
            None
        };
        if std::mem::replace(&mut *self.failure.lock(), failure.clone()).is_none()
            && let Some(error) = failure
        {
            tracing::warn!(error, "the provider of single sign-on fails");
        }
    }

    async fn identify(
        &self,
        flow: &Flow,
        params: CallbackParams,
    ) -> Result<(SignOnOptions, Person), ProviderFailure> {
        let refused = |why: &str| ProviderFailure::Refused(why.to_owned());
        let Some(code) = params.code else {
            let description = params
                .error_description
                .map(|text| format!(": {text:.300}"))
                .unwrap_or_default();
            let error = one_line(&format!(
                "`{:.60}`{description}",
                params.error.unwrap_or_default()
            ));
            tracing::info!(
                error = mark_private(&error),
                "the provider has refused a sign-in"
            );
            return Err(refused(&format!(
                "the provider has refused it; it answers {error}"
            )));
        };

        // Each sign-in fetches the provider's signing keys again, so that a new key works at once
        // and a withdrawn key stops working at once.
        let provider = self.discover().await?;
        // Checking the issuer prevents mix-up attacks (RFC 9207).
        if params
            .issuer
            .is_some_and(|issuer| issuer != provider.options.issuer)
        {
            return Err(refused("the answer is from another issuer"));
        }

        *self.last_callback.lock() = Some(flow.callback.clone());
        Ok((
            provider.options.clone(),
            provider.identify(flow, &code).await?,
        ))
    }

    async fn sign_in(
        &self,
        options: &SignOnOptions,
        person: &Person,
        from: Option<IpAddr>,
    ) -> Result<Session, SignInError> {
        self.control
            .group
            .catch_up()
            .await
            .map_err(NodeError::from)?;
        let state = self.control.state();
        let identity_marker = sign_on::identity_hash(&options.issuer, &person.subject);
        let name = sign_on::user_name(&state, &identity_marker, &person.name);
        let name =
            name.ok_or_else(|| SignInError::Refused("another user has your name".to_owned()))?;
        let caller = sign_in_caller(&name, from);

        let groups = match &person.groups {
            Ok(groups) => groups,
            // Keycloak omits the claim if the list of groups is empty. The user is not removed,
            // because the cause may also be a wrong `oidc_claim` setting.
            Err(why) => {
                self.end_sessions(&caller, &name).await?;
                return Err(self.report_failure(ProviderFailure::Refused(format!(
                    "{why}; Ringfort reads the claim `{}`",
                    options.claim
                ))));
            }
        };

        let scopes = sign_on::scopes(&options.grants, groups);
        if scopes.is_empty() {
            let audit_text = format!(
                "is in no group of `oidc_scopes` any more, which removes user `{name}` and its sessions"
            );
            if state.users.contains_key(&name) {
                self.change_user(&caller, audit_text, Command::RemoveUser { name })
                    .await?;
            }
            let groups = format!("{:?}", Vec::from_iter(groups));
            let why = format!(
                "none of your groups has a right here; an admin can name one of {groups:.1000} in `oidc_scopes`"
            );
            return Err(self.report_failure(ProviderFailure::Refused(why)));
        }

        if state
            .users
            .get(&name)
            .is_none_or(|user| user.scopes != scopes)
        {
            let user = User {
                password_hash: identity_marker.clone(),
                scopes,
                made_ms: WallTime::now().as_millis(),
            };
            let command = Command::PutUser {
                name: name.clone(),
                user,
            };
            self.change_user(&caller, command.describe(), command)
                .await?;
            self.access.close_claim();
        }

        self.access
            .set_groups(
                &caller,
                &name,
                sign_on::groups_for_app(&options.grants, groups),
            )
            .await?;
        self.access
            .begin_session(
                &name,
                from,
                "signs in with single sign-on",
                Some(identity_marker),
            )
            .await
    }

    /// Changes or removes a user. The last admin is neither removed nor demoted; only that admin's
    /// sessions are ended.
    async fn change_user(
        &self,
        caller: &Caller,
        audit_text: String,
        command: Command,
    ) -> Result<(), SignInError> {
        let result = self
            .control
            .submit_with_text(caller, audit_text, command)
            .await;
        let Err(NodeError::Control(Refused::LastAdmin(name))) = result else {
            self.access.discard_revoked_links_and_invites(caller).await;
            return Ok(result.map(drop)?);
        };

        self.end_sessions(caller, &name).await?;
        Err(SignInError::Refused(
            "your groups no longer make you an admin, and the cluster needs another one first"
                .to_owned(),
        ))
    }

    async fn end_sessions(&self, caller: &Caller, user: &str) -> Result<(), NodeError> {
        for (key, _) in self
            .control
            .state()
            .sessions
            .iter()
            .filter(|(_, session)| session.user == user)
        {
            self.control
                .submit(caller, Command::RemoveSession { key: *key })
                .await?;
        }
        Ok(())
    }

    /// Tests the settings, and raises or clears the alarm about the provider accordingly.
    pub async fn test(&self) -> Result<String, SignOnTestError> {
        let result = Box::pin(self.redeem_unissued_code()).await;
        self.set_provider_failure(match &result {
            Ok(_) | Err(SignOnTestError::Inconclusive { .. }) => None,
            Err(error) => Some(error.to_string()),
        });
        result
    }

    /// Redeems an authorization code that was never issued. The error shows whether the provider
    /// accepts the client, because a provider checks the client before the code (RFC 6749, 4.1.3).
    async fn redeem_unissued_code(&self) -> Result<String, SignOnTestError> {
        let last_callback = self.last_callback.lock().clone();
        let mut flow = Flow::new("https://localhost", "")?;
        if let Some(callback) = &last_callback {
            flow.callback.clone_from(callback);
        }
        let provider = self.discover().await?;
        let warning = match &provider.options.claim {
            claim if sign_on::is_editable(claim) => {
                format!(". Make sure that people cannot edit their `{claim}`")
            }
            _ => String::new(),
        };

        match provider.redeem(&flow, "ringfort-test").await {
            Err(ProviderFailure::Refused(_)) => Ok(format!(
                "it reads the provider's keys, and the provider does not refuse the client{warning}"
            )),
            Err(ProviderFailure::UnauthorizedClient(why)) if last_callback.is_none() => {
                Err(SignOnTestError::Inconclusive { why })
            }
            Err(ProviderFailure::Provider(why) | ProviderFailure::UnauthorizedClient(why)) => {
                Err(SignOnTestError::TokenEndpoint { why })
            }
            Ok(_) => Err(SignOnTestError::AcceptsUnissuedCode),
        }
    }
}

impl Subsystem for SignOn {
    fn gauges(&self) -> Vec<Gauge> {
        [
            (
                "ringfort_sign_ons_total",
                "Single sign-ons at this machine.",
                &self.accepted_count,
            ),
            (
                "ringfort_sign_ons_failed_total",
                "Returns from the provider that began no session.",
                &self.failed_count,
            ),
        ]
        .map(|(name, help, value)| Gauge {
            name,
            help,
            value: value.load(Ordering::Relaxed),
        })
        .into()
    }

    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        let advice = "Correct that, and run `ringfort config test oidc`. Local users and one-time links still work.";
        let finding = |why| {
            Finding::new(
                Code::SignOnFailing,
                me,
                format!("The provider of single sign-on fails: {why}."),
                advice,
            )
        };
        self.failure.lock().iter().map(finding).collect()
    }
}

/// Checks the provider periodically, to detect a failure before somebody needs to sign in, and to
/// detect the recovery.
impl Worker for SignOn {
    const NAME: &str = "single sign-on";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        *self.last_discovery.lock() = None;
        if !self.is_monitored() {
            self.set_provider_failure(None);
        } else if self.failure.lock().is_some() {
            let _already_recorded = self.test().await;
        } else if let Err(error) = self.discover().await {
            self.set_provider_failure(Some(error.to_string()));
        }

        if let Some(failure) = &*self.failure.lock() {
            worker::record_error(failure);
        }
        Wake::SettingsChange
    }

    async fn signal(&self, _: &mut ()) {
        if !self.is_monitored() {
            return std::future::pending().await;
        }

        let [interval_while_working, interval_while_failing] = CHECK_EVERY;
        let began = time::mono();
        loop {
            tokio::time::sleep(interval_while_failing).await;
            if began.elapsed() >= interval_while_working || self.failure.lock().is_some() {
                return;
            }
        }
    }
}
