//! Implements single sign-on with OpenID Connect. A sign-in in progress is stored only in the
//! browser's cookie. Unauthenticated requests therefore cannot fill the server's memory, and any
//! machine behind a load balancer can finish the sign-in.
//!
//! The "provider" is the identity provider. "Discovery" fetches its metadata and signing keys.

mod provider;
pub mod tokens;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{BrowserSession, SignInError, sign_in_caller};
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
use ringfort_runtime::settings::mail::sanitize_header;
use ringfort_runtime::settings::sign_on::SignOnOptions;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

pub const CALLBACK_PATH: &str = "/sign-in/oidc/callback";
/// The account name under which the throttle counts failed single sign-ons. No user can have this
/// name.
pub(super) const THROTTLE_ACCOUNT: &str = "<sign-on>";
/// How long `SignOn::begin` reuses a discovery result. Anybody can begin a sign-in, so without this
/// cache anybody could make the node flood the provider with requests.
const DISCOVERY_TTL: Duration = Duration::from_secs(5);
/// The maximum number of sign-in requests that wait for the provider at once. Without this limit,
/// they could exhaust the node's overall request limit and block other clients.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// The intervals between checks of the provider. The first applies while the provider works, the
/// second while it fails.
const CHECK_INTERVALS: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(30)];

/// The state of one sign-in, from the redirect to the provider until the browser returns.
#[derive(Serialize, Deserialize)]
pub struct SignOnFlow {
    secret: [u8; 32],
    /// The URI to which the provider redirects the browser after the sign-in.
    redirect_uri: String,
    /// The page to open after the sign-in.
    pub next_page: String,
}

impl SignOnFlow {
    /// `base_url` is the console's base URL as the browser sees it.
    pub fn new(base_url: &str, next_page: &str) -> Result<Self, NodeError> {
        Ok(Self {
            secret: random_secret()?,
            redirect_uri: format!("{base_url}{CALLBACK_PATH}"),
            next_page: next_page.to_owned(),
        })
    }

    pub fn to_cookie(&self) -> String {
        codec::base64url(&codec::encode_checked(1, CALLBACK_PATH.as_bytes(), self))
    }

    pub fn from_cookie(text: &str) -> Option<Self> {
        codec::decode_checked(1, CALLBACK_PATH.as_bytes(), &codec::from_base64url(text)?).ok()
    }

    /// The `state` parameter, which the provider sends back with the browser.
    pub fn state(&self) -> String {
        let [state, ..] = self.state_nonce_and_verifier();
        state
    }

    /// Derives the state, the nonce and the PKCE verifier by hashing the flow's secret. The state
    /// and the nonce appear in URLs, and the hashing keeps them from revealing the secret (OpenID
    /// Connect Core, 15.5.2).
    fn state_nonce_and_verifier(&self) -> [String; 3] {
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

/// Why a test of the single sign-on settings failed.
#[derive(Debug, thiserror::Error)]
pub enum SignOnTestError {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Discovery(#[from] Arc<ProviderError>),
    /// The provider's token endpoint fails, or rejects Ringfort's OAuth client credentials.
    #[error("{reason}")]
    TokenEndpoint { reason: String },
    /// The provider rejects Ringfort as an OAuth client, but the settings may still be right: the
    /// cause may be the test's placeholder redirect URI. The real URI is known only after a sign-in
    /// on this machine.
    #[error(
        "{reason}. If they are right, it may refuse the test's redirect URI; sign in once on this machine"
    )]
    Inconclusive { reason: String },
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
    request_permits: Semaphore,
    last_discovery: Mutex<Option<Discovery>>,
    provider_failure: Mutex<Option<String>>,
    /// The redirect URI of the last sign-in. The test of the single sign-on settings reuses this
    /// URI.
    last_redirect_uri: Mutex<Option<String>>,
    success_count: AtomicU64,
    failure_count: AtomicU64,
}

impl SignOn {
    pub fn new(runtime: &Runtime, access: Arc<Access>) -> Self {
        Self {
            access,
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
            request_permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
            last_discovery: Mutex::default(),
            provider_failure: Mutex::default(),
            last_redirect_uri: Mutex::default(),
            success_count: AtomicU64::new(0),
            failure_count: AtomicU64::new(0),
        }
    }

