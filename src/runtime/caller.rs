//! The sender of a request, and its rights.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::NodeError;
use crate::share::Share;
use ringfort_base::rng;
use ringfort_base::time::WallTime;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::access::fleet::{AccessTarget, Device};
use ringfort_proto::access::rights::{Area, AreaResource};
use ringfort_proto::access::scope::{Need, Scope};
use ringfort_proto::access::{rights, scope};
use ringfort_proto::control::credential::Credential;
use ringfort_proto::control::maker::IssuingAdmin;
use ringfort_proto::control::{SessionKey, State};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Action;

/// The prefix of [`Caller::name`] if the caller is the deployed app. No token can be mistaken for
/// the app, because token names contain no colon.
pub const APP_PREFIX: &str = "app:";

/// The sender of a request. It must be cheap to create and to clone, because every request has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The caller's name in logs and the audit log. Together with `via`, it keeps the idempotency
    /// keys of different callers apart.
    pub name: Arc<str>,
    /// The kinds of operation that the caller may perform.
    pub scopes: Arc<[Scope]>,
    /// The buckets, key prefixes, documents and sinks that the caller may access. Empty means all.
    pub allowed_areas: Arc<[Area]>,
    /// How the caller authenticated.
    pub via: Via,
    /// The client's address. `None` for the control socket.
    pub client_ip: Option<IpAddr>,
    pub session: Option<SessionKey>,
    /// The id of the token, if the caller sent one.
    pub token_id: Option<u64>,
    /// Set if the caller is a device of a fleet (a group of devices with common access rules). The
    /// device's rules then decide what the caller may access, in place of `allowed_areas`.
    pub device: Option<Arc<Device>>,
    /// The caller's share of this node's capacity: its quota of concurrent requests and other
    /// resources.
    pub share: Option<Arc<Share>>,
    /// Set if the app sends this request while it handles a client's call. Holds the
    /// [identity](Self::token_identity) of that client's token.
    pub invoking_token_identity: Option<u64>,
    /// The snapshot of the control state that the caller's commands are conditional on. See
    /// [`Self::based_on`].
    pub base_state: Option<Arc<BaseState>>,
}

/// The snapshot of the control state (the cluster's replicated metadata) on which a caller's
/// changes are based.
pub struct BaseState {
    pub state: Arc<State>,
    /// Whether one of the caller's commands has changed the control state since this snapshot.
    pub has_caller_made_changes: AtomicBool,
}

impl PartialEq for BaseState {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }
}

impl Eq for BaseState {}

impl std::fmt::Debug for BaseState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BaseState").finish_non_exhaustive()
    }
}

impl Caller {
    /// The machine's owner, who calls through the local control socket.
    pub fn local() -> Self {
        Self::local_named("local owner")
    }

    /// A caller for an action that the node takes by itself. It has the machine owner's rights, and
    /// the audit log shows it as `name`.
    pub fn local_named(name: &str) -> Self {
        Self {
            name: name.into(),
            scopes: [Scope::Admin].into(),
            via: Via::Local,
            ..Self::anonymous(None)
        }
    }

    pub fn anonymous(client_ip: Option<IpAddr>) -> Self {
        Self {
            name: "anonymous".into(),
            scopes: [].into(),
            allowed_areas: [].into(),
            via: Via::Anonymous,
            client_ip,
            session: None,
            token_id: None,
            device: None,
            share: None,
            invoking_token_identity: None,
            base_state: None,
        }
    }

    /// Returns a copy of this caller for optimistic concurrency control. Its commands may replace a
    /// definition, such as a bucket's, only if the definition has not changed since the snapshot
    /// `state`. Take the snapshot before reading anything that the commands depend on.
    #[must_use]
    pub fn based_on(&self, state: Arc<State>) -> Self {
        Self {
            base_state: Some(Arc::new(BaseState {
                state,
                has_caller_made_changes: false.into(),
            })),
            ..self.clone()
        }
    }

