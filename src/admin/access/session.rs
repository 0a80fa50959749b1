//! Signs users in with a password, a one-time link, or the claim code that creates the first user.
//! [`ringfort_proto::access::throttle`] slows down guessing. Checking an unknown user name takes as
//! long as checking a known one. Throttling never locks a user out completely: the user can still
//! sign in from another IP address, and always on the node's own machine.

use std::net::IpAddr;

use crate::access::{Access, BadToken};
use ringfort_base::limits::{NAME_BYTES_MAX, PASSWORD_BYTES_MAX, SESSION_TTL};
use ringfort_base::redact::Redacted;
use ringfort_base::time::WallTime;
use ringfort_base::{checksum, codec};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::{Need, Scope};
use ringfort_proto::control;
use ringfort_proto::control::{Command, SessionKey};
use ringfort_proto::refusal::Refused;
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::error::NodeError;

pub mod claim;
pub mod guard;
pub mod link;
pub mod sign_on;

/// A new session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The cookie's value. It is not stored.
    pub secret: Redacted<String>,
    pub user: String,
    /// When the session expires.
    pub expires: WallTime,
}

/// Why a sign-in failed. No variant reveals whether an account exists.
#[derive(Debug, thiserror::Error)]
pub enum SignInError {
    #[error("the name or the password is not right; you are not signed in")]
    Wrong,
    #[error("the current password is not right; nothing was changed")]
    WrongCurrent,
    /// A wrong claim code or one-time link.
    #[error(
        "this code is not right, was used already or has ended; nothing was changed; ask for a new one"
    )]
    WrongCode,
    #[error("{0}; you are not signed in")]
    Refused(String),
    #[error(
        "single sign-on does not work now; sign in with a password or a one-time link; an admin sees the cause with the test under Access, Single sign-on"
    )]
    ProviderFails,
    #[error("too many attempts; nothing was checked; try again in {retry_after_s} s")]
    TooMany { retry_after_s: u32 },
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl Access {
    /// Signs a user in with a password. Every sign-in starts a new session.
    pub async fn sign_in(
        &self,
        name: &str,
        password: Redacted<String>,
        from: Option<IpAddr>,
    ) -> Result<Session, SignInError> {
        let verified_hash = self.check_password(name, password, from).await?;
        self.begin_session(name, from, "signs in with a password", Some(verified_hash))
            .await
    }

    /// Creates the first user, an admin, if `code` is this process's claim code, and signs that
    /// user in. Only one of several concurrent attempts succeeds.
    pub async fn claim(
        &self,
        code: &str,
        name: &str,
        password: Redacted<String>,
        from: Option<IpAddr>,
    ) -> Result<Session, SignInError> {
        let attempt = self.attempt(claim::THROTTLED_AS, from)?;
        if !self.matches_claim_code(code) {
            self.record_failure(claim::THROTTLED_AS, from).await;
            return Err(SignInError::WrongCode);
        }
        self.guard.lock().succeeded(&attempt);

        let user = self.new_user(name, password, vec![Scope::Admin]).await?;
        let caller = sign_in_caller(name, from);
        self.control
            .submit(
                &caller,
                Command::AddFirstUser {
                    name: name.to_owned(),
                    user,
                },
            )
            .await?;

        self.close_claim();
        self.begin_session(name, from, "signs in after the claim", None)
            .await
    }

    /// Signs a user in with a one-time link, and consumes the link.
    pub async fn use_link(&self, code: &str, from: Option<IpAddr>) -> Result<Session, SignInError> {
        let attempt = self.attempt(link::THROTTLED_AS, from)?;
        let valid_link = self
            .take_link(code)
            .await
            .inspect_err(|_| self.guard.lock().cancel(&attempt))?;
        let Some(link) = valid_link else {
            self.record_failure(link::THROTTLED_AS, from).await;
            return Err(SignInError::WrongCode);
        };
        self.guard.lock().succeeded(&attempt);

        self.begin_session(
            &link.user,
            from,
            "signs in with a one-time link",
            Some(link.password_hash),
        )
        .await
    }

    /// Changes the password of a signed-in user. A wrong `current` password counts as a failed
    /// sign-in. Ends all the user's sessions and sign-in links, and starts a new session.
    pub async fn change_own_password(
        &self,
        caller: &Caller,
        current: Redacted<String>,
        new: Redacted<String>,
    ) -> Result<Session, SignInError> {
        if caller.via != Via::Session {
            let reason = "only who is signed in has a password to change; nothing was changed";
            return Err(NodeError::Unsuitable(reason.to_owned()).into());
        }
        if !self.has_password(&caller.name) {
            let reason = "you sign in with one-time links and have no password; an admin can give you one; nothing was \
                          changed";
            return Err(NodeError::Unsuitable(reason.to_owned()).into());
        }

        let to_wrong_current = |error| {
            if matches!(error, SignInError::Wrong) {
                SignInError::WrongCurrent
            } else {
                error
            }
        };
        let proved_hash = self
            .check_password(&caller.name, current, caller.client_ip)
            .await
            .map_err(to_wrong_current)?;

        let password_hash = self.hash_new_password(&caller.name, new).await?;
        let (browser_session, key, session) = new_session(&caller.name, self.cluster.time_ms())?;
        let command = Command::ChangePassword {
            key,
            session,
            proved_hash,
            password_hash,
        };
        match self.control.submit(caller, command).await {
            // An admin removed the user or changed its password during the check.
            Err(NodeError::Control(Refused::NotFound { .. })) => {
                return Err(SignInError::WrongCurrent);
            }
            result => result?,
        };

        self.discard_revoked_links_and_invites(caller).await;
        Ok(browser_session)
    }

    /// Ends the caller's session, if it has one.
    pub async fn sign_out(&self, caller: &Caller) -> Result<(), NodeError> {
        if let Some(key) = caller.session {
            self.control
                .submit(caller, Command::RemoveSession { key })
                .await?;
        }
        Ok(())
    }

    /// Identifies the caller that presents the session cookie `secret`. The caller gets the user's
    /// current scopes.
    pub fn caller_of_session(
        &self,
        secret: &str,
        from: Option<IpAddr>,
    ) -> Result<Caller, BadToken> {
        let key = checksum::sha256(&[secret.as_bytes()]);
        let state = self.control.state();
        let session = state.sessions.get(&key).ok_or(BadToken::Unknown)?;
        if !session.is_valid_at(WallTime::now().as_millis()) {
            return Err(BadToken::Expired);
        }

        let user = state.users.get(&session.user).ok_or(BadToken::Unknown)?;
        Ok(Caller {
            name: session.user.as_str().into(),
            scopes: user.scopes.as_slice().into(),
            via: Via::Session,
            session: Some(key),
            ..Caller::anonymous(from)
        })
    }

    /// Checks again, during a long-running request, that the caller still has the right `need`.
    pub fn is_still_allowed(&self, caller: &Caller, need: Need) -> bool {
        let Some(credential) = caller.credential() else {
            return caller.may(need);
        };

        let state = self.control.state();
        // A token that is limited to part of the data is refused, because streams are not filtered
        // by those limits.
        !caller.is_limited()
            && self.control.check_membership().is_ok()
            && credential
                .scopes(&state, WallTime::now().as_millis())
                .is_some_and(|scopes| need.met_by(scopes))
    }

    /// Returns the user's password hash if the password matches. A wrong password or an unknown
    /// name counts as a failed sign-in.
    async fn check_password(
        &self,
        name: &str,
        password: Redacted<String>,
        from: Option<IpAddr>,
    ) -> Result<String, SignInError> {
        self.control.check_membership()?;
        let attempt = self.attempt(name, from)?;

        // Overlong input cannot match. Replace it with empty strings, so that it is not hashed but
        // the check takes as long as for a wrong password.
        let is_within_limits =
            name.len() <= NAME_BYTES_MAX && password.reveal().len() <= PASSWORD_BYTES_MAX;
        let (name, password) = if is_within_limits {
            (name, password)
        } else {
            ("", Redacted::new(String::new()))
        };

        let hash = self
            .control
            .state()
            .users
            .get(name)
            .map(|user| user.password_hash.clone());
        match self.hasher.verify(password, hash.clone()).await {
            Ok(true) => {
                self.guard.lock().succeeded(&attempt);
                Ok(hash.unwrap_or_default())
            }
            Ok(false) => {
                self.record_failure(name, from).await;
                Err(SignInError::Wrong)
            }
            Err(error) => {
                self.guard.lock().cancel(&attempt);
                Err(error.into())
            }
        }
    }

    /// Starts a session. Fails if `verified_hash` is given and is no longer the user's password
    /// hash: the password may have changed while it was being verified.
    async fn begin_session(
        &self,
        user: &str,
        from: Option<IpAddr>,
        audit_text: &str,
        verified_hash: Option<String>,
    ) -> Result<Session, SignInError> {
        let (browser_session, key, session) = new_session(user, self.cluster.time_ms())?;
        let command = match verified_hash {
            Some(password_hash) => Command::SignIn {
                key,
                session,
                password_hash,
            },
            None => Command::AddSession { key, session },
        };

        match self
            .control
            .submit_with_text(&sign_in_caller(user, from), audit_text.to_owned(), command)
            .await
        {
            // The user was removed or its password changed during the check.
            Err(NodeError::Control(Refused::NotFound { .. })) => return Err(SignInError::Wrong),
            result => result?,
        };
        Ok(browser_session)
    }
}

/// Returns the session for the browser, the hash of its secret, and the record to store.
fn new_session(
    user: &str,
    made_ms: u64,
) -> Result<(Session, SessionKey, control::Session), NodeError> {
    let secret = codec::base64url(&random_secret()?);
    let expires = WallTime::now() + SESSION_TTL;
    let key = checksum::sha256(&[secret.as_bytes()]);
    let record = control::Session {
        user: user.to_owned(),
        made_ms,
        expires_ms: expires.as_millis(),
    };

    Ok((
        Session {
            secret: Redacted::new(secret),
            user: user.to_owned(),
            expires,
        },
        key,
        record,
    ))
}

/// The caller that the audit log records for a sign-in.
fn sign_in_caller(user: &str, from: Option<IpAddr>) -> Caller {
    Caller {
        name: user.into(),
        via: Via::Session,
        ..Caller::anonymous(from)
    }
}
