//! The settings of single sign-on with OpenID Connect.

use ringfort_config::Config;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::control::settings::{OIDC_SECRET, Settings};
use ringfort_proto::control::sign_on;
use ringfort_proto::secret::Secret;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignOnOptions {
    pub issuer: String,
    pub client_id: String,
    /// `None` for a public OAuth client, which has no secret.
    pub client_secret: Option<Secret>,
    /// Pairs of an identity provider group and the access scope that its members get. These are
    /// Ringfort's scopes, not OAuth scopes.
    pub group_scopes: Vec<(String, Scope)>,
    /// The name of the token claim that lists a user's groups.
    pub groups_claim: String,
    /// The OAuth scopes to request. If the list is empty, Ringfort chooses among the provider's
    /// supported scopes.
    pub oauth_scopes: Vec<String>,
    /// The `aud` values that an ID token may contain in addition to the client id.
    pub extra_audiences: Vec<String>,
}

impl SignOnOptions {
    pub(super) fn from_config(config: &Config, cluster_settings: &Settings) -> Option<Self> {
        Some(Self {
            issuer: config.non_empty_value("oidc_issuer")?,
            client_id: config.non_empty_value("oidc_client")?,
            client_secret: cluster_settings.get(OIDC_SECRET).cloned(),
            group_scopes: sign_on::parse_grants(&config.non_empty_value("oidc_scopes")?).ok()?,
            groups_claim: config.non_empty_value("oidc_claim")?,
            oauth_scopes: config
                .list("oidc_request_scopes")
                .iter()
                .flat_map(|item| item.split_whitespace())
                .map(str::to_owned)
                .collect(),
            extra_audiences: config.list("oidc_audiences"),
        })
    }
}