    /// Whether this caller has changed the control state since [`Self::based_on`].
    pub fn has_made_changes(&self) -> bool {
        self.base_state
            .as_ref()
            .is_some_and(|base_state| base_state.has_caller_made_changes.load(Ordering::Relaxed))
    }

    /// The caller's token, device or session. `None` if it has none, like the local owner or an
    /// anonymous caller.
    pub fn credential(&self) -> Option<Credential> {
        if let Some(token_id) = self.token_id {
            return Some(Credential::Token(token_id));
        }
        if let Some(device) = &self.device {
            return Some(Credential::Device(Arc::clone(device)));
        }
        self.session
            .map(|key| Credential::Session(key, Arc::clone(&self.scopes)))
    }

    /// Returns this caller as the issuer of an invite or a link, which must be an admin. Fails if
    /// the caller is no longer an admin in `state`.
    pub fn as_issuing_admin(&self, state: &State) -> Result<IssuingAdmin, NodeError> {
        let now_ms = WallTime::now().as_millis();
        let is_credential_valid = self
            .credential()
            .is_none_or(|credential| credential.still_grants_initial_scopes(state, now_ms));

        match IssuingAdmin::from_name(state, self.via, &self.name, now_ms) {
            Some(admin) if is_credential_valid => Ok(admin),
            _ => Err(access_revoked_error()),
        }
    }

    /// Whether this caller has the permission `need`.
    pub fn may(&self, need: Need) -> bool {
        (need == Need::NodeOwner && self.via == Via::Local) || need.is_met_by(&self.scopes)
    }

    /// Checks that this caller has the permission `need`. The [`NodeError::Forbidden`] error names
    /// the required scopes and the granted scopes.
    pub fn check(&self, need: Need) -> Result<(), NodeError> {
        if self.may(need) {
            return Ok(());
        }

        let granted_scopes = if self.scopes.is_empty() {
            "none".to_owned()
        } else {
            scope::describe(&self.scopes)
        };

        Err(NodeError::Forbidden(match (need.scopes(), self.via) {
            ([], _) if need == Need::SecondSite => {
                "only the second site may, with the secret of its link".to_owned()
            }
            ([], _) => "only the node's owner may, on its own machine, through the control socket"
                .to_owned(),
            (required_scopes, Via::Session) => {
                format!(
                    "this needs the scope {}; you have {granted_scopes}; an admin can change that",
                    scope::describe_alternatives(required_scopes)
                )
            }
            (required_scopes, Via::Local | Via::Anonymous | Via::Token) => {
                format!(
                    "this needs the scope {}; this token has {granted_scopes}",
                    scope::describe_alternatives(required_scopes)
                )
            }
        }))
    }

    pub fn is_app(&self) -> bool {
        self.name.starts_with(APP_PREFIX)
    }

    /// Returns a hash of the token's name, which identifies the token in stored keys. The token's
    /// id is unsuitable for that, because restoring a backup assigns new ids.
    pub fn token_identity(&self) -> Option<u64> {
        self.token_id
            .map(|_| ringfort_base::checksum::sha256_u64(&[self.name.as_bytes()]))
    }

    /// Returns the namespace for this caller's idempotency keys, so that keys of different callers
    /// never collide. For a device, the namespace includes the device's id. For the deployed app,
    /// it identifies the client that called the app.
    pub fn idempotency_scope(&self) -> Vec<u8> {
        let client_suffix = match (&self.device, &self.share) {
            (Some(device), _) => format!("/{}", device.id),
            // All anonymous visitors of the app's web pages share one namespace, because a webhook
            // may be retried from another IP address.
            (None, Some(share)) if share.is_visitor() => "/visitors".to_owned(),
            (None, Some(share)) if self.is_app() && self.invoking_token_identity.is_none() => {
                format!("/{}", share.owner_id())
            }
            (None, _) => String::new(),
        };

        let token_suffix = match self.invoking_token_identity {
            Some(identity) => format!("#{identity}"),
            None => String::new(),
        };

        // The namespace is stored, so the discriminant of `via` must never change. The audit log's
        // hash chain depends on the same discriminants.
        [
            &[self.via as u8],
            self.name.as_bytes(),
            client_suffix.as_bytes(),
            token_suffix.as_bytes(),
        ]
        .concat()
    }

