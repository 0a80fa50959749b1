//! Signs operators in to the rescue console, with their passwords from the node's last run and the
//! usual throttling. Sessions live in memory and end with the process.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Instant;

use parking_lot::Mutex;

use crate::rescue::Rescue;
use ringfort_admin::access::hasher::Hasher;
use ringfort_admin::access::session::guard::Guard;
use ringfort_admin::access::session::{Session, SignInError};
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

/// Concurrent sessions of a rescue console. Beyond this the oldest is dropped.
const RESCUE_SESSIONS_MAX: usize = 64;

pub(super) struct People {
    identity: PathBuf,
    hasher: Hasher,
    guard: Mutex<Guard>,
    /// Oldest first.
    sessions: Mutex<VecDeque<Known>>,
    began: Instant,
}

struct Known {
    key: SessionKey,
    user: String,
    scopes: Vec<Scope>,
    until: Instant,
}

impl People {
    pub(super) fn new(identity: PathBuf) -> Result<Self, NodeError> {
        Ok(Self {
            identity,
            hasher: Hasher::default(),
            guard: Mutex::new(Guard::new(&random_secret()?)),
            sessions: Mutex::default(),
            began: time::mono(),
        })
    }

    fn now_ms(&self) -> u64 {
        time::millis(time::mono().saturating_duration_since(self.began))
    }

    fn begin(&self, user: &str, scopes: Vec<Scope>) -> Result<Session, NodeError> {
        let secret = codec::base64url(&random_secret()?);
        let key = checksum::sha256(&[secret.as_bytes()]);
        let expires = WallTime::now() + SESSION_TTL;
        let mut sessions = self.sessions.lock();
        while sessions.len() >= RESCUE_SESSIONS_MAX {
            sessions.pop_front();
        }
        sessions.push_back(Known {
            key,
            user: user.to_owned(),
            scopes,
            until: time::mono() + SESSION_TTL,
        });
        Ok(Session {
            secret: Redacted::new(secret),
            user: user.to_owned(),
            expires,
        })
    }
}

impl Rescue {
    pub async fn sign_in(
        &self,
        name: &str,
        password: Redacted<String>,
        from: Option<IpAddr>,
    ) -> Result<Session, SignInError> {
        let people = &self.0.people;
        let attempt = people.guard.lock().begin(name, from, people.now_ms())?;
        let possible =
            name.len() <= NAME_BYTES_MAX && password.reveal().len() <= PASSWORD_BYTES_MAX;
        let (name, password) = if possible {
            (name, password)
        } else {
            ("", Redacted::new(String::new()))
        };
        let operator = match self.operator(name).await {
            Ok(operator) => operator,
            Err(error) => {
                people.guard.lock().not_carried_out(&attempt);
                return Err(error.into());
            }
        };
        let hash = operator
            .as_ref()
            .map(|operator| operator.password_hash.clone());
        match people.hasher.verify(password, hash).await {
            Ok(true) => {
                people.guard.lock().succeeded(&attempt);
                tracing::warn!(operator = name, "somebody signed in to the rescue console");
                Ok(people.begin(
                    name,
                    operator.map(|operator| operator.scopes).unwrap_or_default(),
                )?)
            }
            Ok(false) => {
                tracing::warn!(
                    known = operator.is_some(),
                    "somebody failed to sign in to the rescue console"
                );
                Err(SignInError::Wrong)
            }
            Err(error) => {
                people.guard.lock().not_carried_out(&attempt);
                Err(error.into())
            }
        }
    }

    /// Reads the file at each sign-in, because sign-ins are rare and the file may have been
    /// repaired meanwhile.
    async fn operator(&self, name: &str) -> Result<Option<Operator>, NodeError> {
        let identity = self.0.people.identity.clone();
        let name = name.to_owned();
        self.look("reading who may sign in", move |_place| {
            let failed = |error| NodeError::Io {
                doing: "reading who may sign in",
                source: std::io::Error::other(error),
            };
            Ok(operators::read(&identity)
                .map_err(failed)?
                .and_then(|mut all| all.remove(&name)))
        })
        .await
    }

