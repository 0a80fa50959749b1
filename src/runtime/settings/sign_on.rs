//! The settings of single sign-on.

use ringfort_config::Config;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::control::settings::{OIDC_SECRET, Settings};
use ringfort_proto::control::sign_on;
use ringfort_proto::secret::Secret;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignOnOptions {
    pub issuer: String,
    pub client: String,
    /// `None` for a public client.
    pub secret: Option<Secret>,
    pub grants: Vec<(String, Scope)>,
    pub claim: String,
    /// Empty: chosen from those that the provider offers.
    pub request_scopes: Vec<String>,
    pub audiences: Vec<String>,
}

impl SignOnOptions {
    pub(super) fn of(config: &Config, shared: &Settings) -> Option<Self> {
        Some(Self {
            issuer: config.named("oidc_issuer")?,
            client: config.named("oidc_client")?,
            secret: shared.get(OIDC_SECRET).cloned(),
            grants: sign_on::parse_grants(&config.named("oidc_scopes")?).ok()?,
            claim: config.named("oidc_claim")?,
            request_scopes: config
                .list("oidc_request_scopes")
                .iter()
                .flat_map(|item| item.split_whitespace())
                .map(str::to_owned)
                .collect(),
            audiences: config.list("oidc_audiences"),
        })
    }
}
