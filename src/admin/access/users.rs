//! Manages the users who sign in to the console.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use ringfort_base::redact::Redacted;
use ringfort_base::schema;
use ringfort_base::time::{self, WallTime};
use ringfort_cluster::invites::Invites;
use ringfort_proto::access::password;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, NO_PASSWORD, User};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UserView {
    pub name: String,
    pub scopes: Vec<Scope>,
    /// When the user was created.
    #[schemars(transform = schema::time)]
    pub made: String,
    /// Whether the user has a password.
    pub password: bool,
    /// Whether the user signs in through the OpenID provider. If so, `scopes` is derived from the
    /// user's groups at the provider.
    #[serde(default)]
    pub single_sign_on: bool,
    /// The number of the user's unexpired sessions.
    pub sessions: usize,
    /// The user's id, which the deployed JavaScript app sees as `ctx.user.id`.
    #[serde(default)]
    pub id: String,
    /// The user's groups, which the app sees as `ctx.user.groups`.
    #[serde(default)]
    pub groups: BTreeSet<String>,
}

impl Access {
    /// Adds a user. If the user exists, replaces its password and scopes, and ends its sessions.
    /// Returns whether the user is new.
    pub async fn put_user(
        &self,
        caller: &Caller,
        name: &str,
        password: Redacted<String>,
        scopes: Vec<Scope>,
    ) -> Result<bool, NodeError> {
        let user = self.build_user_record(name, password, scopes).await?;
        let command = Command::PutUser {
            name: name.to_owned(),
            user,
        };
        let outcome = self.commit_user_change(caller, command).await?;
        self.discard_claim_code();
        Ok(outcome == Applied::Created)
    }

    /// Changes a user's password, and invalidates its sessions and one-time sign-in links. Does not
    /// change its scopes.
    pub async fn set_password(
        &self,
        caller: &Caller,
        name: &str,
        password: Redacted<String>,
    ) -> Result<(), NodeError> {
        // Check that the user exists before validating the password, so that "user not found" takes
        // precedence over "weak password". The Raft state machine checks again when it applies the
        // command.
        if !self.control.state().users.contains_key(name) {
            return Err(NodeError::not_found("user", name));
        }

        let password_hash = self.hash_new_password(name, password).await?;
        let command = Command::SetPassword {
            name: name.to_owned(),
            password_hash,
        };
        self.commit_user_change(caller, command).await.map(drop)
    }

    /// Changes a user's scopes without ending its sessions. If the user does not exist, adds it
    /// without a password; such a user signs in with one-time links. Returns whether the user is
    /// new.
    pub async fn set_scopes(
        &self,
        caller: &Caller,
        name: &str,
        scopes: Vec<Scope>,
    ) -> Result<bool, NodeError> {
        let command = if self.control.state().users.contains_key(name) {
            Command::SetScopes {
                name: name.to_owned(),
                scopes,
            }
        } else {
            let user = User {
                password_hash: NO_PASSWORD.to_owned(),
                scopes,
                created_ms: WallTime::now().as_millis(),
            };
            Command::PutUser {
                name: name.to_owned(),
                user,
            }
        };

        let outcome = self.commit_user_change(caller, command).await?;
        self.discard_claim_code();
        Ok(outcome == Applied::Created)
    }

    /// Sets a user's groups, which the deployed app can read. Does nothing if they are unchanged.
    pub async fn set_groups(
        &self,
        caller: &Caller,
        name: &str,
        groups: BTreeSet<String>,
    ) -> Result<(), NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        if !state.users.contains_key(name) {
            return Err(NodeError::not_found("user", name));
        }

        if *state.groups_of(name) != groups {
            self.control
                .submit(
                    caller,
                    Command::SetGroups {
                        name: name.to_owned(),
                        groups,
                    },
                )
                .await?;
        }
        Ok(())
    }

    /// Removes a user with all its sessions and sign-in links.
    pub async fn remove_user(&self, caller: &Caller, name: &str) -> Result<(), NodeError> {
        let name = name.to_owned();
        self.commit_user_change(caller, Command::RemoveUser { name })
            .await
            .map(drop)
    }

    /// Commits a change to a user. Then discards any sign-in links and cluster invites that the
    /// change has invalidated.
    async fn commit_user_change(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<Applied, NodeError> {
        let outcome = self.control.submit(caller, command).await?;
        self.discard_revoked_links_and_invites(caller).await;
        Ok(outcome)
    }

    /// Discards the sign-in links and invites that a change to a user has invalidated.
    pub(super) async fn discard_revoked_links_and_invites(&self, caller: &Caller) {
        self.drop_invalid_links();
        Invites::new(&self.control.raft)
            .remove_revoked(caller)
            .await;
    }

    /// Lists the users, sorted by name.
    pub fn users(&self) -> Vec<UserView> {
        let state = self.control.state();
        let now_ms = WallTime::now().as_millis();

        let mut session_counts = BTreeMap::<&str, usize>::new();
        for session in state
            .sessions
            .values()
            .filter(|session| session.is_valid_at(now_ms))
        {
            *session_counts.entry(&session.user).or_default() += 1;
        }

        let to_view = |(name, user): (&String, &User)| UserView {
            name: name.clone(),
            scopes: user.scopes.clone(),
            id: user.id(name),
            groups: state.groups_of(name).clone(),
            made: time::rfc3339(user.created_ms),
            password: user.has_password(),
            single_sign_on: user.is_oidc_user(),
            sessions: session_counts
                .get(name.as_str())
                .copied()
                .unwrap_or_default(),
        };
        state.users.iter().map(to_view).collect()
    }

    pub fn has_password(&self, name: &str) -> bool {
        self.control
            .state()
            .users
            .get(name)
            .is_some_and(User::has_password)
    }

    pub(crate) async fn build_user_record(
        &self,
        name: &str,
        password: Redacted<String>,
        scopes: Vec<Scope>,
    ) -> Result<User, NodeError> {
        let password_hash = self.hash_new_password(name, password).await?;
        Ok(User {
            password_hash,
            scopes,
            created_ms: WallTime::now().as_millis(),
        })
    }

    /// Hashes a new password. Fails if it is too weak, or if the user has single sign-on.
    pub(crate) async fn hash_new_password(
        &self,
        name: &str,
        password: Redacted<String>,
    ) -> Result<String, NodeError> {
        // A single sign-on user must not have a password. A password would still work after the
        // OpenID provider has revoked the user's access.
        if self
            .control
            .state()
            .users
            .get(name)
            .is_some_and(User::is_oidc_user)
        {
            let alternative = "`ringfort user link` lets them in while the provider is down";
            return Err(NodeError::Unprocessable(format!(
                "user `{name}` has single sign-on and gets no password; {alternative}"
            )));
        }

        password::check(name, password.reveal()).map_err(|error| NodeError::OutOfRange {
            field: "password",
            reason: error.to_string(),
        })?;
        self.hasher.hash(password).await
    }
}
