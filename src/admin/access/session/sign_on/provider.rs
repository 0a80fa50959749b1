//! Runs the authorization code flow with PKCE against an OpenID provider. The crate `openidconnect`
//! sends the requests and verifies the tokens. This file supplies the crate's HTTP client, and
//! turns the crate's errors into messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openidconnect::core::{
    CoreAuthDisplay, CoreAuthPrompt, CoreAuthenticationFlow, CoreClientAuthMethod,
    CoreErrorResponseType, CoreGenderClaim, CoreJsonWebKey, CoreJweContentEncryptionAlgorithm,
    CoreProviderMetadata, CoreRevocableToken, CoreRevocationErrorResponse,
    CoreTokenIntrospectionResponse,
};
use openidconnect::{
    AsyncHttpClient, AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken,
    DiscoveryError, EmptyAdditionalClaims, EndpointMaybeSet, EndpointNotSet, EndpointSet,
    HttpRequest, HttpResponse, IssuerUrl, JwsSigningAlgorithm, Nonce, PkceCodeChallenge,
    PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope, StandardErrorResponse, http, url,
};
use serde_json::Value;
use tokio::time::timeout;

use super::SignOnFlow;
use super::tokens::{IdToken, TokenError, Tokens};
use ringfort_net::call::{Endpoint, EndpointError, RequestError};
use ringfort_net::client::BodyError;
use ringfort_proto::control::sign_on;
use ringfort_proto::control::sign_on::GroupsClaimError;
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::settings::calls::CallError;
use ringfort_runtime::settings::mail::sanitize_header;
use ringfort_runtime::settings::sign_on::SignOnOptions;

/// The timeout of each request to the provider. One sign-in sends up to four requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

type Client = openidconnect::Client<
    EmptyAdditionalClaims,
    CoreAuthDisplay,
    CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm,
    CoreJsonWebKey,
    CoreAuthPrompt,
    StandardErrorResponse<CoreErrorResponseType>,
    Tokens,
    CoreTokenIntrospectionResponse,
    CoreRevocableToken,
    CoreRevocationErrorResponse,
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

/// The person who signs in, as the provider describes them.
pub(super) struct Person {
    /// The provider's stable id of the person (the claim `sub`).
    pub(super) subject: String,
    pub(super) name: String,
    pub(super) groups: Result<BTreeSet<String>, GroupsClaimError>,
}

/// Why a sign-in through the provider failed. Each variant holds the message.
pub(super) enum ProviderFailure {
    /// The provider is unreachable, faulty or misconfigured, so nobody can sign in.
    Provider(String),
    /// The provider rejects Ringfort as an OAuth client. Some providers also report an unknown
    /// redirect URI this way.
    UnauthorizedClient(String),
    /// The provider works, but its response does not prove an identity. Only this sign-in is
    /// refused.
    Refused(String),
}

/// Why a request to the provider failed, or why discovery (fetching its metadata and signing keys)
/// failed.
#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    #[error("`oidc_issuer`, `oidc_client` and `oidc_scopes` are not all set")]
    NotConfigured,
    #[error("`oidc_issuer`: {0}")]
    InvalidIssuer(#[source] url::ParseError),
    #[error("{address} has no HTTPS")]
    NoHttps { address: String },
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error(transparent)]
    Connect(#[from] CallError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("it does not answer in {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("its answer has more than 1 MiB")]
    ResponseTooLarge,
    #[error("`oidc_issuer` must be exactly the provider's own name: {name:.400}")]
    IssuerMismatch { name: String },
    #[error("it answers {status} and no description; check `oidc_issuer`")]
    NoMetadata { status: http::StatusCode },
    #[error(
        "its description or its keys cannot be read; check `oidc_issuer`, and that it has a signing key"
    )]
    MalformedMetadata,
    #[error("it publishes no signing key; give this client one at the provider")]
    NoSigningKey,
}

impl From<Arc<ProviderError>> for ProviderFailure {
    fn from(error: Arc<ProviderError>) -> Self {
        Self::Provider(error.to_string())
    }
}

