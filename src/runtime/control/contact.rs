//! Checks that this node has had recent contact with the Raft group, which replicates users and
//! tokens. Operator and admin actions require such contact. Without the check, a revoked token
//! would keep working on a node that is cut off from the cluster.
//!
//! Requests on the local control socket are exempt. Actions that need neither operator nor admin
//! rights are refused only if the node is no longer a member.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::caller::Caller;
use crate::control::Control;
use crate::error::NodeError;
use ringfort_base::limits::CONTROL_TICK;
use ringfort_base::pulse;
use ringfort_base::time::{self, BootTime};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::Need;

/// A node refuses operator and admin actions if its last contact with the Raft group is older than
/// this. So a revoked token can perform those actions for at most this long.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(2);
/// How long an operator's or admin's request normally waits for contact. This covers a typical
/// leader election, yet lets a refused client get its response within two seconds. The wait is
/// extended while large Raft log entries are arriving.
const CONTACT_WAIT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Whether the request is admitted without recent contact with the Raft group.
fn is_exempt_from_contact(caller: &Caller, required_rights: Need) -> bool {
    caller.via == Via::Local
        || match required_rights {
            Need::Operate | Need::Admin => false,
            Need::Nothing
            | Need::ReadValues
            | Need::WriteValues
            | Need::AnyValues
            | Need::ReadData
            | Need::Data
            | Need::ReadRoutes
            | Need::Routes
            | Need::Observe
            | Need::Metrics
            | Need::SignedIn
            | Need::SecondSite
            | Need::NodeOwner => true,
        }
}

impl Control {
    /// Returns `None` if the last contact with the Raft group is recent enough. Otherwise returns
    /// the time since that contact, or since this node's start if there was no contact. This node's
    /// copy of tokens and users may be that old.
    #[must_use]
    pub fn contact_age_if_stale(&self) -> Option<Duration> {
        // Every request calls this function, so the time until which the last contact counts as
        // recent is cached. It is a `BootTime`, whose clock keeps running while the machine is
        // suspended.
        let now = BootTime::now();
        if now < BootTime::from_millis(self.contact_fresh_until_ms.load(Ordering::Relaxed)) {
            return None;
        }

        // Add the length of a recent suspend, because the Raft group's clock stops during one.
        let age = self
            .raft
            .contact_age()
            .map(|age| age + pulse::last_pause_within(age));

        match age {
            Some(age) if age <= CONTACT_AGE_MAX => {
                let fresh_until = now + (CONTACT_AGE_MAX - age);
                self.contact_fresh_until_ms
                    .store(fresh_until.as_millis(), Ordering::Relaxed);
                None
            }
            Some(age) => Some(age),
            None => Some(self.started_at.elapsed()),
        }
    }

    /// Checks for recent contact, if the action needs it. Waits briefly, because an election may be
    /// in progress, and longer while large Raft log entries are arriving. Fails with
    /// [`NodeError::NoContact`] if there is still no contact.
    ///
    /// If this node has left the cluster, any caller with a token or session gets
    /// [`NodeError::NotAMember`] at once.
    pub async fn check_contact(
        &self,
        caller: &Caller,
        required_rights: Need,
    ) -> Result<(), NodeError> {
        if matches!(caller.via, Via::Token | Via::Session) {
            self.check_membership()?;
        }
        if is_exempt_from_contact(caller, required_rights) {
            return Ok(());
        }

        let wait_started_at = time::mono();
        while self.contact_age_if_stale().is_some() {
            if wait_started_at.elapsed() >= CONTACT_WAIT_TIMEOUT
                && !self.raft.should_extend_wait(wait_started_at)
            {
                return Err(NodeError::NoContact {
                    age: self.raft.contact_age(),
                });
            }
            Box::pin(tokio::time::sleep(CONTROL_TICK)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::is_exempt_from_contact;
    use crate::caller::Caller;
    use ringfort_proto::access::audit::Via;
    use ringfort_proto::access::scope::{Need, Scope};

    #[test]
    fn only_operator_and_admin_actions_need_contact_and_local_callers_are_exempt() {
        let admin_via = |via| Caller {
            via,
            scopes: [Scope::Admin].into(),
            ..Caller::anonymous(None)
        };
        for via in [Via::Token, Via::Session] {
            let is_allowed_without_contact =
                |required_rights| is_exempt_from_contact(&admin_via(via), required_rights);
            assert!(!is_allowed_without_contact(Need::Operate));
            assert!(!is_allowed_without_contact(Need::Admin));
            for required_rights in [
                Need::ReadValues,
                Need::WriteValues,
                Need::AnyValues,
                Need::Data,
                Need::Observe,
                Need::Metrics,
            ] {
                assert!(
                    is_allowed_without_contact(required_rights),
                    "{required_rights:?}"
                );
            }
        }
        for required_rights in [Need::Operate, Need::Admin, Need::NodeOwner] {
            assert!(
                is_exempt_from_contact(&admin_via(Via::Local), required_rights),
                "{required_rights:?}"
            );
        }
    }
}
