//! Applies the commands that concern the hub (the vendor's cluster, which offers releases and app
//! packages), and compares those offers with the versions that this cluster runs.

use crate::applied::Applied;
use crate::control::State;
use crate::control::migrate::Rule;
use crate::hub::{HubCommand, HubState, OfferKind, VersionId, push_bounded, version};
use ringfort_base::release;

impl State {
    pub(super) fn apply_to_hub(&mut self, command: HubCommand) -> Applied {
        let mut new_state = HubState::clone(&self.sections.hub);
        new_state.apply(command);
        if new_state == *self.sections.hub {
            return Applied::Unchanged;
        }

        self.sections.hub = new_state.into();
        Applied::Changed
    }

    /// Records that this version was rolled back, so that automatic updates do not install it
    /// again.
    pub(crate) fn record_rollback(&mut self, kind: OfferKind, version: String) {
        let id = VersionId { kind, version };
        if self.has_rule(Rule::RecordsRollbacks) && !self.sections.hub.rolled_back.contains(&id) {
            push_bounded(&mut self.sections.hub.rolled_back, id);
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
                releases.min_by(|one, other| release::compare(one, other))
            }
        }
    }

    /// Whether this version would be an upgrade. On a site without an app, every version of an app
    /// is an upgrade.
    pub fn is_upgrade(&self, id: &VersionId) -> bool {
        self.running_version(id.kind)
            .is_none_or(|running| version::is_higher(&id.version, running))
    }

    /// Returns the rolled-back versions, except those that an admin has since installed again.
    pub fn rolled_back_versions(&self) -> Vec<VersionId> {
        // At the start of a rollback of Ringfort, all machines still run the bad release. That must
        // not count as installing it again.
        let release_in_rollback = self
            .update
            .rollout
            .as_ref()
            .filter(|rollout| rollout.is_rollback)
            .map(|rollout| rollout.previous_release.as_str());
        let is_back_in_use = |id: &&VersionId| {
            let is_being_rolled_back =
                id.kind == OfferKind::Release && release_in_rollback == Some(&id.version);
            self.running_version(id.kind) == Some(&id.version) && !is_being_rolled_back
        };
        self.sections
            .hub
            .rolled_back
            .iter()
            .filter(|id| !is_back_in_use(id))
            .cloned()
            .collect()
    }

    /// Returns what currently blocks the automatic installation of an offered version, as far as
    /// the control state shows. The text completes the phrase "waits for".
    pub fn auto_install_blocker(&self, now_ms: u64) -> Option<&'static str> {
        let is_updating = self
            .update
            .rollout
            .as_ref()
            .is_some_and(|rollout| !rollout.is_complete(&self.members));
        let blockers = [
            (
                self.is_being_restored() || self.is_app_held(),
                "the end of a restore",
            ),
            (is_updating, "the end of an update"),
            (
                self.waiting_release().is_some(),
                "a decision on the release that an admin has checked",
            ),
            (
                self.sections.app.is_on_trial_at(now_ms),
                "the end of the app's first ten minutes",
            ),
        ];
        blockers
            .into_iter()
            .find_map(|(applies, description)| applies.then_some(description))
    }
}