#[derive(Debug, thiserror::Error)]
enum UserInfoError {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error("it responds with {status}")]
    Status { status: http::StatusCode },
    #[error("its response is not JSON; the provider must not sign it")]
    NotJson(#[from] serde_json::Error),
    #[error("it describes another subject")]
    OtherSubject,
}

/// A snapshot of the provider's metadata and signing keys, from one discovery.
pub(super) struct Provider {
    http_client: HttpClient,
    metadata: CoreProviderMetadata,
    pub(super) options: SignOnOptions,
}

/// An HTTP client that follows no redirect, and calls only the addresses that the setting
/// `may_call` allows.
struct HttpClient(Arc<Settings>);

impl HttpClient {
    fn endpoint(&self, url: &str) -> Result<Endpoint, ProviderError> {
        let endpoint = Endpoint::new(url, &self.0.outbound_allowlist)?;
        if endpoint.is_tls || endpoint.is_loopback() {
            Ok(endpoint)
        } else {
            Err(ProviderError::NoHttps {
                address: endpoint.address(),
            })
        }
    }

    async fn send_request(&self, request: HttpRequest) -> Result<HttpResponse, ProviderError> {
        let (head, body) = request.into_parts();
        let mut endpoint = self.endpoint(&head.uri.to_string())?;
        let stream = self.0.configured().outbound.connect(&mut endpoint).await?;

        let headers = Vec::from_iter(head.headers.iter().map(|(name, value)| {
            (
                name.as_str(),
                String::from_utf8_lossy(value.as_bytes()).into(),
            )
        }));
        let mut response = endpoint
            .request(stream, head.method, &headers, body.into())
            .await?;

        let mut body = Vec::new();
        while let Some(chunk) = response.next_chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(ProviderError::ResponseTooLarge);
            }
        }
        Ok(HttpResponse::from_parts(response.head, body))
    }
}

impl<'c> AsyncHttpClient<'c> for HttpClient {
    type Error = ProviderError;
    type Future = BoxFuture<'c, Result<HttpResponse, ProviderError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            timeout(REQUEST_TIMEOUT, self.send_request(request))
                .await
                .map_err(|_elapsed| ProviderError::Timeout)?
        })
    }
}

