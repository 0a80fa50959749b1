//! Requires contact with the control group for actions of operators and admins. So a revoked token cannot take those actions
//! on a node that is cut off. The machine's owner is exempt. All other requests work without contact, unless the
//! node is no longer a member.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::caller::Caller;
use crate::control::Control;
use crate::error::NodeError;
use ringfort_base::limits::CONTROL_TICK;
use ringfort_base::{pulse, time};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::Need;

/// What only operators and admins may do is refused by a node that was without contact with the control group for longer:
/// a token that was removed opens nothing there for longer than this.
const CONTROL_CONTACT_MAX: Duration = Duration::from_secs(2);
/// How long such a request waits for contact before it is refused: about as long as an election takes, so that one does
/// not refuse operators. With it a refusal comes within two seconds.
const CONTROL_CONTACT_PATIENCE: Duration = Duration::from_millis(1500);

/// Whether a caller is let in without contact: the owner of the machine always is.
fn goes_without(caller: &Caller, need: Need) -> bool {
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
            | Need::Site
            | Need::Owner => true,
        }
}

impl Control {
    /// How old this node's copy of the control state may be at least, where that is more than it should: what it knows of
    /// tokens and users is as old. None where there is contact.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        // Every request asks. Contact that there was is good for its time; after a sleep this clock is past that.
        let now_ms = time::since_boot_ms();
        if now_ms < self.contact_until_ms.load(Ordering::Relaxed) {
            return None;
        }
        // That is measured by a clock that stands while the machine sleeps.
        let age = self.group.contact().map(|age| age + pulse::stood_still_within(age));
        match age {
            Some(age) if age <= CONTROL_CONTACT_MAX => {
                let until_ms = now_ms + time::millis(CONTROL_CONTACT_MAX - age);
                self.contact_until_ms.store(until_ms, Ordering::Relaxed);
                None
            }
            Some(age) => Some(age),
            None => Some(self.started.elapsed()),
        }
    }

    /// Waits a moment for contact where this needs it, as an election may be under way.
    ///
    /// # Errors
    /// [`NodeError::NoContact`], or [`NodeError::NotAMember`] if contact will never return.
    pub async fn check_contact(&self, caller: &Caller, need: Need) -> Result<(), NodeError> {
        if matches!(caller.via, Via::Token | Via::Session) {
            self.check_membership()?;
        }
        let deadline = time::mono() + CONTROL_CONTACT_PATIENCE;
        while !goes_without(caller, need) && self.age().is_some() {
            if time::mono() >= deadline {
                return Err(NodeError::NoContact { age: self.group.contact() });
            }
            tokio::time::sleep(CONTROL_TICK).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::goes_without;
    use crate::caller::Caller;
    use ringfort_proto::access::audit::Via;
    use ringfort_proto::access::scope::{Need, Scope};

    #[test]
    fn only_what_operators_and_admins_may_needs_contact_and_the_owner_never_does() {
        let by = |via| Caller { via, scopes: [Scope::Admin].into(), ..Caller::anonymous(None) };
        for via in [Via::Token, Via::Session] {
            let without = |need| goes_without(&by(via), need);
            assert!(!without(Need::Operate) && !without(Need::Admin));
            for need in [Need::ReadValues, Need::WriteValues, Need::AnyValues, Need::Data, Need::Observe, Need::Metrics]
            {
                assert!(without(need), "{need:?}");
            }
        }
        for need in [Need::Operate, Need::Admin, Need::Owner] {
            assert!(goes_without(&by(Via::Local), need), "{need:?}");
        }
    }
}