    pub fn is_configured(&self) -> bool {
        self.configuration.current().sign_on.is_some()
    }

    /// The issuer's URL, and the provider's other URLs if the last discovery succeeded.
    pub fn provider_urls(&self) -> Vec<String> {
        let Some(options) = self.configuration.current().sign_on.clone() else {
            return Vec::new();
        };
        let discovered_urls = self
            .last_discovery
            .lock()
            .as_ref()
            .and_then(|(_, provider)| Some(provider.as_ref().ok()?.urls()));
        discovered_urls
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

    /// Begins a sign-in. Returns the provider's URL to which the browser must be redirected.
    pub async fn begin(&self, flow: &SignOnFlow) -> Result<String, SignInError> {
        self.control.check_membership()?;
        let _permit = self
            .request_permits
            .try_acquire()
            .map_err(|_full| NodeError::Busy)?;

        let cached_discovery = self
            .last_discovery
            .lock()
            .clone()
            .filter(|(discovered_at, _)| discovered_at.elapsed() < DISCOVERY_TTL);
        let provider = if let Some((_, provider)) = cached_discovery {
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
        flow: Option<&SignOnFlow>,
        params: CallbackParams,
        client_ip: Option<IpAddr>,
    ) -> Result<BrowserSession, SignInError> {
        self.control.check_membership()?;
        let _permit = self
            .request_permits
            .try_acquire()
            .map_err(|_full| NodeError::Busy)?;

        // Check `state` before the throttle counts the attempt. Otherwise any web page could make a
        // visitor's browser send wrong `state` values until the visitor's address is throttled.
        let wrong_state_reason =
            "the state is wrong: this browser did not begin the sign-in, or it took too long";
        let flow = flow.filter(|flow| Some(flow.state()) == params.state);
        let flow = flow.ok_or_else(|| SignInError::Refused(wrong_state_reason.to_owned()))?;

        let attempt = self.access.begin_attempt(THROTTLE_ACCOUNT, client_ip)?;
        let sign_in_result = match Box::pin(self.identify_person(flow, params)).await {
            Ok((options, person)) => {
                *self.provider_failure.lock() = None;
                Box::pin(self.sign_in(&options, &person, client_ip)).await
            }
            Err(failure) => Err(self.report_failure(failure)),
        };

        if sign_in_result.is_ok() {
            self.success_count.fetch_add(1, Ordering::Relaxed);
            self.access
                .sign_in_throttler
                .lock()
                .record_success(&attempt);
        } else {
            self.failure_count.fetch_add(1, Ordering::Relaxed);
            if matches!(sign_in_result, Err(SignInError::SignOnProviderFailed)) {
                self.access
                    .sign_in_throttler
                    .lock()
                    .cancel_attempt(&attempt);
            }
            self.access
                .record_failure(THROTTLE_ACCOUNT, client_ip)
                .await;
        }
        sign_in_result
    }

    /// Logs a failure and converts it to the error that the user sees. Only admins see the details
    /// of a provider failure, because the details name the organization's servers.
    fn report_failure(&self, failure: ProviderFailure) -> SignInError {
        match failure {
            ProviderFailure::Refused(reason) => {
                // Log only the start of the reason, because the rest may quote a claim from the
                // user's ID token.
                tracing::warn!(
                    why = reason.split(['`', ';']).next(),
                    "a single sign-on is refused"
                );
                SignInError::Refused(reason)
            }
            ProviderFailure::Provider(reason) | ProviderFailure::UnauthorizedClient(reason) => {
                self.set_provider_failure(Some(reason));
                SignInError::SignOnProviderFailed
            }
        }
    }

    /// Whether the provider is checked periodically. A cluster that was restored from a backup
    /// skips these checks until an admin promotes it to normal operation. Until then, it contacts
    /// the provider only when somebody signs in.
    fn is_monitored(&self) -> bool {
        let settings = self.configuration.current();
        settings.sign_on.is_some() && settings.after_promotion.is_none()
    }

    /// Sets or clears `provider_failure`. An alarm is active while that field is set. Logs a
    /// warning when the provider starts to fail.
    fn set_provider_failure(&self, failure: Option<String>) {
        let failure = if failure.is_some() && self.is_configured() {
            failure
        } else {
            None
        };
        if std::mem::replace(&mut *self.provider_failure.lock(), failure.clone()).is_none()
            && let Some(error) = failure
        {
            tracing::warn!(error, "the provider of single sign-on fails");
        }
    }

    async fn identify_person(
        &self,
        flow: &SignOnFlow,
        params: CallbackParams,
    ) -> Result<(SignOnOptions, Person), ProviderFailure> {
        let to_refusal = |reason: &str| ProviderFailure::Refused(reason.to_owned());
        let Some(code) = params.code else {
            let description = params
                .error_description
                .map(|text| format!(": {text:.300}"))
                .unwrap_or_default();
            let error = sanitize_header(&format!(
                "`{:.60}`{description}",
                params.error.unwrap_or_default()
            ));
            tracing::info!(
                error = mark_private(&error),
                "the provider has refused a sign-in"
            );
            return Err(to_refusal(&format!(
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
            return Err(to_refusal("the answer is from another issuer"));
        }

        *self.last_redirect_uri.lock() = Some(flow.redirect_uri.clone());
        Ok((
            provider.options.clone(),
            provider.identify_person(flow, &code).await?,
        ))
    }

    async fn sign_in(
        &self,
        options: &SignOnOptions,
        person: &Person,
        client_ip: Option<IpAddr>,
    ) -> Result<BrowserSession, SignInError> {
        self.control
            .raft
            .catch_up()
            .await
            .map_err(NodeError::from)?;
        let state = self.control.state();
        let identity_hash = sign_on::identity_hash(&options.issuer, &person.subject);
        let name = sign_on::resolve_user_name(&state, &identity_hash, &person.name);
        let name =
            name.ok_or_else(|| SignInError::Refused("another user has your name".to_owned()))?;
        let caller = sign_in_caller(&name, client_ip);

        let groups = match &person.groups {
            Ok(groups) => groups,
            // The groups claim is missing or invalid. End the user's sessions, because some
            // providers, such as Keycloak, omit the claim for a user who has lost all groups. Keep
            // the user, because the cause could also be a wrong `oidc_claim` setting.
            Err(reason) => {
                self.end_sessions(&caller, &name).await?;
                return Err(self.report_failure(ProviderFailure::Refused(format!(
                    "{reason}; Ringfort reads the claim `{}`",
                    options.groups_claim
                ))));
            }
        };

        let scopes = sign_on::granted_scopes(&options.group_scopes, groups);
        if scopes.is_empty() {
            let audit_text = format!(
                "is in no group of `oidc_scopes` any more, which removes user `{name}` and its sessions"
            );
            if state.users.contains_key(&name) {
                self.change_user(&caller, audit_text, Command::RemoveUser { name })
                    .await?;
            }
            let groups_text = format!("{:?}", Vec::from_iter(groups));
            let reason = format!(
                "none of your groups has a right here; an admin can name one of {groups_text:.1000} in `oidc_scopes`"
            );
            return Err(self.report_failure(ProviderFailure::Refused(reason)));
        }

        if state
            .users
            .get(&name)
            .is_none_or(|user| user.scopes != scopes)
        {
            let user = User {
                password_hash: identity_hash.clone(),
                scopes,
                created_ms: WallTime::now().as_millis(),
            };
            let command = Command::PutUser {
                name: name.clone(),
                user,
            };
            self.change_user(&caller, command.describe(), command)
                .await?;
            self.access.discard_claim_code();
        }

        self.access
            .set_groups(
                &caller,
                &name,
                sign_on::groups_for_app(&options.group_scopes, groups),
            )
            .await?;
        self.access
            .begin_session(
                &name,
                client_ip,
                "signs in with single sign-on",
                Some(identity_hash),
            )
            .await
    }

    /// Submits a command that changes or removes a user. If that would leave the cluster without an
    /// admin, only ends the user's sessions, and fails the sign-in.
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

    async fn end_sessions(&self, caller: &Caller, user_name: &str) -> Result<(), NodeError> {
        for (key, _) in self
            .control
            .state()
            .sessions
            .iter()
            .filter(|(_, session)| session.user == user_name)
        {
            self.control
                .submit(caller, Command::RemoveSession { key: *key })
                .await?;
        }
        Ok(())
    }

    /// Tests the settings, and raises or clears the alarm about the provider accordingly.
    pub async fn test_settings(&self) -> Result<String, SignOnTestError> {
        let result = Box::pin(self.redeem_unissued_code()).await;
        self.set_provider_failure(match &result {
            Ok(_) | Err(SignOnTestError::Inconclusive { .. }) => None,
            Err(error) => Some(error.to_string()),
        });
        result
    }

    /// Tests Ringfort's client credentials by redeeming an authorization code that was never
    /// issued. A provider checks the credentials before the code (RFC 6749, 4.1.3), so its error
    /// shows whether they are valid.
    async fn redeem_unissued_code(&self) -> Result<String, SignOnTestError> {
        let last_redirect_uri = self.last_redirect_uri.lock().clone();
        let mut flow = SignOnFlow::new("https://localhost", "")?;
        if let Some(redirect_uri) = &last_redirect_uri {
            flow.redirect_uri.clone_from(redirect_uri);
        }
        let provider = self.discover().await?;
        let warning = match &provider.options.groups_claim {
            claim if sign_on::is_user_editable_claim(claim) => {
                format!(". Make sure that people cannot edit their `{claim}`")
            }
            _ => String::new(),
        };

        match provider.redeem_code(&flow, "ringfort-test").await {
            Err(ProviderFailure::Refused(_)) => Ok(format!(
                "it reads the provider's keys, and the provider does not refuse the client{warning}"
            )),
            Err(ProviderFailure::UnauthorizedClient(reason)) if last_redirect_uri.is_none() => {
                Err(SignOnTestError::Inconclusive { reason })
            }
            Err(
                ProviderFailure::Provider(reason) | ProviderFailure::UnauthorizedClient(reason),
            ) => Err(SignOnTestError::TokenEndpoint { reason }),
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
                &self.success_count,
            ),
            (
                "ringfort_sign_ons_failed_total",
                "Returns from the provider that began no session.",
                &self.failure_count,
            ),
        ]
        .map(|(name, help, value)| Gauge {
            name,
            help,
            value: value.load(Ordering::Relaxed),
        })
        .into()
    }

    fn local_findings(&self, this_machine: Subject) -> Vec<Finding> {
        let advice = "Correct that, and run `ringfort config test oidc`. Local users and one-time links still work.";
        let to_finding = |reason| {
            Finding::new(
                Code::SignOnFailing,
                this_machine,
                format!("The provider of single sign-on fails: {reason}."),
                advice,
            )
        };
        self.provider_failure
            .lock()
            .iter()
            .map(to_finding)
            .collect()
    }
}

/// Checks the provider periodically. This detects a failure before somebody needs to sign in, and
/// also detects when the provider recovers.
impl Worker for SignOn {
    const NAME: &str = "single sign-on";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        *self.last_discovery.lock() = None;
        if !self.is_monitored() {
            self.set_provider_failure(None);
        } else if self.provider_failure.lock().is_some() {
            let _test_result = self.test_settings().await;
        } else if let Err(error) = self.discover().await {
            self.set_provider_failure(Some(error.to_string()));
        }

        if let Some(failure) = &*self.provider_failure.lock() {
            worker::record_error(failure);
        }
        Wake::SettingsChange
    }

    async fn signal(&self, _: &mut ()) {
        if !self.is_monitored() {
            return std::future::pending().await;
        }

        let [interval_while_working, interval_while_failing] = CHECK_INTERVALS;
        let wait_start = time::mono();
        loop {
            tokio::time::sleep(interval_while_failing).await;
            if wait_start.elapsed() >= interval_while_working
                || self.provider_failure.lock().is_some()
            {
                return;
            }
        }
    }
}
