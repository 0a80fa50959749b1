//! Applies the commands that change API tokens, users and browser sessions. These are stored in the
//! control state, the cluster's Raft-replicated metadata.

use std::collections::BTreeSet;

use crate::access::scope::Scope;
use crate::applied::Applied;
use crate::control::migrate::VersionedRule;
use crate::control::{Command, Session, SessionKey, State, Token, User};
use crate::level::FormatLevel;
use crate::refusal::Refused;
use ringfort_base::limits::{NAME_BYTES_MAX, USERS_MAX};

/// The maximum number of API tokens. It limits the size of the control state, which every node
/// holds in memory.
const TOKENS_MAX: usize = 10_000;
/// The maximum length of the list of removed tokens. The list provides the token's name when a
/// request with a removed token is reported. The limit keeps the list under 100 KiB, and bounds the
/// linear search that each refused request makes.
const REMOVED_TOKENS_MAX: usize = 1000;
/// The maximum number of sessions per user, enough for all of a person's browsers. A sign-in beyond
/// the limit ends the user's oldest session.
pub(crate) const USER_SESSIONS_MAX: usize = 16;
/// Replaces [`USER_SESSIONS_MAX`] for a user who may use only the deployed app's web pages, because
/// many terminals often share one such login. Applies from data format level 4 on.
pub(crate) const APP_USER_SESSIONS_MAX: usize = 256;
/// The maximum total length of one user's group names. With this limit, the group names of all
/// users take at most 4 MiB.
const GROUPS_BYTES_MAX: usize = 4096;

impl User {
    fn is_admin(&self) -> bool {
        self.scopes.contains(&Scope::Admin)
    }
}

