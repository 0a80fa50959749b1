//! Recovery rebuilds the control state from one surviving node after a majority of the Raft voters
//! is permanently lost. The lost voters may have committed entries that the survivor never
//! received. So recovery skips every id, version and fencing token that those entries may have
//! issued.

use std::collections::BTreeSet;

use crate::access::audit::record::AuditAction;
use crate::access::audit::{Attribution, AuditOutcome};
use crate::control::State;
use crate::control::members::MemberState;
use crate::control::migrate::VersionedRule;
use crate::refusal::Refused;
use ringfort_base::id::NodeId;
use ringfort_base::time;

/// How far a recovery advances the layout version and each partition's epoch (the layout version of
/// its last change). The lost voters cannot have made this many layout changes.
const LAYOUT_VERSIONS_SKIPPED: u64 = 1 << 32;
/// How many ids of nodes, tokens, invites and plans are skipped, because the lost voters may have
/// issued some. The gap is small because people read these ids.
const IDS_SKIPPED: u64 = 1000;
/// How many bucket ids are skipped. The lost voters may have created buckets, whose data is still
/// on disk under their ids.
const BUCKET_IDS_SKIPPED: u32 = 1 << 16;
/// How many feed ids are skipped. A feed is a sink's subscription to one bucket. The lost voters
/// may have created feeds, whose ids are still in change log entries on disk.
const FEED_IDS_SKIPPED: u32 = 1000;

/// The parameters of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The new generation of the Raft group. Nodes of an older generation are refused.
    pub generation: u64,
    /// The lost voters. Together they could have formed a majority without the survivor. Recovery
    /// removes them from the cluster, and they are ignored from then on.
    pub lost_voters: BTreeSet<NodeId>,
    pub author: Attribution,
}

/// The counters for ids that are also used outside the control state: in stored data, on other
/// nodes or in later commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdCounters {
    pub bucket_id: u32,
    /// The last id issued to a sink's feed. The other fields hold the next id to issue.
    pub last_feed_id: u32,
    /// The next node id, token id and invite id, in this order.
    pub node_token_invite_ids: [u64; 3],
}

impl State {
    pub fn id_counters(&self) -> IdCounters {
        let node_token_invite_ids = [self.next_node_id, self.next_token_id, self.next_invite_id];
        IdCounters {
            bucket_id: self.next_bucket_id,
            last_feed_id: self.sections.sinks.last_feed_id,
            node_token_invite_ids,
        }
    }

    /// Starts the new generation and marks the lost voters as removed. They remain owners of their
    /// partitions until a separate command accepts the data loss.
    ///
    /// Fails and changes nothing unless the new generation is higher than the current one.
    pub fn recover(&mut self, recovery: Recovery) -> Result<(), Refused> {
        let Recovery {
            generation,
            lost_voters,
            author,
        } = recovery;
        if generation <= self.generation {
            return Err(Refused::StaleGeneration {
                given: generation,
                known: self.generation,
            });
        }

        self.generation = generation;
        for (_, member) in self
            .members
            .iter_mut()
            .filter(|(node, _)| lost_voters.contains(node))
        {
            member.set_state(
                MemberState::Removed,
                "lost when the control plane was recovered without it",
            );
        }
        self.skip_ids();

        let lost_ids: Vec<String> = lost_voters.iter().map(ToString::to_string).collect();
        let lost_description = if lost_ids.is_empty() {
            "what the other voters have lost".to_owned()
        } else {
            format!("the voters {} and what only they knew", lost_ids.join(", "))
        };
        let audit_text = format!(
            "recovers the control plane as generation {generation}, without {lost_description}"
        );
        self.audit_recovery(author, audit_text);
        Ok(())
    }

    /// Formats the time, author and text of the last audit entry for use in a message.
    pub fn describe_last_change(&self) -> String {
        match self.audit.entries().next_back() {
            Some(entry) => format!(
                "{} (`{}` {})",
                time::rfc3339(entry.author.at_ms),
                entry.author.name,
                entry.description
            ),
            None => "the first start".to_owned(),
        }
    }

    /// Records a recovery or a Raft log repair in both the main audit log and the access audit log.
    /// It belongs in the access audit log because the lost Raft entries may have changed access
    /// rights.
    pub fn audit_recovery(&mut self, author: Attribution, audit_text: String) {
        let record = self
            .is_rule_active(VersionedRule::RecoveriesHaveAuditRecords)
            .then(|| AuditAction::Recover.into());
        self.access_audit.push(
            author.clone(),
            audit_text.clone(),
            record.clone(),
            AuditOutcome::Changed,
        );
        self.audit
            .push(author, audit_text, record, AuditOutcome::Changed);
    }

