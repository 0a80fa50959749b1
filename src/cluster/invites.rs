//! Adds, lists, checks and removes invites. An invite lets one machine join the cluster. It is
//! revoked when the admin who created it loses access (see `proto::control::maker`).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;
use ringfort_base::schema;
use ringfort_base::time::{self, WallTime};
use ringfort_control::consensus::Consensus as _;
use ringfort_control::group::Group;
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::audit::record::{AuditAction, AuditRecord};
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::control::maker;
use ringfort_proto::control::maker::IssuingAdmin;
use ringfort_proto::control::members::{ClusterChange, Invite};
use ringfort_proto::refusal::Refused;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// A summary of an invite, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InviteView {
    pub id: u64,
    /// The name of the token or user that created the invite.
    pub by: String,
    /// How the invite's creator authenticated.
    pub via: Via,
    /// When the invite was created.
    #[schemars(transform = schema::time)]
    pub made: String,
    #[schemars(transform = schema::time)]
    pub expires: String,
    /// The id of the node that the new machine replaces; null if it replaces none.
    pub replaces: Option<NodeId>,
}

/// Access to the invites in the cluster's Raft-replicated state.
pub struct Invites<'g> {
    raft_group: &'g Group,
}

impl<'g> Invites<'g> {
    pub fn new(raft_group: &'g Group) -> Self {
        Self { raft_group }
    }

    /// Returns the invites that can still admit a machine, oldest first.
    pub async fn list(&self) -> Result<Vec<InviteView>, NodeError> {
        self.raft_group.catch_up().await?;
        let state = self.raft_group.state();
        let now_ms = WallTime::now().as_millis();

        let mut views = Vec::new();
        for (&id, invite) in state.invites.iter() {
            let is_usable = invite.used_by.is_none() && now_ms < invite.expires_ms;
            if is_usable
                && let Some(admin) = IssuingAdmin::of_invite(&state, invite)
                && admin.still_authorizes(&state, now_ms)
            {
                views.push(InviteView {
                    id,
                    by: admin.name,
                    via: admin.via,
                    made: time::rfc3339(invite.created_ms),
                    expires: time::rfc3339(invite.expires_ms),
                    replaces: invite.replaces,
                });
            }
        }
        Ok(views)
    }

    /// Removes the invite whose id is `id_text`. Refuses if a machine has already joined with that
    /// invite.
    pub async fn remove(&self, caller: &Caller, id_text: &str) -> Result<(), NodeError> {
        let id = id_text
            .parse()
            .map_err(|_invalid| NodeError::not_found("invite", id_text))?;

        self.raft_group.catch_up().await?;
        if let Some(redemption) = self
            .raft_group
            .state()
            .invites
            .get(&id)
            .and_then(|invite| invite.used_by)
        {
            let node = redemption.node;
            return Err(NodeError::Unprocessable(format!(
                "machine {node} has already joined with invite {id}; nothing was changed; `ringfort leave {node}` \
                 takes it out"
            )));
        }

        self.propose_audited(
            caller,
            AuditAction::Remove.into(),
            format!("removes invite {id}"),
            Command::Cluster(ClusterChange::RemoveInvite { id }),
        )
        .await?;
        Ok(())
    }

    /// Stores a new invite and returns its id.
    pub async fn add(&self, caller: &Caller, invite: Invite) -> Result<u64, NodeError> {
        let audit_record = caller
            .as_issuing_admin(&self.raft_group.state())?
            .audit_record(&invite);
        self.remove_revoked(caller).await;

        let Invite {
            secret_hash,
            created_ms,
            expires_ms,
            replaces,
            ..
        } = invite;
        let command = Command::Cluster(ClusterChange::Invite {
            hash: secret_hash,
            created_ms,
            expires_ms,
            replaces,
        });

        let applied = self
            .propose_audited(
                caller,
                audit_record,
                command.describe_with_old_values(&self.raft_group.state()),
                command,
            )
            .await?;
        if let Applied::InviteAdded(id) = applied {
            Ok(id)
        } else {
            Err(NodeError::Unconfirmed)
        }
    }

    /// Fails if no invite has this secret hash, or if the invite's creator has lost access. The
    /// Raft state machine performs all other checks when it admits the machine.
    pub async fn check_not_revoked(&self, secret_hash: &[u8; 32]) -> Result<(), NodeError> {
        self.raft_group.catch_up().await?;
        let state = self.raft_group.state();

        let invite = state
            .invites
            .values()
            .find(|invite| invite.secret_hash == *secret_hash);
        let is_valid = invite.is_some_and(|invite| {
            !maker::is_invite_revoked(&state, invite, WallTime::now().as_millis())
        });
        if is_valid {
            Ok(())
        } else {
            Err(NodeError::Control(Refused::InvalidInvite))
        }
    }

    /// Removes the revoked invites that have not expired, so that they no longer count against the
    /// limit on invites. A failure is not returned, because [`Invites::check_not_revoked`] refuses
    /// revoked invites anyway.
    pub async fn remove_revoked(&self, caller: &Caller) {
        let state = self.raft_group.state();
        let now_ms = WallTime::now().as_millis();
        for (&id, invite) in state.invites.iter() {
            if now_ms >= invite.expires_ms || !maker::is_invite_revoked(&state, invite, now_ms) {
                continue;
            }

            let audit_text = format!("removes invite {id}, whose maker has lost access");
            let command = Command::Cluster(ClusterChange::RemoveInvite { id });
            let audit_record = AuditAction::Remove.into();
            match self
                .propose_audited(caller, audit_record, audit_text, command)
                .await
            {
                Ok(_) | Err(NodeError::NotFound { .. } | NodeError::Control(_)) => {}
                Err(error) => {
                    tracing::warn!(%error, "a revoked invite could not be removed");
                    return;
                }
            }
        }
    }

    async fn propose_audited(
        &self,
        caller: &Caller,
        audit_record: AuditRecord,
        audit_text: String,
        command: Command,
    ) -> Result<Applied, NodeError> {
        Ok(self
            .raft_group
            .propose(command.with_audit(caller.attribution(), audit_text, audit_record))
            .await?)
    }
}