impl State {
    /// Returns the name of the last admin if this command would remove or demote that admin.
    pub(super) fn last_admin_removed_by<'c>(&self, command: &'c Command) -> Option<&'c str> {
        let name = match command {
            Command::RemoveUser { name } => name,
            Command::PutUser { name, user } if !user.is_admin() => name,
            Command::SetScopes { name, scopes } if !scopes.contains(&Scope::Admin) => name,
            Command::LegacyAudited { command, .. }
            | Command::Audited { command, .. }
            | Command::IfUnchanged { command, .. } => {
                return self.last_admin_removed_by(command);
            }
            Command::Bootstrap(_)
            | Command::PutBucket { .. }
            | Command::RemoveBucket { .. }
            | Command::SetColumns { .. }
            | Command::AddToken(_)
            | Command::RemoveToken { .. }
            | Command::PutUser { .. }
            | Command::AddFirstUser { .. }
            | Command::SetScopes { .. }
            | Command::SetGroups { .. }
            | Command::RestoreUserId { .. }
            | Command::AddSession { .. }
            | Command::SetPassword { .. }
            | Command::SignIn { .. }
            | Command::ChangePassword { .. }
            | Command::RemoveSession { .. }
            | Command::AuditOnly
            | Command::AccessAuditOnly
            | Command::Fleet(_)
            | Command::RaftGroupRebuilt { .. }
            | Command::Upgrade(_)
            | Command::Task(_)
            | Command::RaiseFencingTokens { .. }
            | Command::StartPresence { .. }
            | Command::RecordFullRestore { .. }
            | Command::RaiseTimestampFloor { .. }
            | Command::UpdateRestore { .. }
            | Command::AddCacheInvalidationBucket
            | Command::BeginBranch { .. }
            | Command::BackupChain(_)
            | Command::Standby(_)
            | Command::StopPresence { .. }
            | Command::App(_)
            | Command::Hub(_)
            | Command::Restore(_)
            | Command::Trust(_)
            | Command::Document(_)
            | Command::Source(_)
            | Command::Sink(_)
            | Command::Schema(_)
            | Command::ChangeSettings(_)
            | Command::Site(_)
            | Command::RaiseFormatLevel(_)
            | Command::Cluster(_) => return None,
        };

        let mut admin_names = self
            .users
            .iter()
            .filter(|(_, user)| user.is_admin())
            .map(|(admin, _)| admin);
        (admin_names.next() == Some(name) && admin_names.next().is_none()).then_some(name)
    }

    pub fn token_with_hash(&self, hash: &[u8; 32]) -> Option<(&u64, &Token)> {
        self.tokens_by_hash
            .get(hash)
            .and_then(|id| self.tokens.get_key_value(id))
    }

    /// Returns the name of the recently removed token whose secret has this hash.
    pub fn removed_token_name(&self, hash: &[u8; 32]) -> Option<&str> {
        self.sections
            .removed_tokens
            .iter()
            .find(|(removed_hash, _)| removed_hash == hash)
            .map(|(_, name)| name.as_str())
    }

    pub(super) fn add_token(&mut self, token: Token) -> Result<Applied, Refused> {
        check_name(&token.name)?;
        token
            .rights
            .check()
            .map_err(|error| Refused::BadName(error.to_string()))?;

        if self
            .tokens
            .values()
            .any(|existing| existing.name == token.name)
        {
            return Err(Refused::NameTaken {
                what: "token".into(),
                name: token.name,
            });
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(Refused::LimitReached {
                what: "tokens".into(),
                max: TOKENS_MAX,
            });
        }

        let id = self.next_token_id;
        self.next_token_id = self.next_token_id.saturating_add(1);
        self.tokens_by_hash.insert(token.hash, id);
        self.tokens.insert(id, token);
        Ok(Applied::TokenAdded(id))
    }

    pub(super) fn put_user(&mut self, name: String, user: User) -> Result<Applied, Refused> {
        check_name(&name)?;
        if !self.users.contains_key(&name) && self.users.len() >= USERS_MAX {
            return Err(Refused::LimitReached {
                what: "users".into(),
                max: USERS_MAX,
            });
        }

        let Some(existing) = self.users.get_mut(&name) else {
            self.users.insert(name, user);
            return Ok(Applied::Created);
        };

        let is_new_password = existing.password_hash != user.password_hash;
        *existing = User {
            created_ms: existing.created_ms,
            ..user
        };
        if is_new_password {
            // Anyone who knew the old password is signed out.
            self.sessions.retain(|_, session| session.user != name);
        }

        Ok(Applied::Changed)
    }

    /// Fails with "user not found" if the user's password has changed since the caller verified it.
    /// `password_hash` is the hash that the caller verified against.
    pub(super) fn check_password_unchanged(
        &self,
        name: &str,
        password_hash: &str,
    ) -> Result<(), Refused> {
        match self.users.get(name) {
            Some(user) if user.password_hash == password_hash => Ok(()),
            Some(_) | None => Err(Refused::not_found("user", name)),
        }
    }

    pub(super) fn set_password(
        &mut self,
        name: String,
        password_hash: String,
    ) -> Result<Applied, Refused> {
        self.user_mut(&name)?.password_hash = password_hash;
        // Anyone who knew the old password is signed out.
        self.sessions.retain(|_, session| session.user != name);
        Ok(Applied::Changed)
    }

    pub(super) fn remove_user(&mut self, name: String) -> Result<Applied, Refused> {
        if self.users.remove(&name).is_none() {
            return Err(Refused::not_found("user", name));
        }

        self.sessions.retain(|_, session| session.user != name);
        self.sections.user_groups.remove(&name);
        Ok(Applied::Removed)
    }

    pub fn groups_of(&self, user_name: &str) -> &BTreeSet<String> {
        static NO_GROUPS: BTreeSet<String> = BTreeSet::new();
        self.sections
            .user_groups
            .get(user_name)
            .unwrap_or(&NO_GROUPS)
    }

    /// Sets a user's creation time to the value from a backup, because [`User::id`] derives from
    /// that time.
    pub(super) fn restore_user_id(
        &mut self,
        name: String,
        created_ms: u64,
    ) -> Result<Applied, Refused> {
        self.user_mut(&name)?.created_ms = created_ms;
        Ok(Applied::Changed)
    }

    pub(super) fn set_groups(
        &mut self,
        name: String,
        groups: BTreeSet<String>,
    ) -> Result<Applied, Refused> {
        check_groups(&groups)?;
        if !self.users.contains_key(&name) {
            return Err(Refused::not_found("user", name));
        }
        if *self.groups_of(&name) == groups {
            return Ok(Applied::Unchanged);
        }

        if groups.is_empty() {
            self.sections.user_groups.remove(&name);
        } else {
            self.sections.user_groups.insert(name, groups);
        }
        Ok(Applied::Changed)
    }

    pub(super) fn set_scopes(
        &mut self,
        name: String,
        scopes: Vec<Scope>,
    ) -> Result<Applied, Refused> {
        Ok(Applied::assign(&mut self.user_mut(&name)?.scopes, scopes))
    }

    pub(super) fn add_session(
        &mut self,
        key: SessionKey,
        session: Session,
    ) -> Result<Applied, Refused> {
        let Some(user) = self.users.get(&session.user) else {
            return Err(Refused::not_found("user", session.user));
        };
        let is_app_user = user
            .scopes
            .iter()
            .all(|scope| matches!(scope, Scope::App | Scope::AppRead));
        let sessions_max = if is_app_user && self.level() >= FormatLevel::FOUR {
            APP_USER_SESSIONS_MAX
        } else {
            USER_SESSIONS_MAX
        };

        self.sessions
            .retain(|_, existing| existing.expires_ms > session.created_ms);

        // Make room by ending the user's oldest sessions.
        let mut user_sessions: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, existing)| existing.user == session.user)
            .map(|(session_key, existing)| (existing.created_ms, *session_key))
            .collect();
        user_sessions.sort_unstable();
        let excess_count = (user_sessions.len() + 1).saturating_sub(sessions_max);
        for (_, oldest_key) in user_sessions.into_iter().take(excess_count) {
            self.sessions.remove(&oldest_key);
        }

        self.sessions.insert(key, session);
        Ok(Applied::Created)
    }

    pub(super) fn remove_token(&mut self, id: u64) -> Result<Applied, Refused> {
        let Some(token) = self.tokens.remove(&id) else {
            return Err(Refused::not_found("token", id.to_string()));
        };

        self.tokens_by_hash.remove(&token.hash);
        if self.is_rule_active(VersionedRule::RemembersRemovedTokens) {
            let removed_tokens = &mut self.sections.removed_tokens;
            removed_tokens.insert(0, (token.hash, token.name));
            removed_tokens.truncate(REMOVED_TOKENS_MAX);
        }
        Ok(Applied::Removed)
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, Refused> {
        let user = self.users.get_mut(name);
        user.ok_or_else(|| Refused::not_found("user", name))
    }
}

