//! Talks to an OpenID provider: the authorization code flow with PKCE. The crate `openidconnect` makes the requests and checks
//! the tokens. This file gives it our way to the network, and puts its errors into words that quote no answer.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreErrorResponseType, CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm, CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::{
    AdditionalClaims, AsyncHttpClient, AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken, DiscoveryError,
    EndpointMaybeSet, EndpointNotSet, EndpointSet, HttpRequest, HttpResponse, IssuerUrl, Nonce, OAuth2TokenResponse,
    PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope, SubjectIdentifier, TokenResponse,
    UserInfoClaims, UserInfoError,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use super::Flow;
use ringfort_base::release;
use ringfort_net::call::Endpoint;
use ringfort_proto::access::sign_on;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::settings::sign_on::SignOnOptions;

/// For each request. A person waits for up to four.
const PATIENCE: Duration = Duration::from_secs(8);
const ANSWER_BYTES_MAX: usize = 1 << 20;

type Client =
    CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointMaybeSet, EndpointMaybeSet>;
type IdToken =
    openidconnect::IdToken<Others, CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm>;

/// The claims that no standard names.
#[derive(Debug, Serialize, Deserialize)]
struct Others {
    #[serde(flatten)]
    all: Map<String, Value>,
}

impl AdditionalClaims for Others {}

pub(super) struct Person {
    pub(super) subject: String,
    pub(super) name: String,
    /// `None` if the provider does not tell them.
    pub(super) groups: Option<BTreeSet<String>>,
}

pub(super) enum Failure {
    /// Nobody can sign in.
    Provider(String),
    /// This answer proves nothing.
    Refused(String),
}

/// The provider as it describes itself at one moment, with its keys.
pub(super) struct Provider {
    network: Network,
    metadata: CoreProviderMetadata,
    pub(super) options: SignOnOptions,
}

/// Follows no redirect, and calls only what `may_call` allows.
struct Network(Arc<Settings>);

impl Network {
    fn endpoint(&self, url: &str) -> Result<Endpoint, String> {
        let endpoint = Endpoint::new(url, &self.0.may_call)?;
        if endpoint.is_tls || endpoint.is_loopback() {
            Ok(endpoint)
        } else {
            Err(format!("{} has no HTTPS", endpoint.address()))
        }
    }

    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, String> {
        let (head, body) = request.into_parts();
        let mut endpoint = self.endpoint(&head.uri.to_string())?;
        let stream = self.0.calls.connect(&mut endpoint).await?;
        let mut headers = vec![("user-agent", format!("ringfort/{}", release::own()))];
        headers.extend(
            head.headers.iter().map(|(name, it)| (name.as_str(), String::from_utf8_lossy(it.as_bytes()).into())),
        );
        let mut response = endpoint.request(stream, head.method, &headers, body.into()).await?;
        let mut body = Vec::new();
        while let Some(piece) = response.piece().await? {
            body.extend_from_slice(&piece);
            if body.len() > ANSWER_BYTES_MAX {
                return Err("its answer has more than 1 MiB".to_owned());
            }
        }
        Ok(HttpResponse::from_parts(response.head, body))
    }
}

impl<'c> AsyncHttpClient<'c> for Network {
    type Error = io::Error;
    type Future = BoxFuture<'c, io::Result<HttpResponse>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        let late = |_| Err(format!("it does not answer in {} s", PATIENCE.as_secs()));
        Box::pin(async move {
            timeout(PATIENCE, self.exchange(request)).await.unwrap_or_else(late).map_err(io::Error::other)
        })
    }
}

impl Provider {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the library may add variants")]
    pub(super) async fn discover(settings: Arc<Settings>) -> Result<Self, String> {
        let options =
            settings.sign_on.clone().ok_or("`oidc_issuer`, `oidc_client` and `oidc_scopes` are not all set")?;
        let issuer = IssuerUrl::new(options.issuer.clone()).map_err(|error| format!("`oidc_issuer`: {error}"))?;
        let network = Network(settings);
        let metadata = CoreProviderMetadata::discover_async(issuer, &network).await.map_err(|error| match error {
            DiscoveryError::Request(error) => error.to_string(),
            DiscoveryError::Validation(why) => {
                format!(
                    "`oidc_issuer` must be exactly the provider's own name: {:.400}",
                    why.split('`').nth(1).unwrap_or(&why)
                )
            }
            DiscoveryError::Response(status, ..) => {
                format!("it answers {status} and no description; check `oidc_issuer`")
            }
            _ => "its description or its keys cannot be read; check `oidc_issuer`".to_owned(),
        })?;
        Ok(Self { network, metadata, options })
    }

    /// What a sign-in calls besides the issuer.
    pub(super) fn urls(&self) -> Vec<String> {
        let Self { metadata, .. } = self;
        let optional =
            [metadata.token_endpoint().map(|it| it.to_string()), metadata.userinfo_endpoint().map(|it| it.to_string())];
        optional.into_iter().flatten().chain([metadata.jwks_uri().to_string()]).collect()
    }

