//! Signs operators in to the rescue console, which runs when the server fails at every start. The
//! server saved the operators' password hashes to a file during its last run, and passwords are
//! checked against that file. Sign-ins are throttled as in the normal console. Sessions are stored
//! in memory and end with the process.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Instant;

use parking_lot::Mutex;

use crate::rescue::Rescue;
use ringfort_admin::access::hasher::PasswordHashPool;
use ringfort_admin::access::session::guard::SignInThrottler;
use ringfort_admin::access::session::{BrowserSession, SignInError};
use ringfort_base::limits::{NAME_BYTES_MAX, PASSWORD_BYTES_MAX, SESSION_TTL};
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::control::SessionKey;
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::error::NodeError;
use ringfort_store::identity::operators;
use ringfort_store::identity::operators::Operator;

/// The limit on sessions of a rescue console. At the limit, a new session replaces the oldest.
const RESCUE_SESSIONS_MAX: usize = 64;

/// Throttles sign-ins to the rescue console, and holds its sessions.
pub(super) struct SignIns {
    identity_dir: PathBuf,
    hasher: PasswordHashPool,
    throttle: Mutex<SignInThrottler>,
    /// The open sessions, oldest first.
    sessions: Mutex<VecDeque<RescueSession>>,
    started_at: Instant,
}

struct RescueSession {
    secret_hash: SessionKey,
    user: String,
    scopes: Vec<Scope>,
    expires_at: Instant,
}

impl SignIns {
    pub(super) fn new(identity_dir: PathBuf) -> Result<Self, NodeError> {
        Ok(Self {
            identity_dir,
            hasher: PasswordHashPool::default(),
            throttle: Mutex::new(SignInThrottler::new(&random_secret()?)),
            sessions: Mutex::default(),
            started_at: time::mono(),
        })
    }

    /// Returns the milliseconds since the console's start. The throttle uses this value as its
    /// clock.
    fn uptime_ms(&self) -> u64 {
        time::millis(time::mono().saturating_duration_since(self.started_at))
    }

    fn open_session(&self, user: &str, scopes: Vec<Scope>) -> Result<BrowserSession, NodeError> {
        let secret = codec::base64url(&random_secret()?);
        let secret_hash = checksum::sha256(&[secret.as_bytes()]);
        let expires_at = WallTime::now() + SESSION_TTL;

        let mut sessions = self.sessions.lock();
        while sessions.len() >= RESCUE_SESSIONS_MAX {
            sessions.pop_front();
        }
        sessions.push_back(RescueSession {
            secret_hash,
            user: user.to_owned(),
            scopes,
            expires_at: time::mono() + SESSION_TTL,
        });

        Ok(BrowserSession {
            secret: Redacted::new(secret),
            user: user.to_owned(),
            expires_at,
        })
    }
}

impl Rescue {
    pub async fn sign_in(
        &self,
        name: &str,
        password: Redacted<String>,
        client_ip: Option<IpAddr>,
    ) -> Result<BrowserSession, SignInError> {
        let sign_ins = &self.0.sign_ins;
        let attempt =
            sign_ins
                .throttle
                .lock()
                .begin_attempt(name, client_ip, sign_ins.uptime_ms())?;

        // If the name or password is too long, replace both with empty strings. The attempt then
        // fails like any other wrong sign-in.
        let is_within_limits =
            name.len() <= NAME_BYTES_MAX && password.reveal().len() <= PASSWORD_BYTES_MAX;
        let (name, password) = if is_within_limits {
            (name, password)
        } else {
            ("", Redacted::new(String::new()))
        };

        let operator = match self.find_operator(name).await {
            Ok(operator) => operator,
            Err(error) => {
                sign_ins.throttle.lock().cancel_attempt(&attempt);
                return Err(error.into());
            }
        };

        let password_hash = operator
            .as_ref()
            .map(|operator| operator.password_hash.clone());
        match sign_ins.hasher.verify(password, password_hash).await {
            Ok(true) => {
                sign_ins.throttle.lock().record_success(&attempt);
                tracing::warn!(operator = name, "somebody signed in to the rescue console");
                Ok(sign_ins.open_session(
                    name,
                    operator.map(|operator| operator.scopes).unwrap_or_default(),
                )?)
            }
            Ok(false) => {
                tracing::warn!(
                    known = operator.is_some(),
                    "somebody failed to sign in to the rescue console"
                );
                Err(SignInError::WrongNameOrPassword)
            }
            Err(error) => {
                sign_ins.throttle.lock().cancel_attempt(&attempt);
                Err(error.into())
            }
        }
    }

    /// Looks up an operator. The operators file is reread at each sign-in, because it may have been
    /// repaired meanwhile. Sign-ins are rare, so the cost is small.
    async fn find_operator(&self, name: &str) -> Result<Option<Operator>, NodeError> {
        let identity_dir = self.0.sign_ins.identity_dir.clone();
        let name = name.to_owned();
        self.run_on_disk("reading who may sign in", move |_location| {
            let to_node_error = |error| NodeError::Io {
                operation: "reading who may sign in",
                source: std::io::Error::other(error),
            };
            Ok(operators::read(&identity_dir)
                .map_err(to_node_error)?
                .and_then(|mut operators_by_name| operators_by_name.remove(&name)))
        })
        .await
    }

