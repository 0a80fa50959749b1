//! Validates the definitions of strongly consistent buckets, and maintains the state of registers.
//!
//! A register is a bucket of named locks. A client program that acquires a lock gets a fencing
//! token. The register's *floor* is the lower bound for its new fencing tokens.

use super::{Bucket, State};
use crate::applied::Applied;
use crate::cluster::ring::layout::Layout;
use crate::control::migrate::VersionedRule;
use crate::kv::bucket::{Definition, Kind, NO_TTL_MESSAGE};
use crate::refusal::{Reason, Refused};
use crate::register::{REFUSED_STATE_TTL_MS, refused_states_bucket};
use crate::tasks::state::FENCE_RECOVERY_INCREMENT;
use ringfort_base::id::{BucketId, NodeId};

pub(super) fn check_strong_definition(definition: &Definition) -> Result<(), Refused> {
    let Definition {
        kind,
        n,
        r,
        w,
        ttl_ms,
        ..
    } = *definition;
    if !kind.is_strong() {
        return Ok(());
    }

    let majority = n / 2 + 1;
    match ttl_ms {
        Some(_) if kind == Kind::Queue => Err(Reason::Invalid.because("ttl: a queue has none; give each job its own")),
        Some(_) => Err(Reason::Invalid.because(format!("ttl: {NO_TTL_MESSAGE}"))),
        None if (r, w) == (majority, majority) => Ok(()),
        None => Err(Reason::Invalid.because(format!(
            "r and w of a bucket of kind {} are the majority of n, which is {majority}; leave them out",
            kind.name()
        ))),
    }
}

/// Checks that a bucket's changes can be replicated to a second site (another cluster).
///
/// `put_sink` also uses this check for sinks, which send changes to external receivers. It skips
/// the check for a `Strong` bucket, whose changes can go to a sink but not to a second site.
pub(super) fn check_changes_sendable(bucket_name: &str, kind: Kind) -> Result<(), Refused> {
    let explanation = match kind {
        Kind::Lww | Kind::Siblings | Kind::Map => return Ok(()),
        Kind::Strong => "no second site can share; send it with a sink",
        Kind::Register => "no sink or second site can send; watch or export it",
        Kind::File => "no sink or second site can send; copy its files with `ringfort file`",
        Kind::Queue => "no sink or second site can send; take its jobs with `ringfort queue work`",
    };
    Err(Reason::Invalid.because(format!(
        "bucket `{bucket_name}` is of kind {}, which {explanation}",
        kind.name()
    )))
}

/// Returns the definition of a register's refused-states bucket. That internal bucket stores the
/// values that programs tried to save with a stale fencing token.
fn refused_states_definition(register_definition: &Definition) -> Definition {
    Definition {
        kind: Kind::Lww,
        ttl_ms: Some(REFUSED_STATE_TTL_MS),
        ..register_definition.clone()
    }
}

impl State {
    /// Refuses a plain write to a register or a queue, which would bypass the register's fencing
    /// tokens or the queue's job protocol.
    pub fn check_accepts_plain_writes(&self, bucket_name: &str) -> Result<(), Refused> {
        let explanation = match self
            .buckets
            .get(bucket_name)
            .map(|bucket| bucket.definition.kind)
        {
            Some(Kind::Register) => {
                format!(
                    "`{bucket_name}` is a register, and only the holder of an id writes it; use /v1/register/{bucket_name}/ID"
                )
            }
            Some(Kind::Queue) => {
                format!(
                    "`{bucket_name}` is a queue, which takes only jobs; use `ringfort queue` or /v1/queue/{bucket_name}"
                )
            }
            _ => return Ok(()),
        };
        Err(Reason::Conflict.because(explanation))
    }

    pub(super) fn add_register(&mut self, id: BucketId, definition: &Definition) {
        self.add_bucket(
            refused_states_bucket(id),
            refused_states_definition(definition),
        );
        let floor = self
            .sections
            .fence_floors
            .initial_floor
            .max(self.fencing_token_floor());
        self.sections.fence_floors.by_register.insert(id, floor);
    }

    /// Returns the register's refused-states bucket, updated to match the register's new
    /// `definition`, for the caller to store. Returns `None` if the bucket already matches, or if
    /// the format level predates `RedefinesRefusedStatesBucket`.
    ///
    /// A change of the replica count or quorums may start a transition in `layout`.
    pub(super) fn redefined_refused_states_bucket(
        &self,
        register_id: BucketId,
        definition: &Definition,
        layout: &mut Layout,
    ) -> Result<Option<(String, Bucket)>, Refused> {
        let name = refused_states_bucket(register_id);
        let definition = refused_states_definition(definition);
        match self.buckets.get(&name) {
            Some(bucket)
                if bucket.definition != definition
                    && self.is_rule_active(VersionedRule::RedefinesRefusedStatesBucket) =>
            {
                Ok(Some((name, bucket.with_definition(definition, layout)?)))
            }
            Some(_) | None => Ok(None),
        }
    }

    pub(super) fn remove_register(&mut self, id: BucketId) {
        if !self.sections.fence_floors.by_register.contains_key(&id) {
            return;
        }

        let fence_floors = &mut *self.sections.fence_floors;
        fence_floors.initial_floor = fence_floors
            .initial_floor
            .max(fence_floors.by_register.remove(&id).unwrap_or(0) + FENCE_RECOVERY_INCREMENT);
        self.buckets.remove(&refused_states_bucket(id));
        self.tasks.sessions.forget_register(id);
    }

    /// Invalidates all fencing tokens of a register, and ends the sessions of its holders. New
    /// tokens start far above `floor`.
    pub(super) fn raise_fencing_tokens(
        &mut self,
        register_name: String,
        floor: u64,
    ) -> Result<Applied, Refused> {
        let id = self.buckets.get(&register_name).map(|bucket| bucket.id);
        if let Some(id) = id
            && let Some(current_floor) = self.sections.fence_floors.by_register.get_mut(&id)
        {
            *current_floor = floor
                .max(*current_floor)
                .saturating_add(FENCE_RECOVERY_INCREMENT);
            self.tasks.sessions.retire_sessions_of_register(id);
            Ok(Applied::Changed)
        } else {
            Err(Refused::not_found("bucket", register_name))
        }
    }

    /// Invalidates all fencing tokens of each register that may have lost lock records, as decided
    /// by `may_have_lost_rows`. Also ends the sessions of the register's holders.
    pub(super) fn invalidate_fencing_tokens(
        &mut self,
        may_have_lost_rows: impl Fn(&Self, &Bucket) -> bool,
    ) {
        let registers = self
            .buckets
            .values()
            .filter(|bucket| bucket.definition.kind == Kind::Register);
        let affected_register_ids: Vec<_> = registers
            .filter(|bucket| may_have_lost_rows(self, bucket))
            .map(|bucket| bucket.id)
            .collect();

        for id in affected_register_ids {
            self.sections
                .fence_floors
                .by_register
                .entry(id)
                .and_modify(|floor| *floor = floor.saturating_add(FENCE_RECOVERY_INCREMENT));
            self.tasks.sessions.retire_sessions_of_register(id);
        }
    }

    /// Invalidates all fencing tokens of each register for which `node`'s lost disk may have held
    /// the only copy of a lock record.
    pub(super) fn fence_after_disk_loss(&mut self, node: NodeId) {
        self.invalidate_fencing_tokens(|state, &Bucket { replication, .. }| {
            state.layout.assignments().any(|(_, assignment)| {
                assignment.is_owner(node, replication)
                    && assignment.current.is_synced(node)
                    && !assignment.is_copy_redundant(node, replication)
            })
        });
    }
}