pub fn check_groups(groups: &BTreeSet<String>) -> Result<(), Refused> {
    let is_valid_name = |name: &String| {
        !name.is_empty()
            && name.trim() == name
            && !name.contains(|c: char| c == ',' || c.is_control())
    };
    if groups.iter().all(is_valid_name)
        && groups.iter().map(String::len).sum::<usize>() <= GROUPS_BYTES_MAX
    {
        return Ok(());
    }

    Err(Refused::BadName(format!(
        "groups: a name is one line without commas or outer spaces, and all of a user's have at most \
         {GROUPS_BYTES_MAX} bytes"
    )))
}

/// Checks a node's name like [`check_name`], and also refuses a number, which would be mistaken for
/// a node id.
pub(super) fn check_node_name(name: &str) -> Result<(), Refused> {
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Refused::BadName(
            "the name of a node is not a number: numbers name nodes already".to_owned(),
        ));
    }
    check_name(name)
}

/// Checks the name of a token, user, node or zone. Names appear in logs and web pages, so they must
/// not contain control characters or markup.
pub(super) fn check_name(name: &str) -> Result<(), Refused> {
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '@' | ' ');
    let has_outer_space = name.starts_with(' ') || name.ends_with(' ');
    if name.is_empty()
        || has_outer_space
        || name.len() > NAME_BYTES_MAX
        || !name.chars().all(is_allowed)
    {
        let message = format!(
            "a name has 1 to {NAME_BYTES_MAX} characters of A-Z a-z 0-9 . _ - @ and inner spaces"
        );
        return Err(Refused::BadName(message));
    }
    Ok(())
}