    /// Whether this caller may access only a part of the data.
    pub fn has_restricted_access(&self) -> bool {
        self.device.is_some() || !self.allowed_areas.is_empty()
    }

    /// Whether this caller may access a key, or all keys with a prefix. A device has separate rules
    /// for reads and writes.
    pub fn may_access(&self, need: Need, bucket: &str, target: AccessTarget<'_>) -> bool {
        match &self.device {
            Some(device) => device.may_access(need, bucket, target),
            None => {
                self.allowed_areas.is_empty()
                    || self
                        .allowed_areas
                        .iter()
                        .any(|area| area.covers(bucket, target.bytes()))
            }
        }
    }

    /// Whether this caller has the permission `need`, and may access the key.
    pub fn is_allowed_on_key(&self, need: Need, bucket: &str, key: &Key) -> bool {
        self.may(need) && self.may_access(need, bucket, AccessTarget::Key(key.as_bytes()))
    }

    /// Whether this caller may access at least a part of a bucket, and so may see the bucket's
    /// definition. Always false for a device: this function does not check a device's rules.
    pub fn may_access_some_key(&self, bucket: &str) -> bool {
        !self.has_restricted_access() || self.allowed_areas.iter().any(|area| area.bucket == bucket)
    }

    /// Whether this caller is limited to sinks (the change streams of buckets), so that it can only
    /// fetch their changes.
    pub fn may_only_pull_sinks(&self) -> bool {
        !self.allowed_areas.is_empty()
            && self
                .allowed_areas
                .iter()
                .all(|area| matches!(area.resource(), AreaResource::Sink(_)))
    }

    /// Requires read access to the key if `action` is a patch that bounds a counter with `least` or
    /// `most`. Whether such a patch succeeds reveals the counter's value.
    pub fn check_may_bound_counter(
        &self,
        action: &Action,
        bucket: &str,
        key: &Key,
    ) -> Result<(), NodeError> {
        if matches!(action, Action::Patch(patch) if patch.has_bound())
            && !self.is_allowed_on_key(Need::ReadValues, bucket, key)
        {
            let reason = "`least` and `most` need the right to read this key, because their response reveals its value";
            return Err(NodeError::Forbidden(format!(
                "{reason}; nothing was changed"
            )));
        }
        Ok(())
    }

    /// The error for a request for data that this caller may not access.
    pub fn outside_areas_error(&self, reason: &str) -> NodeError {
        if self.is_app() {
            return NodeError::Forbidden(format!(
                "an app reaches only the buckets and documents in its app.toml; {reason}"
            ));
        }

        let access_description = match &self.device {
            Some(device) => device.describe(),
            None => format!(
                "this token reaches only {}",
                rights::describe(&self.allowed_areas)
            ),
        };
        NodeError::Forbidden(format!("{access_description}; {reason}"))
    }

    /// This caller as recorded in the audit log, with the current time.
    pub fn attribution(&self) -> Attribution {
        Attribution {
            name: self.name.to_string(),
            via: self.via,
            address: self.client_ip,
            at_ms: WallTime::now().as_millis(),
        }
    }
}

pub(crate) fn access_revoked_error() -> NodeError {
    NodeError::Forbidden(
        "the token or session lost its access while this request was open".to_owned(),
    )
}

/// 256 random bits. Fails if the kernel has no entropy yet.
pub fn random_secret() -> Result<[u8; 32], NodeError> {
    rng::array().map_err(NodeError::io("asking for randomness"))
}
