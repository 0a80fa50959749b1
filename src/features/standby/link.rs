//! Pairs a primary with an empty cluster, and ends the pair.

use std::time::Duration;

use super::StandbyService;
use super::view::{InviteRequest, LinkRequest};
use crate::dialer::unexpected_response_error;
use crate::errors::invalid_field_error;
use crate::site::view::Invited;
use ringfort_base::{codec, time};
use ringfort_proto::control::Command;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::DialConfig;
use ringfort_proto::site::invite::hash_secret;
use ringfort_proto::standby::exchange::{Call, InviteCode, Reply};
use ringfort_proto::standby::{Invite, StandbyCommand};
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::error::NodeError;

const INVITE_TTL: Duration = Duration::from_hours(1);

fn new_secret() -> Result<Secret, NodeError> {
    Ok(Secret::new(codec::base64url(&random_secret()?)))
}

impl StandbyService {
    /// Creates an invite, and returns the command to run on the cluster that is to be the standby.
    pub async fn create_invite(
        &self,
        caller: &Caller,
        request: InviteRequest,
    ) -> Result<Invited, NodeError> {
        let dial_config = self.own_dial_config(&request.addresses, new_secret()?)?;
        let invite = Invite {
            secret_hash: hash_secret(dial_config.secret.reveal()),
            expires_ms: self.cluster.earliest_time_ms() + time::millis(INVITE_TTL),
            own_addresses: request.addresses,
        };
        let expires = time::rfc3339(invite.expires_ms);
        self.control
            .submit(caller, Command::Standby(StandbyCommand::Invite(invite)))
            .await?;

        let code = InviteCode {
            cluster: self.cluster.identity.cluster,
            dial_config,
        };
        Ok(Invited {
            line: code.link_command(),
            expires,
        })
    }

    /// Makes this cluster the standby of the one that created the invite. If the request fails
    /// partway, repeating it completes the link.
    pub async fn link(&self, caller: &Caller, request: LinkRequest) -> Result<(), NodeError> {
        let advice = "it is cut off, changed, or meant for `site link`; copy the whole line of `ringfort standby invite`";
        let code = InviteCode::parse(request.invite.reveal())
            .ok_or_else(|| invalid_field_error("invite", advice))?;
        if code.cluster == self.cluster.identity.cluster {
            return Err(invalid_field_error(
                "invite",
                "this cluster made it; run the line on the other cluster",
            ));
        }

        // The primary must not be changed if this cluster would refuse the link.
        self.control.raft.catch_up().await?;
        self.control.state().check_may_become_standby()?;
        self.control
            .ensure_format_level(caller, FormatLevel::FOUR)
            .await?;

        let own_dial_config = self.own_dial_config(&request.addresses, new_secret()?)?;
        let secret = own_dial_config.secret.clone();
        let call = self.frame(Call::Link(own_dial_config));
        let mut connection = self.connect(code.cluster, &code.dial_config);
        connection.check_allowed()?;
        let reply = Box::pin(connection.exchange(&call)).await?;
        let Reply::Linked(identity) = reply.body else {
            return Err(unexpected_response_error());
        };

        let command = StandbyCommand::Link {
            remote_cluster: code.cluster,
            remote: DialConfig {
                secret,
                ..code.dial_config
            },
            own_addresses: request.addresses,
            term: reply.term,
            identity: Box::new(identity),
        };
        self.control
            .submit(caller, Command::Standby(command))
            .await
            .map(drop)
    }

    /// Ends the pair on the primary, and removes any invite.
    pub async fn remove(&self, caller: &Caller) -> Result<(), NodeError> {
        self.control
            .submit(caller, Command::Standby(StandbyCommand::Remove))
            .await
            .map(drop)
    }
}
