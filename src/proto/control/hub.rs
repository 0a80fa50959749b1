//! Applies the hub commands, and compares the versions that the hub offers with the running
//! versions. The hub is the vendor's cluster, which offers Ringfort releases and app packages.

use crate::applied::Applied;
use crate::control::State;
use crate::control::migrate::VersionedRule;
use crate::hub::{HubCommand, HubState, OfferKind, VersionId, push_bounded, version};
use ringfort_base::release;

impl State {
    pub(super) fn apply_hub_command(&mut self, command: HubCommand) -> Applied {
        let mut new_hub_state = HubState::clone(&self.sections.hub);
        new_hub_state.apply(command);
        if new_hub_state == *self.sections.hub {
            return Applied::Unchanged;
        }

        self.sections.hub = new_hub_state.into();
        Applied::Changed
    }

    /// Records that this version was rolled back, so that automatic upgrades do not install it
    /// again.
    pub(crate) fn record_rollback(&mut self, kind: OfferKind, version: String) {
        let id = VersionId { kind, version };
        if self.is_rule_active(VersionedRule::RecordsRollbacks)
            && !self.sections.hub.rolled_back_versions.contains(&id)
        {
            push_bounded(&mut self.sections.hub.rolled_back_versions, id);
        }
    }

    /// Returns the running version of the app, or of Ringfort itself. For Ringfort, that is the
    /// oldest release that any machine runs.
    pub fn running_version(&self, kind: OfferKind) -> Option<&str> {
        match kind {
            OfferKind::App => self
                .sections
                .app
                .active_version()
                .map(|app| app.version.as_str()),
            OfferKind::Release => {
                let releases = self
                    .current_members()
                    .map(|(_, member)| member.release.as_str());
                releases.min_by(|left, right| release::compare(left, right))
            }
        }
    }

    /// Whether this version is higher than the running version. If the cluster runs no app, every
    /// app version counts as an upgrade.
    pub fn is_upgrade(&self, id: &VersionId) -> bool {
        self.running_version(id.kind)
            .is_none_or(|running_version| version::is_higher(&id.version, running_version))
    }

    /// Returns the rolled-back versions, except those that an admin has since installed again.
    pub fn rolled_back_versions(&self) -> Vec<VersionId> {
        // A rolled-back version counts as reinstalled if it is running, unless its rollback is
        // still in progress. During a rollback, each machine keeps running the release until its
        // turn comes.
        let release_being_rolled_back = self
            .upgrade
            .rollout
            .as_ref()
            .filter(|rollout| rollout.is_rollback)
            .map(|rollout| rollout.previous_release.as_str());
        let is_reinstalled = |id: &&VersionId| {
            let is_being_rolled_back =
                id.kind == OfferKind::Release && release_being_rolled_back == Some(&id.version);
            self.running_version(id.kind) == Some(&id.version) && !is_being_rolled_back
        };
        self.sections
            .hub
            .rolled_back_versions
            .iter()
            .filter(|id| !is_reinstalled(id))
            .cloned()
            .collect()
    }

    /// Returns the first condition in the control state that blocks the automatic installation of
    /// an offered version. The text completes the phrase "waits for ...".
    pub fn auto_install_blocker(&self, now_ms: u64) -> Option<&'static str> {
        let is_upgrading = self
            .upgrade
            .rollout
            .as_ref()
            .is_some_and(|rollout| !rollout.is_complete(&self.members));
        let blockers = [
            (
                self.is_full_restore_unfinished() || self.is_app_blocked_by_restore(),
                "the end of a restore",
            ),
            (is_upgrading, "the end of an update"),
            (
                self.pending_release().is_some(),
                "a decision on the release that an admin has checked",
            ),
            (
                self.sections.app.is_on_trial_at(now_ms),
                "the end of the app's first ten minutes",
            ),
        ];
        blockers
            .into_iter()
            .find_map(|(is_blocking, description)| is_blocking.then_some(description))
    }
}
