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
    pub(super) fn counts(&self) -> Option<Incarnation> {
        *self.0.borrow()
    }

    /// Whether to accept a connection of this incarnation. If it becomes current, the previous
    /// one's connections end.
    pub(super) fn admit(
        &self,
        incarnation: Option<Incarnation>,
        is_silent: impl FnOnce() -> bool,
    ) -> bool {
        // The peer's release does not send an incarnation.
        let Some(incarnation) = incarnation else {
            return true;
        };
        let mut is_admitted = true;
        self.0.send_if_modified(|counts| {
            is_admitted = counts.is_none_or(|counts| counts <= incarnation) || is_silent();
            let changes = is_admitted && *counts != Some(incarnation);
            if changes {
                *counts = Some(incarnation);
            }
            changes
        });
        is_admitted
    }

    /// Returns when `of` stops being the current incarnation.
    pub(super) async fn end(&self, of: Option<Incarnation>) {
        let Some(incarnation) = of else {
            return std::future::pending().await;
        };
        let mut counts = self.0.subscribe();
        // The sender lives as long as the peer.
        let _other = counts.wait_for(|counts| *counts != Some(incarnation)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::Incarnations;
    use crate::wire::hello::Incarnation;

    #[test]
    fn the_later_life_counts_as_long_as_it_is_heard() {
        let incarnations = Incarnations::default();
        let incarnation = |start, draw| Some(Incarnation { start, draw });
        assert!(
            incarnations.admit(incarnation(3, 9), || false)
                && incarnations.admit(incarnation(3, 9), || false)
        );
        assert!(incarnations.end(incarnation(3, 9)).now_or_never().is_none());
        assert!(
            !incarnations.admit(incarnation(2, 99), || false)
                && !incarnations.admit(incarnation(3, 8), || false)
        );
        assert!(
            incarnations.end(incarnation(3, 9)).now_or_never().is_none(),
            "who is refused ends nothing"
        );
        assert!(
            incarnations.admit(None, || false) && incarnations.end(None).now_or_never().is_none()
        );
        assert!(
            incarnations.admit(incarnation(4, 1), || false)
                && incarnations.end(incarnation(3, 9)).now_or_never().is_some()
        );
        assert!(
            !incarnations.admit(incarnation(3, 9), || false)
                && incarnations.admit(incarnation(3, 9), || true)
        );
        assert!(incarnations.end(incarnation(4, 1)).now_or_never().is_some());
    }
}
