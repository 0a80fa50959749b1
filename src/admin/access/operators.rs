//! Copies the operators' credentials to the file `identity/operators`, at startup and after each
//! change. An operator is a user who has a password and the right to view the node's status. A node
//! that cannot start serves only a rescue console, and that console checks sign-ins against this
//! file.

use std::sync::Arc;
use std::time::Duration;

use ringfort_proto::access::scope::Need;
use ringfort_proto::control::{State, User};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::identity::operators;
use ringfort_store::identity::operators::{Operator, Operators};

/// Retry interval after writing the file failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the data directory's `identity/` files in sync with the cluster's Raft-replicated state.
pub struct IdentityFiles {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) control: Arc<Control>,
    pub(crate) disk: Arc<DataDisk>,
}

impl IdentityFiles {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
        }
    }

    /// Rewrites `identity/operators` if the operators differ from `last_written`, the file's last
    /// known content. On a node that has left the cluster, the file lists no operators.
    async fn write_operators(&self, last_written: &mut Option<Operators>) {
        let current_operators = if self.control.check_membership().is_ok() {
            collect_operators(&self.control.state())
        } else {
            Operators::new()
        };
        if last_written.as_ref() == Some(&current_operators) {
            return;
        }

        let identity_dir = self.disk.dir().join("identity");
        let operators_to_write = current_operators.clone();
        let write_task = worker::run_blocking_io("saving the operators", move || {
            // Skip an unchanged file, so that startup needs no write.
            if operators::read(&identity_dir).ok().flatten().as_ref() == Some(&operators_to_write) {
                return Ok(());
            }

            operators::write(&identity_dir, &operators_to_write).map_err(std::io::Error::other)
        });

        match write_task.await {
            Ok(()) => *last_written = Some(current_operators),
            Err(error) => {
                tracing::warn!(%error, "the operators of the rescue console could not be saved");
                worker::record_error(&error);
            }
        }
    }
}

fn collect_operators(state: &State) -> Operators {
    let is_operator = |user: &&User| user.has_password() && Need::Observe.is_met_by(&user.scopes);
    let to_operator = |user: &User| Operator {
        scopes: user.scopes.clone(),
        password_hash: user.password_hash.clone(),
    };

    let operator_users = state.users.iter().filter(|(_, user)| is_operator(user));
    operator_users
        .map(|(name, user)| (name.clone(), to_operator(user)))
        .collect()
}

/// Rewrites `identity/operators` whenever the operators change.
impl Worker<Option<Operators>> for IdentityFiles {
    const NAME: &str = "operators";

    async fn work(self: &Arc<Self>, last_written: &mut Option<Operators>) -> Wake {
        self.write_operators(last_written).await;
        Wake::ControlChangeOrTick(RETRY_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::collect_operators;
    use ringfort_proto::access::scope::Scope;
    use ringfort_proto::control::{NO_PASSWORD, State, User};

    #[test]
    fn only_users_with_a_password_and_the_right_to_observe_are_operators() {
        let user = |hash: &str, scope| User {
            password_hash: hash.to_owned(),
            scopes: vec![scope],
            created_ms: 1,
        };
        let mut state = State::default();
        for (name, hash, scope) in [
            ("ann", "h", Scope::Operate),
            ("bob", NO_PASSWORD, Scope::Admin),
            ("cat", "h", Scope::DeviceRead),
            ("dan", "h", Scope::Admin),
        ] {
            state.users.insert(name.to_owned(), user(hash, scope));
        }
        assert_eq!(
            collect_operators(&state).into_keys().collect::<Vec<_>>(),
            ["ann", "dan"]
        );
    }
}
