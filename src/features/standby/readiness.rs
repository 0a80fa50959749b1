//! Prepares a standby for the clients and the app of its primary, and finds what would still not
//! work after a takeover.

use std::time::Duration;

use tokio::time::timeout;

use super::StandbyService;
use super::connection::{Connection, other_site_caller};
use crate::dialer::unexpected_response_error;
use ringfort_base::address::Server;
use ringfort_control::consensus::Consensus as _;
use ringfort_net::call::Endpoint;
use ringfort_proto::control::trust::{TrustCommand, TrustStep};
use ringfort_proto::control::{Command, State};
use ringfort_proto::refusal::Reason;
use ringfort_proto::secret::Secret;
use ringfort_proto::standby::exchange::{AppTrust, Authorities, Call, Reply, Requirements};
use ringfort_proto::standby::{OBSTACLES_MAX, Obstacle};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::release_keys;
use ringfort_runtime::worker;
use ringfort_store::identity::{peer, replacement};

/// How long a transfer waits for the machines to complete a step of the authority's replacement.
const AUTHORITY_STEP_TIMEOUT: Duration = Duration::from_secs(2);
const CLOCK_SKEW_MS_MAX: u64 = 30_000;

impl StandbyService {
    /// What this site's clients and app rely on, besides the shared state.
    pub(super) async fn requirements(&self, state: &State) -> Result<Requirements, NodeError> {
        let app_trust = match state.sections.app.active_version() {
            Some(_) => Some(self.app_trust().await?),
            None => None,
        };
        Ok(Requirements {
            authorities: self.authorities(state),
            has_customer_certificate: self.has_customer_certificate(),
            app_trust,
        })
    }

    fn authorities(&self, state: &State) -> Authorities {
        Authorities::of(
            state.sections.trust.replacement.as_ref(),
            self.authority.get().sha256,
        )
    }

    fn has_customer_certificate(&self) -> bool {
        let settings = self.settings.borrow();
        settings.certificate.as_ref().is_some_and(|it| !it.is_own())
    }

    async fn app_trust(&self) -> Result<AppTrust, NodeError> {
        let settings = self.settings.borrow().clone();
        worker::run_blocking("reading the keys for packages", move || {
            Ok(AppTrust {
                keys: release_keys::trusted_keys(&settings.release_keys),
                allows_unsigned: settings.allows_unsigned_apps,
            })
        })
        .await
    }

    /// Meets the primary's requirements as far as this site can by itself. Returns what remains.
    pub(super) async fn prepare_for(
        &self,
        connection: &mut Connection,
        required: &Requirements,
        skew_ms: u64,
    ) -> Result<Vec<Obstacle>, NodeError> {
        // The data must keep flowing even if the authority cannot be replaced.
        if let Err(error) = self
            .adopt_authorities(connection, required.authorities)
            .await
        {
            tracing::warn!(%error, "the primary's certificate authority was not adopted");
        }

        let state = self.control.state();
        let mut obstacles = Vec::new();
        if required.has_customer_certificate {
            if !self.has_customer_certificate() {
                obstacles.push(Obstacle::NoCustomerCertificate);
            }
        } else if self.authorities(&state).current != required.authorities.current {
            obstacles.push(Obstacle::OtherAuthority);
        }

        if let Some(primary_trust) = &required.app_trust
            && !self.app_trust().await?.includes(primary_trust)
        {
            obstacles.push(Obstacle::UntrustedApp);
        }

        let reads_files = state
            .sections
            .sources
            .values()
            .any(|it| it.definition.origin().is_none());
        if reads_files && self.settings.borrow().import_dir.is_none() {
            obstacles.push(Obstacle::NoImportDir);
        }

        if skew_ms > CLOCK_SKEW_MS_MAX {
            obstacles.push(Obstacle::ClockSkew);
        }

        obstacles.extend(self.blocked_servers(&state));
        obstacles.truncate(OBSTACLES_MAX);
        Ok(obstacles)
    }

    fn blocked_servers(&self, state: &State) -> Vec<Obstacle> {
        let settings = self.settings.borrow();
        let to_obstacle = |(url, purpose): (&str, String)| {
            let server = Server::from_url(url).filter(|it| it.scheme.starts_with("http"))?;
            let address = ringfort_base::listen::with_port(&server.host, server.port?);
            let is_blocked = Endpoint::new(url, &settings.outbound_allowlist).is_err();
            is_blocked.then_some(Obstacle::BlockedServer { address, purpose })
        };
        let issuer = state.sections.settings.get("oidc_issuer");
        state
            .called_urls()
            .into_iter()
            .chain(issuer.map(|url| (url.reveal(), "single sign-on".to_owned())))
            .filter_map(to_obstacle)
            .collect()
    }

    async fn adopt_authorities(
        &self,
        connection: &mut Connection,
        wanted: Authorities,
    ) -> Result<(), NodeError> {
        let is_step_done = || {
            self.control
                .state()
                .members_with_pending_ca_step()
                .is_empty()
        };
        loop {
            let state = self.control.state();
            let replacement = state.sections.trust.replacement.as_ref();
            let next_step = wanted.next_step(replacement, self.authority.get().sha256);
            let Some((step, authority_hash)) = next_step.filter(|_| is_step_done()) else {
                return Ok(());
            };

            if step == TrustStep::Prepare {
                self.receive_authority(connection, authority_hash).await?;
            }
            let command = Command::Trust(TrustCommand::BeginStep {
                authority_hash,
                step,
            });
            self.control.submit(&other_site_caller(), command).await?;

            let mut index_changes = self.control.watch_index();
            let _continued_with_the_next_transfer = timeout(
                AUTHORITY_STEP_TIMEOUT,
                index_changes.wait_for(|_| is_step_done()),
            )
            .await
            .is_ok();
        }
    }

    /// Stores the primary's authority on this node, from which the other nodes fetch it.
    async fn receive_authority(
        &self,
        connection: &mut Connection,
        hash: [u8; 32],
    ) -> Result<(), NodeError> {
        // A lone node has had no reason to pin its key, which a replacement requires.
        let node = self.cluster.identity.node;
        if self.control.state().must_pin_key(node) {
            let key = self.disk.with_identity_dir(peer::public_key).await?;
            self.control
                .raft
                .propose(Command::Trust(TrustCommand::Pin { node, key }))
                .await?;
        }

        match self.call(connection, Call::Authority(hash)).await? {
            Reply::Authority(pem)
                if replacement::certificate_sha256(pem.reveal()) == Some(hash) =>
            {
                self.disk
                    .with_identity_dir(move |dir| replacement::receive(dir, pem.reveal()))
                    .await
            }
            Reply::Authority(_)
            | Reply::Done
            | Reply::Linked(_)
            | Reply::FirstPage(_)
            | Reply::Page(_)
            | Reply::Compared(_)
            | Reply::Objects { .. } => Err(unexpected_response_error()),
        }
    }

    /// Responds to the standby's request for the key and the certificate of an authority.
    pub(super) async fn send_authority(&self, hash: [u8; 32]) -> Result<Reply, NodeError> {
        let pem = self
            .disk
            .with_identity_dir(move |dir| replacement::find(dir, hash))
            .await?;
        let pem = pem.ok_or_else(|| {
            Reason::NotFound.because("this machine lacks that certificate authority")
        })?;
        Ok(Reply::Authority(Secret::new(pem.reveal().clone())))
    }
}
