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
    /// Each pair grants a scope to the members of one of the provider's groups.
    pub grants: Vec<(String, Scope)>,
    /// The claim that lists a user's groups.
    pub claim: String,
    /// The OAuth scopes to request. If empty, they are chosen from those that the provider offers.
    pub request_scopes: Vec<String>,
    pub audiences: Vec<String>,
}

impl SignOnOptions {
    pub(super) fn of(config: &Config, cluster_settings: &Settings) -> Option<Self> {
        Some(Self {
            issuer: config.non_empty_value("oidc_issuer")?,
            client: config.non_empty_value("oidc_client")?,
            secret: cluster_settings.get(OIDC_SECRET).cloned(),
            grants: sign_on::parse_grants(&config.non_empty_value("oidc_scopes")?).ok()?,
            claim: config.non_empty_value("oidc_claim")?,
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