    /// Returns the caller that owns a session, or `None` if the session is unknown or has ended.
    pub fn caller_of_session(&self, secret: &str, client_ip: Option<IpAddr>) -> Option<Caller> {
        let secret_hash = checksum::sha256(&[secret.as_bytes()]);
        let now = time::mono();
        let sessions = self.0.sign_ins.sessions.lock();
        let session = sessions
            .iter()
            .find(|session| session.secret_hash == secret_hash && now < session.expires_at)?;

        Some(Caller {
            name: session.user.as_str().into(),
            scopes: session.scopes.as_slice().into(),
            via: Via::Session,
            session: Some(secret_hash),
            ..Caller::anonymous(client_ip)
        })
    }

    pub fn sign_out(&self, caller: &Caller) {
        self.0
            .sign_ins
            .sessions
            .lock()
            .retain(|session| Some(session.secret_hash) != caller.session);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::RESCUE_SESSIONS_MAX;
    use crate::rescue::{Rescue, RescueOptions};
    use ringfort_admin::access::hasher::PasswordHashPool;
    use ringfort_admin::access::session::SignInError;
    use ringfort_base::redact::Redacted;
    use ringfort_observe::rescue::RescueHandover;
    use ringfort_proto::access::scope::{Need, Scope};
    use ringfort_store::identity::operators;
    use ringfort_store::identity::operators::Operator;

    fn rescue(data_dir: &Path) -> Rescue {
        let name = "n1".to_owned();
        let host_names = Vec::new();
        let handover = RescueHandover::default();
        Rescue::open(RescueOptions {
            data_dir: data_dir.to_owned(),
            host_names,
            name,
            reserve_bytes: 0,
            handover,
            age_key: None,
        })
        .unwrap()
    }

    async fn rescue_with_operator_ann(data_dir: &Path) -> Rescue {
        std::fs::create_dir(data_dir.join("identity")).unwrap();
        let password_hash = PasswordHashPool::default()
            .hash(Redacted::new("tall ships".to_owned()))
            .await
            .unwrap();
        let ann = Operator {
            scopes: vec![Scope::Support],
            password_hash,
        };
        operators::write(
            &data_dir.join("identity"),
            &[("ann".to_owned(), ann)].into(),
        )
        .unwrap();
        rescue(data_dir)
    }

    #[tokio::test]
    async fn only_the_right_password_opens_a_session_with_the_operators_scopes() {
        let dir = tempfile::tempdir().unwrap();
        let rescue = rescue_with_operator_ann(dir.path()).await;
        let sign_in = async |name: &str, password: &str| {
            rescue
                .sign_in(name, Redacted::new(password.to_owned()), None)
                .await
        };
        for (name, password) in [("ann", "tall ship"), ("bob", "tall ships"), ("", "")] {
            std::assert_matches!(
                sign_in(name, password).await,
                Err(SignInError::WrongNameOrPassword),
                "{name}"
            );
        }
        let session = sign_in("ann", "tall ships").await.unwrap();
        let caller = rescue
            .caller_of_session(session.secret.reveal(), None)
            .unwrap();
        assert!(&*caller.name == "ann");
        assert!(caller.may(Need::Observe));
        assert!(!caller.may(Need::Operate));
        assert!(rescue.caller_of_session("another", None).is_none());
        rescue.sign_out(&caller);
        assert!(
            rescue
                .caller_of_session(session.secret.reveal(), None)
                .is_none()
        );
    }

    #[tokio::test]
    async fn sign_ins_fail_and_are_throttled_without_an_operators_file() {
        let dir = tempfile::tempdir().unwrap();
        let rescue = rescue(dir.path());
        let mut last_error = None;
        for _ in 0..10 {
            last_error = rescue
                .sign_in("ann", Redacted::new("x".to_owned()), None)
                .await
                .err();
        }
        std::assert_matches!(
            last_error,
            Some(SignInError::TooManyAttempts { .. }),
            "{last_error:?}"
        );
    }

    #[tokio::test]
    async fn oldest_session_is_evicted_at_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let rescue = rescue(dir.path());
        let open_session = || {
            rescue
                .0
                .sign_ins
                .open_session("ann", vec![Scope::Admin])
                .unwrap()
        };
        let oldest_session = open_session();
        let second_session = open_session();
        (0..RESCUE_SESSIONS_MAX - 1).for_each(|_| drop(open_session()));
        assert!(
            rescue
                .caller_of_session(oldest_session.secret.reveal(), None)
                .is_none()
        );
        assert!(
            rescue
                .caller_of_session(second_session.secret.reveal(), None)
                .is_some()
        );
    }
}
