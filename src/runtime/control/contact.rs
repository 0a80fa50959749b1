//! Operator and admin actions require recent contact with the control group (the Raft group that
//! replicates users and tokens). Otherwise a revoked token would keep working on a node that is cut
//! off. The machine's owner, who uses the local socket, is exempt. All other requests work without
//! contact, unless the node is no longer a member.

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

/// A node without contact with the control group for longer than this refuses operator and admin
/// actions. So a revoked token can take those actions for at most this long.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(2);
/// How long an operator's or admin's request waits for contact. This is about the length of an
/// election, so that an election fails no request, and a refusal still comes within two seconds.
const CONTROL_CONTACT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Whether the caller is admitted without contact. The machine's owner always is.
fn is_exempt(caller: &Caller, need: Need) -> bool {
    caller.via == Via::Local
        || match need {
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
    /// The time since the last contact with the control group, or since the start if there was
    /// none. This node's copy of tokens and users may be that old. `None` if the contact is recent
    /// enough.
    #[must_use]
    pub fn contact_age_if_stale(&self) -> Option<Duration> {
        // Every request calls this function, so a recent contact is cached. `BootTime` keeps
        // running during a suspend.
        let now = BootTime::now();
        if now < BootTime::from_millis(self.contact_until_ms.load(Ordering::Relaxed)) {
            return None;
        }

        // The Raft group measures the age with a clock that stops during a suspend, so the length
        // of a recent suspend is added.
        let age = self
            .raft
            .contact_age()
            .map(|age| age + pulse::last_pause_within(age));

        match age {
            Some(age) if age <= CONTACT_AGE_MAX => {
                let until = now + (CONTACT_AGE_MAX - age);
                self.contact_until_ms
                    .store(until.as_millis(), Ordering::Relaxed);
                None
            }
            Some(age) => Some(age),
            None => Some(self.started_at.elapsed()),
        }
    }

    /// Waits briefly for contact if the action needs it, because an election may be in progress.
    /// The wait is extended while large log entries are arriving. Fails with
    /// [`NodeError::NoContact`], or with [`NodeError::NotAMember`] if contact will never return.
    pub async fn check_contact(&self, caller: &Caller, need: Need) -> Result<(), NodeError> {
        if matches!(caller.via, Via::Token | Via::Session) {
            self.check_membership()?;
        }
        if is_exempt(caller, need) {
            return Ok(());
        }

        let started = time::mono();
        while self.contact_age_if_stale().is_some() {
            if started.elapsed() >= CONTROL_CONTACT_TIMEOUT
                && !self.raft.should_extend_wait(started)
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
    use super::is_exempt;
    use crate::caller::Caller;
    use ringfort_proto::access::audit::Via;
    use ringfort_proto::access::scope::{Need, Scope};

    #[test]
    fn only_operator_and_admin_actions_need_contact_and_the_owner_is_exempt() {
        let admin_via = |via| Caller {
            via,
            scopes: [Scope::Admin].into(),
            ..Caller::anonymous(None)
        };
        for via in [Via::Token, Via::Session] {
            let is_allowed_without_contact = |need| is_exempt(&admin_via(via), need);
            assert!(!is_allowed_without_contact(Need::Operate));
            assert!(!is_allowed_without_contact(Need::Admin));
            for need in [
                Need::ReadValues,
                Need::WriteValues,
                Need::AnyValues,
                Need::Data,
                Need::Observe,
                Need::Metrics,
            ] {
                assert!(is_allowed_without_contact(need), "{need:?}");
            }
        }
        for need in [Need::Operate, Need::Admin, Need::NodeOwner] {
            assert!(is_exempt(&admin_via(Via::Local), need), "{need:?}");
        }
    }
}
