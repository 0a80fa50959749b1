//! Signs users in with a password or a one-time link. The first user signs up with the claim code,
//! a secret that the node logs while it has no users.
//!
//! Checking an unknown user name takes as long as checking a known one, so timing does not reveal
//! which users exist.
//!
//! [`ringfort_proto::access::throttle`] slows down the guessing of passwords and codes. It counts
//! failures per IP address, so an attacker at another address cannot lock a user out.

use std::net::IpAddr;

use crate::access::{Access, CredentialError};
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

/// A new session, as it is given to the browser.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrowserSession {
    /// The value of the session cookie. The cluster stores only its hash.
    pub secret: Redacted<String>,
    pub user: String,
    /// When the session expires.
    pub expires_at: WallTime,
}

/// Why a sign-in failed. No variant reveals whether an account exists.
#[derive(Debug, thiserror::Error)]
pub enum SignInError {
    #[error("the name or the password is not right; you are not signed in")]
    WrongNameOrPassword,
    #[error("the current password is not right; nothing was changed")]
    WrongCurrentPassword,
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
    SignOnProviderFailed,
    #[error("too many attempts; nothing was checked; try again in {retry_after_s} s")]
    TooManyAttempts { retry_after_s: u32 },
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl Access {
    /// Signs a user in with a password. Every sign-in starts a new session.
    pub async fn sign_in(
        &self,
        name: &str,
        password: Redacted<String>,
        client_ip: Option<IpAddr>,
    ) -> Result<BrowserSession, SignInError> {
        let verified_hash = self.check_password(name, password, client_ip).await?;
        self.begin_session(
            name,
            client_ip,
            "signs in with a password",
            Some(verified_hash),
        )
        .await
    }

    /// Creates the first user, an admin, if `code` is this process's claim code, and signs that
    /// user in. Only one of several concurrent attempts succeeds.
    pub async fn create_first_user(
        &self,
        code: &str,
        name: &str,
        password: Redacted<String>,
        client_ip: Option<IpAddr>,
    ) -> Result<BrowserSession, SignInError> {
        let attempt = self.begin_attempt(claim::THROTTLE_ACCOUNT, client_ip)?;
        if !self.matches_claim_code(code) {
            self.record_failure(claim::THROTTLE_ACCOUNT, client_ip)
                .await;
            return Err(SignInError::WrongCode);
        }
        self.sign_in_throttler.lock().record_success(&attempt);

        let user = self
            .build_user_record(name, password, vec![Scope::Admin])
            .await?;
        let caller = sign_in_caller(name, client_ip);
        self.control
            .submit(
                &caller,
                Command::AddFirstUser {
                    name: name.to_owned(),
                    user,
                },
            )
            .await?;

        self.discard_claim_code();
        self.begin_session(name, client_ip, "signs in after the claim", None)
            .await
    }

    /// Signs a user in with a one-time link, and consumes the link.
    pub async fn sign_in_with_link(
        &self,
        code: &str,
        client_ip: Option<IpAddr>,
    ) -> Result<BrowserSession, SignInError> {
        let attempt = self.begin_attempt(link::THROTTLE_ACCOUNT, client_ip)?;
        let valid_link = self
            .take_link(code)
            .await
            .inspect_err(|_| self.sign_in_throttler.lock().cancel_attempt(&attempt))?;
        let Some(link) = valid_link else {
            self.record_failure(link::THROTTLE_ACCOUNT, client_ip).await;
            return Err(SignInError::WrongCode);
        };
        self.sign_in_throttler.lock().record_success(&attempt);

        self.begin_session(
            &link.user,
            client_ip,
            "signs in with a one-time link",
            Some(link.password_hash),
        )
        .await
    }

    /// Changes the password of a signed-in user. A wrong `current_password` counts as a failed
    /// sign-in. On success, revokes all the user's sessions and sign-in links, and starts a new
    /// session.
    pub async fn change_own_password(
        &self,
        caller: &Caller,
        current_password: Redacted<String>,
        new_password: Redacted<String>,
    ) -> Result<BrowserSession, SignInError> {
        if caller.via != Via::Session {
            let reason = "only who is signed in has a password to change; nothing was changed";
            return Err(NodeError::Unprocessable(reason.to_owned()).into());
        }
        if !self.has_password(&caller.name) {
            let reason = "you sign in with one-time links and have no password; an admin can give you one; nothing was \
                          changed";
            return Err(NodeError::Unprocessable(reason.to_owned()).into());
        }

        let to_current_password_error = |error| {
            if matches!(error, SignInError::WrongNameOrPassword) {
                SignInError::WrongCurrentPassword
            } else {
                error
            }
        };
        let verified_old_hash = self
            .check_password(&caller.name, current_password, caller.client_ip)
            .await
            .map_err(to_current_password_error)?;

        let password_hash = self.hash_new_password(&caller.name, new_password).await?;
        let (browser_session, key, session) =
            new_session(&caller.name, self.cluster.earliest_time_ms())?;
        let command = Command::ChangePassword {
            key,
            session,
            verified_old_hash,
            password_hash,
        };
        match self.control.submit(caller, command).await {
            // An admin removed the user or changed its password during the check.
            Err(NodeError::Control(Refused::NotFound { .. })) => {
                return Err(SignInError::WrongCurrentPassword);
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
    pub fn authenticate_session(
        &self,
        secret: &str,
        client_ip: Option<IpAddr>,
    ) -> Result<Caller, CredentialError> {
        let key = checksum::sha256(&[secret.as_bytes()]);
        let state = self.control.state();
        let session = state.sessions.get(&key).ok_or(CredentialError::Unknown)?;
        if !session.is_valid_at(WallTime::now().as_millis()) {
            return Err(CredentialError::Expired);
        }

        let user = state
            .users
            .get(&session.user)
            .ok_or(CredentialError::Unknown)?;
        Ok(Caller {
            name: session.user.as_str().into(),
            scopes: user.scopes.as_slice().into(),
            via: Via::Session,
            session: Some(key),
            ..Caller::anonymous(client_ip)
        })
    }

    /// Checks that the caller still has `required_right`. Long-running requests, such as event
    /// streams, call this repeatedly.
    pub fn is_still_allowed(&self, caller: &Caller, required_right: Need) -> bool {
        let Some(credential) = caller.credential() else {
            return caller.may(required_right);
        };

        let state = self.control.state();
        // Refuse a token that is limited to certain buckets or keys, because event streams are not
        // filtered by bucket or key.
        !caller.has_restricted_access()
            && self.control.check_membership().is_ok()
            && credential
                .scopes(&state, WallTime::now().as_millis())
                .is_some_and(|scopes| required_right.is_met_by(scopes))
    }

    /// Returns the user's password hash if the password matches. A wrong password or an unknown
    /// name counts as a failed sign-in.
    async fn check_password(
        &self,
        name: &str,
        password: Redacted<String>,
        client_ip: Option<IpAddr>,
    ) -> Result<String, SignInError> {
        self.control.check_membership()?;
        let attempt = self.begin_attempt(name, client_ip)?;

        // Overlong input cannot match, so replace it with empty strings. This avoids hashing the
        // long input, and the check still takes as long as for a wrong password.
        let is_within_limits =
            name.len() <= NAME_BYTES_MAX && password.reveal().len() <= PASSWORD_BYTES_MAX;
        let (name, password) = if is_within_limits {
            (name, password)
        } else {
            ("", Redacted::new(String::new()))
        };

        let stored_hash = self
            .control
            .state()
            .users
            .get(name)
            .map(|user| user.password_hash.clone());
        match self.hasher.verify(password, stored_hash.clone()).await {
            Ok(true) => {
                self.sign_in_throttler.lock().record_success(&attempt);
                Ok(stored_hash.unwrap_or_default())
            }
            Ok(false) => {
                self.record_failure(name, client_ip).await;
                Err(SignInError::WrongNameOrPassword)
            }
            Err(error) => {
                self.sign_in_throttler.lock().cancel_attempt(&attempt);
                Err(error.into())
            }
        }
    }

    /// Starts a session. `verified_hash` is the user's password hash at the time of the credential
    /// check. If it is given, the call fails unless the user still has that hash.
    async fn begin_session(
        &self,
        user: &str,
        client_ip: Option<IpAddr>,
        audit_text: &str,
        verified_hash: Option<String>,
    ) -> Result<BrowserSession, SignInError> {
        let (browser_session, key, session) = new_session(user, self.cluster.earliest_time_ms())?;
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
            .submit_with_text(
                &sign_in_caller(user, client_ip),
                audit_text.to_owned(),
                command,
            )
            .await
        {
            // The user was removed or its password changed during the check.
            Err(NodeError::Control(Refused::NotFound { .. })) => {
                return Err(SignInError::WrongNameOrPassword);
            }
            result => result?,
        };
        Ok(browser_session)
    }
}

/// Returns the session for the browser, the hash of its secret, and the record to store.
fn new_session(
    user: &str,
    created_ms: u64,
) -> Result<(BrowserSession, SessionKey, control::Session), NodeError> {
    let secret = codec::base64url(&random_secret()?);
    let expires_at = WallTime::now() + SESSION_TTL;
    let key = checksum::sha256(&[secret.as_bytes()]);
    let session_record = control::Session {
        user: user.to_owned(),
        created_ms,
        expires_ms: expires_at.as_millis(),
    };

    Ok((
        BrowserSession {
            secret: Redacted::new(secret),
            user: user.to_owned(),
            expires_at,
        },
        key,
        session_record,
    ))
}

/// The caller that the audit log records for a sign-in.
fn sign_in_caller(user: &str, client_ip: Option<IpAddr>) -> Caller {
    Caller {
        name: user.into(),
        via: Via::Session,
        ..Caller::anonymous(client_ip)
    }
}