    /// Advances all counters past the ids that lost Raft log entries may have issued. The lost
    /// entries may include recoveries, each of which also skipped ids. So the skip is repeated once
    /// for each lost recovery.
    ///
    /// `adopted_layout_version` is the highest layout version that the node is known to have used.
    /// Dividing it by `LAYOUT_VERSIONS_SKIPPED` gives the number of recoveries, including the lost
    /// ones.
    pub fn skip_lost_ids(&mut self, adopted_layout_version: u64) {
        for _ in 0..=(adopted_layout_version / LAYOUT_VERSIONS_SKIPPED)
            .saturating_sub(self.recovery_count())
        {
            self.skip_ids();
        }
    }

    fn skip_ids(&mut self) {
        self.next_node_id = self.next_node_id.saturating_add(IDS_SKIPPED);
        self.next_invite_id = self.next_invite_id.saturating_add(IDS_SKIPPED);
        self.next_plan_id = self.next_plan_id.saturating_add(IDS_SKIPPED);
        self.layout.skip_versions(LAYOUT_VERSIONS_SKIPPED);

        self.skip_shared_ids();
        self.skip_fencing_tokens();
    }

    /// Skips the ids of the resources that a standby shares with its primary.
    pub(super) fn skip_shared_ids(&mut self) {
        self.next_token_id = self.next_token_id.saturating_add(IDS_SKIPPED);
        self.next_bucket_id = self.next_bucket_id.saturating_add(BUCKET_IDS_SKIPPED);
        if self.sections.sinks.last_feed_id > 0 {
            self.sections.sinks.last_feed_id += FEED_IDS_SKIPPED;
        }
    }

    pub(super) fn skip_fencing_tokens(&mut self) {
        self.tasks.raise_tokens_after_recovery();
        self.invalidate_fencing_tokens(|_, _| true);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Recovery;
    use crate::access::audit::Attribution;
    use crate::control::State;
    use crate::control::layout::tests::{owner_lists, three_node_cluster};
    use crate::control::members::MemberState;
    use crate::refusal::Refused;
    use ringfort_base::id::NodeId;

    fn recovery(generation: u64, lost_ids: &[u64]) -> Recovery {
        let author = Attribution::local("local owner", 7);
        Recovery {
            generation,
            lost_voters: lost_ids.iter().copied().map(NodeId).collect(),
            author,
        }
    }

    fn epochs(state: &State) -> BTreeSet<u64> {
        state
            .layout
            .assignments()
            .map(|(_, assignment)| assignment.epoch)
            .collect()
    }

    #[test]
    fn recovery_skips_the_ids_and_epochs_that_lost_voters_may_have_issued() {
        let old_state = three_node_cluster();
        let mut state = old_state.clone();
        state.recover(recovery(1, &[1, 2])).unwrap();
        assert_eq!(state.generation, 1);
        assert!(state.layout.version > old_state.layout.version + 1_000_000);
        assert!(epochs(&state).into_iter().min() > epochs(&old_state).into_iter().max());
        assert!(
            epochs(&state)
                .into_iter()
                .all(|epoch| epoch <= state.layout.version)
        );
        assert!(state.next_node_id > old_state.next_node_id);
        assert!(state.next_bucket_id > old_state.next_bucket_id);
        assert!(state.next_token_id > old_state.next_token_id);
        assert!(state.next_invite_id > old_state.next_invite_id);
        let is_removed = |node: u64| state.members[&NodeId(node)].state == MemberState::Removed;
        assert_eq!([1, 2, 3].map(is_removed), [true, true, false]);
        // Recovery changes no owners and accepts no data loss.
        assert_eq!(
            (owner_lists(&state), &state.accepted_lost_nodes),
            (owner_lists(&old_state), &BTreeSet::new())
        );
        for log in [&state.audit, &state.access_audit] {
            let last_entry = log.entries().next_back().unwrap();
            assert!(
                last_entry
                    .description
                    .contains("generation 1, without the voters 1, 2"),
                "{}",
                last_entry.description
            );
        }
        assert_eq!(state.audit.verify(), Ok(()));
    }

    #[test]
    fn a_recovery_without_a_higher_generation_is_refused() {
        let mut state = three_node_cluster();
        state.recover(recovery(2, &[1])).unwrap();
        let old_state = state.clone();
        for generation in [1, 2] {
            let expected_error = Err(Refused::StaleGeneration {
                given: generation,
                known: 2,
            });
            assert_eq!(state.recover(recovery(generation, &[2])), expected_error);
        }
        assert_eq!(state, old_state);
    }
}
