//! Chooses between two machines that claim the same node id, as happens after a data directory was
//! copied or restored. They must never both act as that node, whether as a replica or as a Raft
//! voter.
//!
//! An *incarnation* is one run of a node's process, and its number rises with every start. Every
//! node admits the incarnation with the higher number, and refuses the other until the admitted one
//! has been silent for some time.

use tokio::sync::watch;

use crate::wire::hello::Incarnation;

/// A peer's current incarnation. `None` before the first connection.
#[derive(Debug)]
pub(super) struct IncarnationTracker(watch::Sender<Option<Incarnation>>);

impl Default for IncarnationTracker {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl IncarnationTracker {
    pub(super) fn current(&self) -> Option<Incarnation> {
        *self.0.borrow()
    }

    /// Whether to accept a connection from `incarnation`. An older incarnation is accepted only if
    /// `is_current_silent` returns true. When the current incarnation changes, the connections of
    /// the previous one close.
    pub(super) fn admit(
        &self,
        incarnation: Option<Incarnation>,
        is_current_silent: impl FnOnce() -> bool,
    ) -> bool {
        // A peer may run a release that sends no incarnation. Such a peer is always admitted.
        let Some(incarnation) = incarnation else {
            return true;
        };

        let mut is_admitted = true;
        self.0.send_if_modified(|current| {
            is_admitted =
                current.is_none_or(|current| current <= incarnation) || is_current_silent();
            let is_changed = is_admitted && *current != Some(incarnation);
            if is_changed {
                *current = Some(incarnation);
            }
            is_changed
        });
        is_admitted
    }

    /// Waits until `incarnation` stops being the current one. Never returns if `incarnation` is
    /// `None`.
    pub(super) async fn wait_until_replaced(&self, incarnation: Option<Incarnation>) {
        let Some(incarnation) = incarnation else {
            return std::future::pending().await;
        };

        let mut current_receiver = self.0.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _wait_result = current_receiver
            .wait_for(|current| *current != Some(incarnation))
            .await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::IncarnationTracker;
    use crate::wire::hello::Incarnation;

    #[test]
    fn an_older_incarnation_is_refused_until_the_newer_one_goes_silent() {
        let incarnations = IncarnationTracker::default();
        let incarnation = |number, tie_breaker| {
            Some(Incarnation {
                number,
                tie_breaker,
            })
        };
        let is_replaced = |candidate| {
            incarnations
                .wait_until_replaced(candidate)
                .now_or_never()
                .is_some()
        };
        assert!(incarnations.admit(incarnation(3, 9), || false));
        assert!(incarnations.admit(incarnation(3, 9), || false));
        assert!(!is_replaced(incarnation(3, 9)));
        assert!(!incarnations.admit(incarnation(2, 99), || false));
        assert!(!incarnations.admit(incarnation(3, 8), || false));
        assert!(
            !is_replaced(incarnation(3, 9)),
            "who is refused ends nothing"
        );
        assert!(incarnations.admit(None, || false));
        assert!(!is_replaced(None));
        assert!(incarnations.admit(incarnation(4, 1), || false));
        assert!(is_replaced(incarnation(3, 9)));
        assert!(!incarnations.admit(incarnation(3, 9), || false));
        assert!(incarnations.admit(incarnation(3, 9), || true));
        assert!(is_replaced(incarnation(4, 1)));
    }
}
