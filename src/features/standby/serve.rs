//! Responds to the calls of the other site. A call authenticates with the pair's secret, or with
//! that of an invite.

use super::StandbyService;
use super::connection::other_site_caller;
use crate::dialer;
use crate::errors::invalid_field_error;
use ringfort_base::id::ClusterId;
use ringfort_proto::control::Command;
use ringfort_proto::site::DialConfig;
use ringfort_proto::site::invite::hash_secret;
use ringfort_proto::standby::StandbyCommand;
use ringfort_proto::standby::exchange::{self, Call, Frame, Reply};
use ringfort_runtime::error::NodeError;

/// What a call's secret belongs to.
enum Grant {
    Invite { secret_hash: [u8; 32] },
    Pair { remote_cluster: ClusterId },
}

impl StandbyService {
    fn grant_for(&self, secret: &str) -> Option<Grant> {
        self.control.check_membership().ok()?;
        let state = self.control.state();
        let standby = &state.sections.standby;
        let secret_hash = hash_secret(secret);

        if let Some(pair) = &standby.pair
            && hash_secret(pair.remote.secret.reveal()) == secret_hash
        {
            return Some(Grant::Pair {
                remote_cluster: pair.remote_cluster,
            });
        }
        let invite = standby.invite.as_ref()?;
        let is_valid = invite.secret_hash == secret_hash
            && self.cluster.earliest_time_ms() < invite.expires_ms;
        is_valid.then_some(Grant::Invite { secret_hash })
    }

    /// Whether `secret` belongs to the pair or to a valid invite.
    pub fn is_valid_secret(&self, secret: &str) -> bool {
        self.grant_for(secret).is_some()
    }

    /// Decodes and handles one call, and returns the encoded reply.
    pub async fn handle_request(&self, secret: &str, message: &[u8]) -> Result<Vec<u8>, NodeError> {
        let frame: Frame<Call> =
            exchange::decode(message).map_err(|error| invalid_field_error("body", error))?;

        let reply = match (self.grant_for(secret), &frame.body) {
            (Some(Grant::Invite { secret_hash }), Call::Link(remote)) => {
                self.accept_standby(secret_hash, frame.sender_cluster, remote.clone())
                    .await?
            }
            (Some(Grant::Pair { remote_cluster }), _) if remote_cluster == frame.sender_cluster => {
                self.handle_frame(&frame).await?;
                // A node makes any other call only after it has caught up with its own cluster.
                if frame.body != Call::Status {
                    self.control.confirm_term();
                    Box::pin(self.call_back_new_standby()).await?;
                }
                Box::pin(self.handle_call(frame.body)).await?
            }
            (Some(_) | None, _) => {
                return Err(NodeError::Forbidden(
                    "this secret does not allow that call".to_owned(),
                ));
            }
        };
        Ok(exchange::encode(&self.frame(reply)))
    }

    async fn accept_standby(
        &self,
        invite_hash: [u8; 32],
        remote_cluster: ClusterId,
        mut remote: DialConfig,
    ) -> Result<Reply, NodeError> {
        remote.addresses = dialer::validate_addresses(&remote.addresses)
            .map_err(|error| invalid_field_error("addresses", error))?;
        if remote_cluster == self.cluster.identity.cluster {
            return Err(NodeError::conflict("a cluster cannot be its own standby"));
        }
        self.connect(remote_cluster, &remote).check_allowed()?;

        let at_ms = self.cluster.earliest_time_ms();
        self.submit_for_other_site(StandbyCommand::Accept {
            invite_hash,
            remote_cluster,
            remote,
            at_ms,
        })
        .await?;

        self.control.confirm_term();

        let identity = self.control.state().shared_identity();
        identity.map(Reply::Linked).ok_or(NodeError::Unconfirmed)
    }

    /// Checks that a standby which has fetched nothing yet is at an address that `may_call` allows.
    /// An invite alone must not give away the secrets, because any admin can create one.
    async fn call_back_new_standby(&self) -> Result<(), NodeError> {
        if self.control.state().sections.standby.invite.is_some() {
            let pair = self.pair()?;
            self.call(
                &mut self.connect(pair.remote_cluster, &pair.remote),
                Call::Status,
            )
            .await?;
        }
        Ok(())
    }

    async fn handle_call(&self, call: Call) -> Result<Reply, NodeError> {
        match call {
            Call::Link(_) => Err(NodeError::conflict("this cluster is paired already")),
            Call::Status => {
                // A node that is cut off from its cluster might not know of a takeover.
                self.control.raft.catch_up().await?;
                Ok(Reply::Done)
            }
            Call::Begin(begin) => self.begin_transfer(begin).await.map(Reply::FirstPage),
            Call::Page {
                transfer_id,
                number,
            } => self
                .transfers
                .page(transfer_id, number)
                .await
                .map(Reply::Page),
            Call::Read(keys) => self.read_objects(&keys).await,
            Call::Compare(keys) => self.compare_objects(&keys).await,
            Call::Authority(hash) => self.send_authority(hash).await,
            Call::Close { switch_id } => {
                self.check_all_machines_are_ready()?;
                if self.control.state().unfinished_restores().next().is_some() {
                    return Err(NodeError::conflict(
                        "a restore is unfinished on the primary; switch when it has ended",
                    ));
                }
                self.submit_for_other_site(StandbyCommand::Close { switch_id })
                    .await
            }
            Call::AbandonSwitch { switch_id } => {
                self.abandon_switch(switch_id).await.map(|()| Reply::Done)
            }
            Call::Reopen { switch_id } => {
                self.submit_for_other_site(StandbyCommand::Reopen { switch_id })
                    .await
            }
        }
    }

    async fn submit_for_other_site(&self, command: StandbyCommand) -> Result<Reply, NodeError> {
        self.control
            .submit(&other_site_caller(), Command::Standby(command))
            .await?;
        Ok(Reply::Done)
    }

    /// Fails unless every copy of every key can be read. A machine that is down, or a copy that is
    /// moving, may hold a write that the others lack.
    pub(super) fn check_all_machines_are_ready(&self) -> Result<(), NodeError> {
        let state = self.control.state();
        let serving_nodes = self.cluster.serving_nodes();
        for node in state
            .members
            .keys()
            .filter(|node| !serving_nodes.contains(node))
        {
            if let Some(member) = state.member(*node) {
                return Err(NodeError::conflict(format!(
                    "machine `{}` must be up for this; start or remove it",
                    member.name
                )));
            }
        }

        if !state.layout.has_no_transitions() {
            return Err(NodeError::conflict(
                "data is moving between the machines; try again when `ringfort ring` shows none",
            ));
        }
        Ok(())
    }
}
