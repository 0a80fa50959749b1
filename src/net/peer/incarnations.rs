//! Chooses between two machines that claim one node id, as after a directory was copied or
//! restored. They must never both count as one owner or voter. Every node picks the one with more
//! starts, and refuses the other until the winner falls silent.

use tokio::sync::watch;

use crate::wire::hello::Incarnation;

/// A peer's current incarnation. `None` before the first connection.
#[derive(Debug)]
pub(super) struct Incarnations(watch::Sender<Option<Incarnation>>);

impl Default for Incarnations {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl Incarnations {
    pub(super) fn current(&self) -> Option<Incarnation> {
        *self.0.borrow()
    }

    /// Whether to accept a connection of this incarnation. If it becomes current, the previous
    /// one's connections end.
    pub(super) fn admit(
        &self,
        incarnation: Option<Incarnation>,
        is_silent: impl FnOnce() -> bool,
    ) -> bool {
        // A peer whose release sends no incarnation is always admitted.
        let Some(incarnation) = incarnation else {
            return true;
        };

        let mut is_admitted = true;
        self.0.send_if_modified(|current| {
            is_admitted = current.is_none_or(|current| current <= incarnation) || is_silent();
            let is_changed = is_admitted && *current != Some(incarnation);
            if is_changed {
                *current = Some(incarnation);
            }
            is_changed
        });
        is_admitted
    }

    /// Returns when `incarnation` stops being the current one. It never returns for `None`.
    pub(super) async fn replaced(&self, incarnation: Option<Incarnation>) {
        let Some(incarnation) = incarnation else {
            return std::future::pending().await;
        };

        let mut current = self.0.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _replaced = current
            .wait_for(|current| *current != Some(incarnation))
            .await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::Incarnations;
    use crate::wire::hello::Incarnation;

    #[test]
    fn the_later_incarnation_counts_as_long_as_it_sends() {
        let incarnations = Incarnations::default();
        let incarnation = |start, draw| Some(Incarnation { start, draw });
        let is_replaced = |which| incarnations.replaced(which).now_or_never().is_some();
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
