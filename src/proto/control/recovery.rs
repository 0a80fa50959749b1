//! Recovery rebuilds the control state from one survivor after a majority of the voters is
//! permanently lost. The lost voters' last decisions are unknown. So recovery reuses no id or
//! version that they may have issued, and trusts nothing that depends on their reports.

use std::collections::BTreeSet;

use crate::access::audit::record::AuditAction;
use crate::access::audit::{Attribution, AuditOutcome};
use crate::control::State;
use crate::control::members::MemberState;
use crate::control::migrate::Rule;
use crate::refusal::Refused;
use ringfort_base::id::NodeId;
use ringfort_base::time;

/// How far a recovery advances the layout version and the partitions' epochs. No cluster changes
/// its layout this often.
const EPOCHS_AHEAD: u64 = 1 << 32;
/// How many ids of nodes, tokens, invites and plans are skipped, because the lost voters may have
/// issued some. The gap is small because people read these ids.
const IDS_SKIPPED: u64 = 1000;
/// How many bucket numbers are skipped. The data of a bucket that only the lost voters knew is
/// still on disk under its number.
const BUCKET_IDS_SKIPPED: u32 = 1 << 16;
/// How many sink ids are skipped. Log entries on disk may name sinks that only the lost voters
/// knew.
const SINK_IDS_SKIPPED: u32 = 1000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    pub generation: u64,
    /// The lost voters, which could have formed a majority without the survivor. They are removed
    /// and ignored from then on.
    pub lost: BTreeSet<NodeId>,
    pub by: Attribution,
}

/// The next value of each id counter whose ids are also referenced outside the control state: in
/// stored data, on other nodes or in later commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextIds {
    pub bucket: u32,
    pub sink: u32,
    /// The next node id, token id and invite id, in this order.
    pub node_token_invite: [u64; 3],
}

impl State {
    pub fn next_ids(&self) -> NextIds {
        let numbered = [self.next_node, self.next_token, self.next_invite];
        NextIds {
            bucket: self.next_bucket,
            sink: self.sections.sinks.last_id,
            node_token_invite: numbered,
        }
    }

    /// Starts the new generation. The lost nodes stay in the preference lists, because accepting
    /// data loss takes a separate command. Fails without a change if the generation is not higher.
    pub fn recover(&mut self, recovery: Recovery) -> Result<(), Refused> {
        let Recovery {
            generation,
            lost,
            by,
        } = recovery;
        if generation <= self.generation {
            return Err(Refused::OldGeneration {
                given: generation,
                known: self.generation,
            });
        }

        self.generation = generation;
        for (_, member) in self
            .members
            .iter_mut()
            .filter(|(node, _)| lost.contains(node))
        {
            member.set_state(
                MemberState::Removed,
                "lost when the control plane was recovered without it",
            );
        }
        self.skip_ids();

        let names: Vec<String> = lost.iter().map(ToString::to_string).collect();
        let lost_description = if names.is_empty() {
            "what the other voters have lost".to_owned()
        } else {
            format!("the voters {} and what only they knew", names.join(", "))
        };
        let what = format!(
            "recovers the control plane as generation {generation}, without {lost_description}"
        );
        self.audit_recovery(by, what);
        Ok(())
    }

    /// The time, author and text of the last audit entry, as a phrase.
    pub fn last_change(&self) -> String {
        match self.audit.entries().next_back() {
            Some(entry) => format!(
                "{} (`{}` {})",
                time::rfc3339(entry.by.at_ms),
                entry.by.name,
                entry.what
            ),
            None => "the first start".to_owned(),
        }
    }

    /// Records a recovery or a repair in both audit chains, because changes of access may be lost.
    pub fn audit_recovery(&mut self, by: Attribution, what: String) {
        let record = self
            .has_rule(Rule::TypesRecoveryRecords)
            .then(|| AuditAction::Recover.into());
        self.access_audit.push(
            by.clone(),
            what.clone(),
            record.clone(),
            AuditOutcome::Changed,
        );
        self.audit.push(by, what, record, AuditOutcome::Changed);
    }

    /// Advances all counters past the numbers that lost log entries may have issued. Those entries
    /// may include earlier recoveries. Their count is inferred from `adopted_version`, the highest
    /// layout version that the node is known to have adopted.
    pub fn skip_lost_ids(&mut self, adopted_version: u64) {
        for _ in 0..=(adopted_version / EPOCHS_AHEAD).saturating_sub(self.recovery_count()) {
            self.skip_ids();
        }
    }

    fn skip_ids(&mut self) {
        self.next_node = self.next_node.saturating_add(IDS_SKIPPED);
        self.next_token = self.next_token.saturating_add(IDS_SKIPPED);
        self.next_invite = self.next_invite.saturating_add(IDS_SKIPPED);
        self.next_plan = self.next_plan.saturating_add(IDS_SKIPPED);
        self.next_bucket = self.next_bucket.saturating_add(BUCKET_IDS_SKIPPED);

        self.layout.skip_versions(EPOCHS_AHEAD);
        self.tasks.skip_lost_numbers();
        self.invalidate_fences(|_, _| true);
        if self.sections.sinks.last_id > 0 {
            self.sections.sinks.last_id += SINK_IDS_SKIPPED;
        }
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

    fn recovery(generation: u64, lost: &[u64]) -> Recovery {
        let by = Attribution::local("local owner", 7);
        Recovery {
            generation,
            lost: lost.iter().copied().map(NodeId).collect(),
            by,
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
        let before = three_node_cluster();
        let mut state = before.clone();
        state.recover(recovery(1, &[1, 2])).unwrap();
        assert_eq!(state.generation, 1);
        assert!(state.layout.version > before.layout.version + 1_000_000);
        assert!(epochs(&state).into_iter().min() > epochs(&before).into_iter().max());
        assert!(
            epochs(&state)
                .into_iter()
                .all(|epoch| epoch <= state.layout.version)
        );
        assert!(state.next_node > before.next_node);
        assert!(state.next_bucket > before.next_bucket);
        assert!(state.next_token > before.next_token);
        assert!(state.next_invite > before.next_invite);
        let is_removed = |node: u64| state.members[&NodeId(node)].state == MemberState::Removed;
        assert_eq!([1, 2, 3].map(is_removed), [true, true, false]);
        // Recovery changes no owners and accepts no data loss.
        assert_eq!(
            (owner_lists(&state), &state.gone),
            (owner_lists(&before), &BTreeSet::new())
        );
        for log in [&state.audit, &state.access_audit] {
            let last_entry = log.entries().next_back().unwrap();
            assert!(
                last_entry
                    .what
                    .contains("generation 1, without the voters 1, 2"),
                "{}",
                last_entry.what
            );
        }
        assert_eq!(state.audit.verify(), Ok(()));
    }

    #[test]
    fn a_recovery_without_a_higher_generation_is_refused() {
        let mut state = three_node_cluster();
        state.recover(recovery(2, &[1])).unwrap();
        let before = state.clone();
        for given in [1, 2] {
            let refused = Err(Refused::OldGeneration { given, known: 2 });
            assert_eq!(state.recover(recovery(given, &[2])), refused);
        }
        assert_eq!(state, before);
    }
}