    fn client(&self, flow: &Flow) -> Result<Client, Failure> {
        let back = RedirectUrl::new(flow.callback.clone()).map_err(|error| Failure::Refused(error.to_string()))?;
        let secret = self.options.secret.as_ref().map(|secret| ClientSecret::new(secret.reveal().to_owned()));
        let methods = self.metadata.token_endpoint_auth_methods_supported();
        let has_basic = methods.is_none_or(|all| all.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let client =
            Client::from_provider_metadata(self.metadata.clone(), ClientId::new(self.options.client.clone()), secret);
        Ok(client.set_redirect_uri(back).set_auth_type(if has_basic {
            AuthType::BasicAuth
        } else {
            AuthType::RequestBody
        }))
    }

    /// Where the browser goes to sign in.
    pub(super) fn sign_in_url(&self, flow: &Flow) -> Result<String, Failure> {
        // Some providers tell the groups only for a scope of that name, and others refuse a scope that they do not know.
        let is_offered = |name: &&str| {
            self.metadata.scopes_supported().map_or(*name == "profile", |all| all.iter().any(|it| it.as_str() == *name))
        };
        let wanted = BTreeSet::from(["profile", "email", &self.options.claim]);
        let [state, nonce, verifier] = flow.proofs();
        let (url, ..) = self
            .client(flow)?
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, || CsrfToken::new(state), || Nonce::new(nonce))
            .add_scopes(wanted.into_iter().filter(is_offered).map(|name| Scope::new(name.to_owned())))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&PkceCodeVerifier::new(verifier)))
            .url();
        Ok(url.into())
    }

    pub(super) async fn redeem(&self, flow: &Flow, code: &str) -> Result<CoreTokenResponse, Failure> {
        let client = self.client(flow)?;
        let [.., verifier] = flow.proofs();
        let request = client.exchange_code(AuthorizationCode::new(code.to_owned()));
        let request = request.map_err(|error| Failure::Provider(error.to_string()))?;
        let answer = request.set_pkce_verifier(PkceCodeVerifier::new(verifier)).request_async(&self.network).await;
        answer.map_err(|error| match error {
            RequestTokenError::ServerResponse(answer) => match answer.error() {
                CoreErrorResponseType::InvalidGrant | CoreErrorResponseType::InvalidRequest => {
                    Failure::Refused("the provider does not accept this code, which may be used or too old".to_owned())
                }
                other @ (CoreErrorResponseType::InvalidClient
                | CoreErrorResponseType::InvalidScope
                | CoreErrorResponseType::UnauthorizedClient
                | CoreErrorResponseType::UnsupportedGrantType
                | CoreErrorResponseType::Extension(_)) => Failure::Provider(format!(
                    "it answers `{:.40}`; check `oidc_client` and `oidc_secret`",
                    other.as_ref()
                )),
            },
            RequestTokenError::Request(error) => Failure::Provider(error.to_string()),
            RequestTokenError::Parse(..) | RequestTokenError::Other(_) => {
                Failure::Provider("the answer of its token endpoint cannot be read".to_owned())
            }
        })
    }

    /// Checks signature, issuer, audience, expiry and nonce.
    pub(super) async fn identify(&self, flow: &Flow, code: &str) -> Result<Person, Failure> {
        let tokens = self.redeem(flow, code).await?;
        let client = self.client(flow)?;
        let refused = |why: String| Failure::Refused(format!("the provider's ID token is refused: {why:.300}"));
        let token = tokens.id_token().and_then(|token| token.to_string().parse::<IdToken>().ok());
        let token = token.ok_or_else(|| refused("there is none".to_owned()))?;
        let [_, nonce, _] = flow.proofs();
        let claims =
            token.claims(&client.id_token_verifier(), &Nonce::new(nonce)).map_err(|it| refused(it.to_string()))?;
        // The library leaves this check to its caller.
        if claims.authorized_party().is_some_and(|party| **party != self.options.client) {
            return Err(refused("it was issued to another client".to_owned()));
        }
        let mut all = vec![json!(claims)];
        let groups_in = |all: &[Value]| all.iter().find_map(|claims| sign_on::groups(claims, &self.options.claim));
        if groups_in(&all).is_none() {
            all.extend(self.user_info(&client, &tokens, claims.subject()).await?);
        }
        let name =
            ["preferred_username", "email"].iter().find_map(|name| all.iter().find_map(|it| it.get(name)?.as_str()));
        let subject = claims.subject().to_string();
        Ok(Person { name: name.unwrap_or(&subject).to_owned(), groups: groups_in(&all), subject })
    }

    /// By the standard, the code flow gives most claims only here (Core, 5.4). `None` if the provider has no such endpoint.
    async fn user_info(
        &self,
        client: &Client,
        tokens: &CoreTokenResponse,
        subject: &SubjectIdentifier,
    ) -> Result<Option<Value>, Failure> {
        let Ok(request) = client.user_info(tokens.access_token().clone(), Some(subject.clone())) else {
            return Ok(None);
        };
        let claims: UserInfoClaims<Others, CoreGenderClaim> =
            request.request_async(&self.network).await.map_err(|error| {
                let why =
                    if let UserInfoError::Request(inner) = &error { inner.to_string() } else { error.to_string() };
                Failure::Refused(format!(
                    "the provider's user info fails: {why:.400}; it is asked because the ID token has no claim `{}`",
                    self.options.claim
                ))
            })?;
        Ok(Some(json!(claims)))
    }
}