    /// The owner of a session, or `None` if it has ended.
    pub fn caller_of_session(&self, secret: &str, from: Option<IpAddr>) -> Option<Caller> {
        let key = checksum::sha256(&[secret.as_bytes()]);
        let now = time::mono();
        let sessions = self.0.people.sessions.lock();
        let known = sessions
            .iter()
            .find(|known| known.key == key && now < known.until)?;
        Some(Caller {
            name: known.user.as_str().into(),
            scopes: known.scopes.as_slice().into(),
            via: Via::Session,
            session: Some(key),
            ..Caller::anonymous(from)
        })
    }

    pub fn sign_out(&self, caller: &Caller) {
        self.0
            .people
            .sessions
            .lock()
            .retain(|known| Some(known.key) != caller.session);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::RESCUE_SESSIONS_MAX;
    use crate::rescue::{Rescue, RescueOptions};
    use ringfort_admin::access::hasher::Hasher;
    use ringfort_admin::access::session::SignInError;
    use ringfort_base::redact::Redacted;
    use ringfort_observe::rescue::RescueHandover;
    use ringfort_proto::access::scope::{Need, Scope};
    use ringfort_store::identity::operators;
    use ringfort_store::identity::operators::Operator;

    fn rescue(data: &Path) -> Rescue {
        let name = "n1".to_owned();
        let names = Vec::new();
        let handover = RescueHandover::default();
        Rescue::open(RescueOptions {
            data: data.to_owned(),
            names,
            name,
            reserve: 0,
            handover,
            age_key: None,
        })
        .unwrap()
    }

    async fn with_ann(data: &Path) -> Rescue {
        std::fs::create_dir(data.join("identity")).unwrap();
        let password_hash = Hasher::default()
            .hash(Redacted::new("tall ships".to_owned()))
            .await
            .unwrap();
        let ann = Operator {
            scopes: vec![Scope::Support],
            password_hash,
        };
        operators::write(&data.join("identity"), &[("ann".to_owned(), ann)].into()).unwrap();
        rescue(data)
    }

    #[tokio::test]
    async fn the_right_password_lets_in_as_who_it_was_and_a_wrong_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let rescue = with_ann(dir.path()).await;
        let sign_in = async |name: &str, password: &str| {
            rescue
                .sign_in(name, Redacted::new(password.to_owned()), None)
                .await
        };
        for (name, password) in [("ann", "tall ship"), ("bob", "tall ships"), ("", "")] {
            std::assert_matches!(
                sign_in(name, password).await,
                Err(SignInError::Wrong),
                "{name}"
            );
        }
        let session = sign_in("ann", "tall ships").await.unwrap();
        let caller = rescue
            .caller_of_session(session.secret.reveal(), None)
            .unwrap();
        assert!(&*caller.name == "ann" && caller.may(Need::Observe) && !caller.may(Need::Operate));
        assert!(rescue.caller_of_session("another", None).is_none());
        rescue.sign_out(&caller);
        assert!(
            rescue
                .caller_of_session(session.secret.reveal(), None)
                .is_none()
        );
    }

    #[tokio::test]
    async fn who_guesses_has_to_wait_and_nobody_gets_in_without_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let rescue = rescue(dir.path());
        let mut last = None;
        for _ in 0..10 {
            last = rescue
                .sign_in("ann", Redacted::new("x".to_owned()), None)
                .await
                .err();
        }
        std::assert_matches!(last, Some(SignInError::TooMany { .. }), "{last:?}");
    }

    #[tokio::test]
    async fn of_too_many_sessions_the_oldest_goes() {
        let dir = tempfile::tempdir().unwrap();
        let rescue = rescue(dir.path());
        let begin = || rescue.0.people.begin("ann", vec![Scope::Admin]).unwrap();
        let first = begin();
        let second = begin();
        (0..RESCUE_SESSIONS_MAX - 1).for_each(|_| drop(begin()));
        assert!(
            rescue
                .caller_of_session(first.secret.reveal(), None)
                .is_none()
        );
        assert!(
            rescue
                .caller_of_session(second.secret.reveal(), None)
                .is_some()
        );
    }
}
