//! A standby takes its primary's certificate authority, so that devices trust both sites. It does so
//! through the steps of an ordinary replacement, and repeats any later replacement of the primary.

use crate::control::trust::{AuthorityReplacement, TrustStep};
use crate::standby::exchange::Authorities;

impl Authorities {
    /// `local` is the authority of this node, which may lag behind `replacement`.
    pub fn of(replacement: Option<&AuthorityReplacement>, local: [u8; 32]) -> Self {
        let (current, next) = match replacement.map(|it| (it.step, it.authority_hash)) {
            Some((TrustStep::Prepare, hash)) => (local, Some(hash)),
            Some((TrustStep::Switch | TrustStep::Finish, hash)) => (hash, None),
            Some((TrustStep::Cancel, _)) | None => (local, None),
        };
        Self { current, next }
    }

    /// The next step that brings a standby closer to these authorities, with the authority that it
    /// concerns.
    pub fn next_step(
        self,
        replacement: Option<&AuthorityReplacement>,
        local: [u8; 32],
    ) -> Option<(TrustStep, [u8; 32])> {
        let own = Self::of(replacement, local);
        let is_switching = replacement.is_some_and(|it| it.step == TrustStep::Switch);

        match own.next {
            // A former primary may be ahead of the new one, and then waits for it.
            _ if Some(own.current) == self.next => None,
            Some(prepared) if prepared == self.current => Some((TrustStep::Switch, prepared)),
            Some(prepared) if Some(prepared) == self.next => None,
            Some(prepared) => Some((TrustStep::Cancel, prepared)),
            None if is_switching => Some((TrustStep::Finish, own.current)),
            None if own.current != self.current => Some((TrustStep::Prepare, self.current)),
            None => self.next.map(|next| (TrustStep::Prepare, next)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use TrustStep::{Cancel, Finish, Prepare, Switch};

    /// Takes steps until none is left. An authority is named by the byte that fills its hash.
    fn steps(
        primary: (u8, Option<u8>),
        mut local: u8,
        last: Option<(TrustStep, u8)>,
    ) -> Vec<(TrustStep, u8)> {
        let primary = Authorities {
            current: [primary.0; 32],
            next: primary.1.map(|name| [name; 32]),
        };
        let replacement_at = |(step, name)| AuthorityReplacement {
            authority_hash: [name; 32],
            step,
            completed_by: [].into(),
        };

        let mut replacement = last.map(replacement_at);
        let mut taken = Vec::new();
        while let Some((step, [name, ..])) = primary.next_step(replacement.as_ref(), [local; 32]) {
            taken.push((step, name));
            assert!(taken.len() < 10, "{taken:?}");
            replacement = Some(replacement_at((step, name)));
            if step == Switch {
                local = name;
            }
        }
        taken
    }

    #[test]
    fn a_standby_takes_the_current_authority_and_prepares_the_next() {
        assert_eq!(
            steps((1, Some(2)), 9, None),
            [(Prepare, 1), (Switch, 1), (Finish, 1), (Prepare, 2)]
        );
    }

    #[test]
    fn a_standby_cancels_a_replacement_that_the_primary_lacks() {
        assert_eq!(steps((1, None), 1, Some((Prepare, 2))), [(Cancel, 2)]);
    }

    #[test]
    fn a_former_primary_that_has_switched_waits_for_the_new_primary() {
        assert_eq!(steps((1, Some(2)), 2, Some((Switch, 2))), []);
        assert_eq!(steps((2, None), 2, Some((Switch, 2))), [(Finish, 2)]);
    }
}
