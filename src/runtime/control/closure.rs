//! Decides whether this node serves data, given its site's role in a pair of primary and standby.

use super::Control;
use crate::error::NodeError;
use ringfort_proto::standby::Closure;

impl Control {
    /// Fails if this node must not serve data or run the site's background work.
    pub fn check_site_is_open(&self) -> Result<(), NodeError> {
        let view = self.view.read();
        let standby = &view.state.sections.standby;
        if standby.pair.is_none() {
            Ok(())
        } else if standby.is_closed() {
            Err(NodeError::SiteClosed(standby.closure()))
        } else if self.is_term_confirmed() {
            Ok(())
        } else {
            Err(NodeError::SiteClosed(Closure::TermUnconfirmed))
        }
    }

    /// Returns once [`Self::check_site_is_open`] succeeds, or fails if `is_open` is false.
    pub async fn wait_for_site(&self, is_open: bool) {
        let mut index_changes = self.watch_index();
        let mut confirmation = self.is_term_confirmed.subscribe();
        while self.check_site_is_open().is_ok() != is_open {
            // Both senders live as long as `self`.
            let _changed = tokio::select! {
                result = index_changes.changed() => result,
                result = confirmation.changed() => result,
            };
        }
    }

    pub fn is_term_confirmed(&self) -> bool {
        *self.is_term_confirmed.borrow()
    }

    /// Records that the standby has not taken over while this process was not running. A process
    /// that starts on a primary cannot know that by itself.
    pub fn confirm_term(&self) {
        self.is_term_confirmed
            .send_if_modified(|is_confirmed| !std::mem::replace(is_confirmed, true));
    }
}
