//! Identifies callers, and manages tokens and users. An API token has 256 random bits and is stored
//! as its SHA-256. Passwords are stored as argon2id hashes. A scope is a named set of permissions,
//! and only `proto::access::scope` defines what each scope allows. [`crate::access::session`] signs
//! people in.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::hasher::PasswordHashPool;
use crate::access::session::claim::ClaimCode;
use crate::access::session::guard::SignInThrottler;
use crate::access::session::link::UnusedLinks;
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec, schema};
use ringfort_cluster::invites::Invites;
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::rights::Rights;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, Token};
use ringfort_proto::refusal::Refused;
use ringfort_runtime::Runtime;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share_owner::ShareOwner;

pub mod audit;
pub mod certificate;
pub mod departure;
pub mod form_results;
pub mod hasher;
pub mod operators;
pub mod refusals;
pub mod session;
pub mod trust;
pub mod users;

/// The prefix of every API token. It lets people and secret scanners recognise a leaked token.
pub const TOKEN_PREFIX: &str = "rf_";

/// Why a bearer token or a session is refused. The reason is logged, but not sent to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialError {
    Unknown,
    Expired,
}

/// An API token as the token list shows it, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenView {
    pub id: u64,
    pub name: String,
    pub scopes: Vec<Scope>,
    /// The buckets and key prefixes that the token is limited to, such as `readings/site-7/`. Empty
    /// if the token can access all data.
    #[serde(default)]
    pub only: Vec<String>,
    /// When the token was created.
    #[schemars(transform = schema::time)]
    pub made: String,
    #[schemars(transform = schema::time)]
    pub expires: Option<String>,
}

/// Identifies callers, and manages tokens, users and sessions.
pub struct Access {
    addresses: Arc<Addresses>,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    permits: Arc<Permits>,
    pub(crate) hasher: PasswordHashPool,
    /// Throttles failed sign-ins.
    sign_in_throttler: Mutex<SignInThrottler>,
    /// The secret code that allows creating the cluster's first user.
    active_claim_code: Mutex<Option<ClaimCode>>,
    sign_in_links: Mutex<UnusedLinks>,
}

impl Access {
    pub fn new(runtime: &Runtime) -> Result<Self, NodeError> {
        Ok(Self {
            addresses: runtime.addresses.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            permits: runtime.permits.clone(),
            hasher: PasswordHashPool::default(),
            sign_in_throttler: Mutex::new(SignInThrottler::new(&random_secret()?)),
            active_claim_code: Mutex::default(),
            sign_in_links: Mutex::default(),
        })
    }

    /// Identifies the caller that presents the API token `bearer_token`.
    pub fn authenticate_token(
        &self,
        bearer_token: &str,
        client_ip: Option<IpAddr>,
    ) -> Result<Caller, CredentialError> {
        let hash = checksum::sha256(&[bearer_token.as_bytes()]);
        let state = self.control.state();
        // The lookup need not take constant time. Its timing can leak only the hash, which does not
        // reveal the random 256-bit secret.
        let (id, token) = state
            .token_with_hash(&hash)
            .ok_or(CredentialError::Unknown)?;

        match token.expires_ms {
            Some(expires_ms) if WallTime::now().as_millis() >= expires_ms => {
                Err(CredentialError::Expired)
            }
            Some(_) | None => Ok(Caller {
                name: token.name.as_str().into(),
                scopes: token.rights.scopes.as_slice().into(),
                // `Arc::default` avoids an allocation for the empty slice.
                allowed_areas: if token.rights.areas.is_empty() {
                    Arc::default()
                } else {
                    token.rights.areas.as_slice().into()
                },
                via: Via::Token,
                client_ip,
                session: None,
                token_id: Some(*id),
                device: None,
                invoking_token_identity: None,
                base_state: None,
                share: token
                    .rights
                    .is_for_devices()
                    .then(|| self.permits.shares.get_or_create(ShareOwner::Token(*id))),
            }),
        }
    }

    /// Creates a token and returns its id and its secret. The secret is not stored. Refuses a name
    /// of only digits, which could be mistaken for another token's id.
    pub async fn add_token(
        &self,
        caller: &Caller,
        name: &str,
        rights: Rights,
        ttl_ms: Option<u64>,
    ) -> Result<(u64, Redacted<String>), NodeError> {
        // Check the name here, not in the Raft state machine. Old log entries may create tokens
        // with numeric names, and the state machine must still accept those entries on replay.
        if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit()) {
            let reason = "a token's name is more than a number, as each token has a number too";
            return Err(NodeError::Control(Refused::BadName(reason.to_owned())));
        }

        let secret = format!("{TOKEN_PREFIX}{}", codec::base64url(&random_secret()?));
        let created_ms = WallTime::now().as_millis();
        let token = Token {
            name: name.to_owned(),
            hash: checksum::sha256(&[secret.as_bytes()]),
            rights,
            created_ms,
            expires_ms: ttl_ms.map(|ttl_ms| created_ms.saturating_add(ttl_ms)),
        };

        let applied = self
            .control
            .submit(caller, Command::AddToken(token))
            .await?;
        let id = if let Applied::TokenAdded(id) = applied {
            id
        } else {
            0
        };
        Ok((id, Redacted::new(secret)))
    }

    /// Removes a token by its id or name.
    pub async fn remove_token(&self, caller: &Caller, id_or_name: &str) -> Result<(), NodeError> {
        let state = self.control.state();
        let find_by_name = || {
            state
                .tokens
                .iter()
                .find(|(_, token)| token.name == id_or_name)
        };
        let entry_by_id = id_or_name
            .parse()
            .ok()
            .and_then(|id| state.tokens.get_key_value(&id));
        let token_entry = entry_by_id.or_else(find_by_name);
        let (id, token) = token_entry.ok_or_else(|| NodeError::not_found("token", id_or_name))?;

        let audit_text = format!("removes token {id}, `{}`", token.name);
        self.control
            .submit_with_text(caller, audit_text, Command::RemoveToken { id: *id })
            .await?;

        Invites::new(&self.control.raft)
            .remove_revoked(caller)
            .await;
        Ok(())
    }

    /// Lists the tokens, oldest first.
    pub fn tokens(&self) -> Vec<TokenView> {
        let to_view = |(id, token): (&u64, &Token)| TokenView {
            id: *id,
            name: token.name.clone(),
            scopes: token.rights.scopes.clone(),
            only: token.rights.areas.iter().map(ToString::to_string).collect(),
            made: time::rfc3339(token.created_ms),
            expires: token.expires_ms.map(time::rfc3339),
        };
        self.control.state().tokens.iter().map(to_view).collect()
    }
}
