//! Calls the other site of the pair. Every message carries the sender's term, so any exchange tells
//! a former primary of a takeover. It also says how the sender is reached, so the pair outlasts new
//! machines and a new certificate authority.

use hyper::StatusCode;

use super::StandbyService;
use crate::dialer::{self, Dialer, IDLE_TIMEOUT, other_site_error};
use ringfort_base::id::ClusterId;
use ringfort_proto::access::audit::Via;
use ringfort_proto::control::Command;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::DialConfig;
use ringfort_proto::standby::exchange::{self, Call, Contact, EXCHANGE_PATH, Frame, Reply};
use ringfort_proto::standby::{Pair, StandbyCommand};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

pub(super) struct Connection {
    remote_cluster: ClusterId,
    dial_config: DialConfig,
    dialer: Dialer,
}

impl Connection {
    pub fn leads_to(&self, pair: &Pair) -> bool {
        self.remote_cluster == pair.remote_cluster && self.dial_config == pair.remote
    }

    /// Whether the other site has refused the last call, because it has ended the pair.
    pub fn is_unpaired(&self) -> bool {
        self.dialer.refusal_status == Some(StatusCode::UNAUTHORIZED)
    }

    /// Whether the last call got no response at all.
    pub fn is_broken(&self) -> bool {
        self.dialer.refusal_status.is_none()
    }

    pub fn prefer_last_machine(&mut self) {
        self.dialer.prefer_last_machine();
    }

    pub fn check_allowed(&self) -> Result<(), NodeError> {
        self.dialer.check_allowed()
    }

    pub async fn exchange(&mut self, call: &Frame<Call>) -> Result<Frame<Reply>, NodeError> {
        let request = exchange::encode(call).into();
        let response = self.dialer.try_each_address(request, IDLE_TIMEOUT).await?;

        let reply: Frame<Reply> = exchange::decode(&response).map_err(|error| {
            other_site_error(format!(
                "the other site's response cannot be read ({error}); update this site"
            ))
        })?;
        if reply.sender_cluster != self.remote_cluster {
            self.dialer.disconnect();
            return Err(other_site_error(format!(
                "cluster {} responds in place of {}",
                reply.sender_cluster, self.remote_cluster
            )));
        }
        Ok(reply)
    }
}

/// The author of the audit entries that the other site causes.
pub(super) fn other_site_caller() -> Caller {
    Caller {
        name: "other site".into(),
        via: Via::Token,
        ..Caller::anonymous(None)
    }
}

impl StandbyService {
    pub(super) fn connect(
        &self,
        remote_cluster: ClusterId,
        dial_config: &DialConfig,
    ) -> Connection {
        let route = (
            EXCHANGE_PATH,
            "it was removed there, or its invite has ended",
        );
        Connection {
            remote_cluster,
            dial_config: dial_config.clone(),
            dialer: Dialer::new(
                self.settings.clone(),
                &self.cluster.identity.name,
                dial_config,
                route,
            ),
        }
    }

    /// How the other site reaches this one. `addresses` defaults to those of the machines.
    pub(super) fn own_dial_config(
        &self,
        addresses: &[String],
        secret: Secret,
    ) -> Result<DialConfig, NodeError> {
        dialer::own_dial_config(
            &self.control.state(),
            &self.settings.borrow(),
            &self.authority.get(),
            addresses.to_vec(),
            secret,
        )
    }

    pub(super) fn frame<T>(&self, body: T) -> Frame<T> {
        let state = self.control.state();
        let standby = &state.sections.standby;
        let own_dial_config = |pair: &Pair| {
            self.own_dial_config(&pair.own_addresses, pair.remote.secret.clone())
                .ok()
        };
        Frame {
            sender_cluster: self.cluster.identity.cluster,
            term: standby.pair.as_ref().map_or(0, |pair| pair.term),
            takeover: standby
                .primary()
                .and_then(|primary| primary.takeover.clone()),
            contact: standby
                .pair
                .as_ref()
                .and_then(own_dial_config)
                .map(Contact::from),
            body,
        }
    }

    pub(super) async fn call(
        &self,
        connection: &mut Connection,
        call: Call,
    ) -> Result<Reply, NodeError> {
        let reply = Box::pin(connection.exchange(&self.frame(call))).await?;
        self.handle_frame(&reply).await?;
        self.control.confirm_term();
        Ok(reply.body)
    }

    /// Learns what a call or a reply says about its sender.
    pub(super) async fn handle_frame<T>(&self, frame: &Frame<T>) -> Result<(), NodeError> {
        self.handle_term(frame).await?;

        let known_contact = Contact::from(self.pair()?.remote);
        match frame.contact.clone() {
            Some(contact)
                if contact != known_contact
                    && dialer::validate_addresses(&contact.addresses).is_ok() =>
            {
                self.propose(StandbyCommand::UpdateContact(contact)).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Closes this site if the other one has taken over.
    async fn handle_term<T>(&self, frame: &Frame<T>) -> Result<(), NodeError> {
        if frame.term <= self.pair()?.term {
            return Ok(());
        }

        // This node may only lag behind its own cluster.
        self.control.raft.catch_up().await?;
        if frame.term <= self.pair()?.term {
            return Ok(());
        }
        let Some(takeover) = frame.takeover.clone() else {
            return Err(other_site_error(
                "the other site knows of takeovers that this site has forgotten; link a new cluster in its place",
            ));
        };

        tracing::warn!(
            term = frame.term,
            "the standby has taken over, so this site closes"
        );
        let command = StandbyCommand::StepDown {
            term: frame.term,
            takeover,
        };
        self.control
            .submit(&other_site_caller(), Command::Standby(command))
            .await
            .map(drop)
    }
}