impl Provider {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the library may add variants"
    )]
    pub(super) async fn discover(settings: Arc<Settings>) -> Result<Self, ProviderError> {
        let options = settings
            .sign_on
            .clone()
            .ok_or(ProviderError::NotConfigured)?;
        let issuer =
            IssuerUrl::new(options.issuer.clone()).map_err(ProviderError::InvalidIssuer)?;

        let http_client = HttpClient(settings);
        let metadata = CoreProviderMetadata::discover_async(issuer, &http_client)
            .await
            .map_err(|error| match error {
                DiscoveryError::Request(error) => error,
                DiscoveryError::Validation(reason) => ProviderError::IssuerMismatch {
                    name: reason.split('`').nth(1).unwrap_or(&reason).to_owned(),
                },
                DiscoveryError::Response(status, ..) => ProviderError::NoMetadata { status },
                _ => ProviderError::MalformedMetadata,
            })?;

        let signs_with_client_secret = metadata
            .id_token_signing_alg_values_supported()
            .iter()
            .any(|alg| alg.uses_shared_secret());
        if metadata.jwks().keys().is_empty() && !signs_with_client_secret {
            return Err(ProviderError::NoSigningKey);
        }
        Ok(Self {
            http_client,
            metadata,
            options,
        })
    }

    /// The provider's URLs that a sign-in calls, apart from the issuer URL.
    pub(super) fn urls(&self) -> Vec<String> {
        let Self { metadata, .. } = self;
        let optional_urls = [
            metadata.token_endpoint().map(|url| url.to_string()),
            metadata.userinfo_endpoint().map(|url| url.to_string()),
        ];
        optional_urls
            .into_iter()
            .flatten()
            .chain([metadata.jwks_uri().to_string()])
            .collect()
    }

    fn client(&self, flow: &SignOnFlow) -> Result<Client, ProviderFailure> {
        let redirect_url = RedirectUrl::new(flow.redirect_uri.clone())
            .map_err(|error| ProviderFailure::Refused(error.to_string()))?;
        let secret = self
            .options
            .client_secret
            .as_ref()
            .map(|secret| ClientSecret::new(secret.reveal().to_owned()));
        let auth_methods = self.metadata.token_endpoint_auth_methods_supported();
        let supports_basic_auth = auth_methods
            .is_none_or(|supported| supported.contains(&CoreClientAuthMethod::ClientSecretBasic));

        let client = Client::from_provider_metadata(
            self.metadata.clone(),
            ClientId::new(self.options.client_id.clone()),
            secret,
        );
        Ok(client
            .set_redirect_uri(redirect_url)
            .set_auth_type(if supports_basic_auth {
                AuthType::BasicAuth
            } else {
                AuthType::RequestBody
            }))
    }

    /// Returns the provider's URL at which the browser signs in.
    pub(super) fn sign_in_url(&self, flow: &SignOnFlow) -> Result<String, ProviderFailure> {
        // Some providers return the groups claim only if a scope of the same name is requested, but
        // others refuse unknown scopes. So request a default scope only if the provider supports
        // it. If the provider publishes no list of scopes, assume that it supports only `profile`.
        let is_supported_scope = |name: &&str| {
            self.metadata
                .scopes_supported()
                .map_or(*name == "profile", |supported| {
                    supported.iter().any(|scope| scope.as_str() == *name)
                })
        };

        // Configured scopes replace the defaults, and are requested even if unsupported.
        let mut scopes = BTreeSet::from_iter(self.options.oauth_scopes.iter().map(String::as_str));
        if scopes.is_empty() {
            scopes.extend(
                ["profile", "email", &self.options.groups_claim]
                    .into_iter()
                    .filter(is_supported_scope),
            );
        }
        // `openidconnect` adds the scope `openid` itself.
        scopes.remove("openid");

        let [state, nonce, verifier] = flow.state_nonce_and_verifier();
        let (url, ..) = self
            .client(flow)?
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                || CsrfToken::new(state),
                || Nonce::new(nonce),
            )
            .add_scopes(scopes.into_iter().map(|name| Scope::new(name.to_owned())))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(
                &PkceCodeVerifier::new(verifier),
            ))
            .url();
        Ok(url.into())
    }

    /// Exchanges the authorization code for tokens at the provider's token endpoint.
    pub(super) async fn redeem_code(
        &self,
        flow: &SignOnFlow,
        code: &str,
    ) -> Result<Tokens, ProviderFailure> {
        let client = self.client(flow)?;
        let [.., verifier] = flow.state_nonce_and_verifier();
        let request = client.exchange_code(AuthorizationCode::new(code.to_owned()));
        let request = request.map_err(|error| ProviderFailure::Provider(error.to_string()))?;
        let response = request
            .set_pkce_verifier(PkceCodeVerifier::new(verifier))
            .request_async(&self.http_client)
            .await;

        // The provider's error description names the cause, such as an expired secret. The
        // description may also quote the request, so it is dropped if it contains the client
        // secret.
        let safe_description = |error: &StandardErrorResponse<CoreErrorResponseType>| {
            let text = error.error_description()?;
            let is_safe = self
                .options
                .client_secret
                .as_ref()
                .is_none_or(|secret| !text.contains(secret.reveal()));
            is_safe.then(|| {
                format!(
                    "; it says {}",
                    mark_private(&sanitize_header(&format!("{text:.300}")))
                )
            })
        };
        response.map_err(|error| match error {
            RequestTokenError::ServerResponse(response) => match response.error() {
                CoreErrorResponseType::InvalidGrant | CoreErrorResponseType::InvalidRequest => {
                    ProviderFailure::Refused(format!(
                        "the provider does not accept this code, which may be used or too old{}",
                        safe_description(&response).unwrap_or_default()
                    ))
                }
                error_type @ (CoreErrorResponseType::InvalidClient
                | CoreErrorResponseType::InvalidScope
                | CoreErrorResponseType::UnauthorizedClient
                | CoreErrorResponseType::UnsupportedGrantType
                | CoreErrorResponseType::Extension(_)) => {
                    let reason = format!(
                        "it answers `{:.40}`; check `oidc_client` and `oidc_secret`{}",
                        error_type.as_ref(),
                        safe_description(&response).unwrap_or_default()
                    );
                    if *error_type == CoreErrorResponseType::UnauthorizedClient {
                        ProviderFailure::UnauthorizedClient(reason)
                    } else {
                        ProviderFailure::Provider(reason)
                    }
                }
            },
            RequestTokenError::Request(error) => ProviderFailure::Provider(error.to_string()),
            RequestTokenError::Parse(..) | RequestTokenError::Other(_) => {
                ProviderFailure::Provider(
                    "the answer of its token endpoint cannot be read".to_owned(),
                )
            }
        })
    }

    pub(super) async fn identify_person(
        &self,
        flow: &SignOnFlow,
        code: &str,
    ) -> Result<Person, ProviderFailure> {
        let tokens = self.redeem_code(flow, code).await?;

        let to_refusal = |error: TokenError| {
            let reason = error.to_string();
            ProviderFailure::Refused(format!("the provider's ID token is refused: {reason:.400}"))
        };
        let token = tokens
            .id_token
            .as_deref()
            .ok_or_else(|| to_refusal(TokenError::Missing))?;

        let [_, nonce, _] = flow.state_nonce_and_verifier();
        let verification_result = IdToken::parse(token).and_then(|id_token| {
            id_token.verify(&self.metadata, &self.options, &Nonce::new(nonce))
        });
        let (subject, claims) = verification_result.map_err(to_refusal)?;

        let groups_claim = &self.options.groups_claim;
        let email_may_be_unverified =
            groups_claim == "email" && claims.get("email_verified").is_none();
        let mut claim_sets = vec![claims];
        let lacks_groups = sign_on::groups_from_claims(&claim_sets, groups_claim)
            == Err(GroupsClaimError::Missing);
        if lacks_groups
            || email_may_be_unverified
            || sign_on::name_from_claims(&claim_sets).is_none()
        {
            match self.fetch_user_info(&tokens, &subject).await {
                Ok(claims) => claim_sets.extend(claims),
                Err(error) if lacks_groups || email_may_be_unverified => {
                    let reason = error.to_string();
                    let missing_claim = if lacks_groups {
                        groups_claim
                    } else {
                        "email_verified"
                    };
                    return Err(ProviderFailure::Refused(format!(
                        "the provider's user info fails: {reason:.400}; it is asked because the ID token has no claim `{missing_claim}`"
                    )));
                }
                Err(error) => tracing::info!(
                    why = error.to_string(),
                    "a user is named after its subject, because the user info fails"
                ),
            }
        }

        let name = sign_on::name_from_claims(&claim_sets)
            .unwrap_or(&subject)
            .to_owned();
        Ok(Person {
            name,
            groups: sign_on::groups_from_claims(&claim_sets, groups_claim),
            subject,
        })
    }

    /// Fetches claims from the user info endpoint. In the authorization code flow, most claims come
    /// from this endpoint and may be missing from the ID token (OpenID Connect Core, 5.4). Returns
    /// `None` if the provider has no such endpoint.
    async fn fetch_user_info(
        &self,
        tokens: &Tokens,
        subject: &str,
    ) -> Result<Option<Value>, UserInfoError> {
        let Some(url) = self.metadata.userinfo_endpoint() else {
            return Ok(None);
        };
        let request = http::Request::get(url.as_str())
            .header("accept", "application/json")
            .header(
                "authorization",
                format!("Bearer {}", tokens.access_token.secret()),
            )
            .body(Vec::new())?;

        let response = self.http_client.call(request).await?;
        if response.status() != http::StatusCode::OK {
            return Err(UserInfoError::Status {
                status: response.status(),
            });
        }

        let claims: Value = serde_json::from_slice(response.body())?;
        if claims.get("sub").is_none_or(|sub| sub != subject) {
            return Err(UserInfoError::OtherSubject);
        }
        Ok(Some(claims))
    }
}
