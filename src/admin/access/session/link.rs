//! One-time sign-in links. An admin creates a link for a user, and whoever opens it first is signed
//! in as that user. The node stores only a hash of each link's secret code, and only in memory. A
//! restart therefore invalidates all of the node's links.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::access::Access;
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::maker::IssuingAdmin;
use ringfort_proto::control::sign_on::oidc_settings_snapshot;
use ringfort_proto::control::{Command, State};
use ringfort_proto::refusal::Refused;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::error::NodeError;

/// The limit on unused links. It can be low, because only admins create links.
const SIGN_IN_LINKS_MAX: usize = 64;

/// For throttling, a wrong link code counts as a failed sign-in to this account name. No user can
/// have this name.
pub(super) const THROTTLE_ACCOUNT: &str = "<link>";

pub(super) struct StoredLink {
    pub user: String,
    /// The user's password hash when the link was created.
    pub password_hash: String,
    /// When the user was created. This prevents the link from working for a later user with the
    /// same name.
    user_created_ms: u64,
    /// A snapshot of the single sign-on settings, which determine the user's scopes. The link
    /// becomes invalid if they change.
    oidc_settings: String,
    issuing_admin: IssuingAdmin,
    expires_at: Instant,
}

impl StoredLink {
    /// Whether the link is unexpired, its user is unchanged, and its issuing admin is still
    /// authorized. The check uses the replicated `state`, because users can be changed through any
    /// node.
    fn is_valid(&self, state: &State) -> bool {
        let user = state.users.get(&self.user);
        self.expires_at > time::mono()
            && user.is_some_and(|user| {
                user.created_ms == self.user_created_ms && user.password_hash == self.password_hash
            })
            && user.is_some_and(|user| oidc_settings_snapshot(state, user) == self.oidc_settings)
            && self
                .issuing_admin
                .still_authorizes(state, WallTime::now().as_millis())
    }
}

/// Unused links, by the hash of their code.
#[derive(Default)]
pub struct UnusedLinks(BTreeMap<[u8; 32], StoredLink>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignInLink {
    /// The link's secret. Only its hash is stored.
    pub code: Redacted<String>,
    /// When the link expires.
    pub expires_at: WallTime,
}

impl Access {
    /// Creates a one-time link for a user. Fails with [`Refused::LimitReached`] if too many unused
    /// links exist.
    pub async fn create_sign_in_link(
        &self,
        caller: &Caller,
        user: &str,
        ttl: Duration,
    ) -> Result<SignInLink, NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        let user_record = state
            .users
            .get(user)
            .ok_or_else(|| NodeError::not_found("user", user))?;

        let link = StoredLink {
            user: user.to_owned(),
            password_hash: user_record.password_hash.clone(),
            user_created_ms: user_record.created_ms,
            oidc_settings: oidc_settings_snapshot(&state, user_record),
            issuing_admin: caller.as_issuing_admin(&state)?,
            expires_at: time::mono() + ttl,
        };
        let code = codec::base64url(&random_secret()?);

        self.drop_invalid_links();
        {
            let mut links = self.sign_in_links.lock();
            if links.0.len() >= SIGN_IN_LINKS_MAX {
                let limit_error = Refused::LimitReached {
                    what: "sign-in links waiting to be used".into(),
                    max: SIGN_IN_LINKS_MAX,
                };
                return Err(NodeError::Control(limit_error));
            }
            links.0.insert(checksum::sha256(&[code.as_bytes()]), link);
        }

        let audit_text = format!("makes a one-time sign-in link for user `{user}`");
        self.control
            .submit_with_record(
                caller,
                AuditAction::Grant.on_resource(ResourceKind::User, user),
                audit_text,
                Command::AccessAuditOnly,
            )
            .await?;

        let expires_at = WallTime::now() + ttl;
        Ok(SignInLink {
            code: Redacted::new(code),
            expires_at,
        })
    }

    pub(crate) fn drop_invalid_links(&self) {
        let mut links = self.sign_in_links.lock();
        let state = self.control.state();
        links.0.retain(|_, link| link.is_valid(&state));
    }

    /// Consumes a link, and returns it if it is still valid.
    pub(super) async fn take_link(&self, code: &str) -> Result<Option<StoredLink>, NodeError> {
        let hash = checksum::sha256(&[code.as_bytes()]);
        if !self.sign_in_links.lock().0.contains_key(&hash) {
            return Ok(None);
        }

        // Catch up with the Raft log, because another node may have removed the user or the issuing
        // admin a moment ago.
        self.control.raft.catch_up().await?;
        let link = self.sign_in_links.lock().0.remove(&hash);
        Ok(link.filter(|link| link.is_valid(&self.control.state())))
    }
}
