//! Keeps a standby cluster up to date with its primary, and changes their roles.
//! [`ringfort_proto::standby`] explains the terms.
//!
//! - `link` pairs two clusters.
//! - `serve` responds to the other site. On the primary, `transfer` reads the increments.
//! - `follow` fetches and merges them on the standby. It stages them through `pages`.
//! - `readiness` adopts the certificate authority, and finds what would not work on the standby.
//! - `takeover` makes the standby the primary, and `rejoin` makes the former primary the standby.

mod connection;
mod follow;
mod health;
mod link;
mod pages;
mod readiness;
mod rejoin;
mod serve;
mod takeover;
mod transfer;
mod unsent;
pub mod view;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use connection::Connection;
use follow::Sweep;
use ringfort_base::time;
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::Keys;
use ringfort_proto::control::Command;
use ringfort_proto::control::shared_part::DigestCache;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::refusal::Reason;
use ringfort_proto::standby::exchange::Call;
use ringfort_proto::standby::{Pair, Primary, Role, StandbyCommand};
use ringfort_runtime::Runtime;
use ringfort_runtime::certificate::CurrentAuthority;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};
use ringfort_store::partition::open::DiskStore;

/// The time between two increments, and between two attempts to reach the other site.
const INTERVAL: Duration = Duration::from_secs(5);
/// The retry delay for the steps that keep a site closed or without a standby.
const URGENT_RETRY_DELAY: Duration = Duration::from_millis(500);
/// A primary that has not been called for this long asks whether its standby has taken over.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// The primary retains tombstones for a silent standby for this long.
const ABSENCE_MAX: Duration = Duration::from_hours(7 * 24);
/// Replaces `ABSENCE_MAX` while the disk is short of space.
const ABSENCE_ON_FULL_DISK_MAX: Duration = Duration::from_mins(10);
/// A standby is abandoned only after this much silence on the monotonic clock, so that it survives a
/// jump of the wall clock, and a long outage of both sites.
const OBSERVED_ABSENCE_MIN: Duration = Duration::from_mins(10);

pub struct StandbyService {
    authority: Arc<CurrentAuthority>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    disk: Arc<DataDisk>,
    kv: Keys,
    store: Arc<DiskStore>,
    settings: watch::Receiver<Arc<Settings>>,
    transfers: transfer::OpenTransfers,
    digest_cache: Mutex<DigestCache>,
    /// Keeps this node's worker and a switch from fetching the same increment twice.
    follow_lock: tokio::sync::Mutex<()>,
    /// Why this node's last round of work failed.
    last_error: Mutex<Option<String>>,
    /// See [`Self::observed_silence`].
    last_report: Mutex<Option<(u64, Instant)>>,
}

impl StandbyService {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            authority: runtime.authority.clone(),
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            disk: runtime.disk.clone(),
            kv,
            store: runtime.store.clone(),
            settings: runtime.configuration.watch(),
            transfers: transfer::OpenTransfers::default(),
            digest_cache: Mutex::default(),
            follow_lock: tokio::sync::Mutex::default(),
            last_error: Mutex::default(),
            last_report: Mutex::default(),
        }
    }

    fn pair(&self) -> Result<Pair, NodeError> {
        let pair = self.control.state().sections.standby.pair.clone();
        let advice =
            "this cluster has no standby, and is none; begin with `ringfort standby invite`";
        Ok(pair.ok_or_else(|| Reason::NotFound.because(advice))?)
    }

    /// Commits a command without an audit entry, and waits until this node has applied it.
    async fn propose(&self, command: StandbyCommand) -> Result<(), NodeError> {
        self.control.raft.propose(Command::Standby(command)).await?;
        self.control.raft.catch_up().await?;
        Ok(())
    }

    async fn run_round(
        &self,
        pair: &Pair,
        connection: &mut Connection,
        driver: &mut DriverState,
    ) -> Result<Wake, NodeError> {
        self.confirm_term_unless_primary().await?;

        let is_driver = self.cluster.runs_singleton_work() && self.cluster.is_serving();
        match &pair.role {
            Role::Primary(_) if !self.control.is_term_confirmed() => {
                self.confirm_term(connection).await?;
                return Ok(Wake::Now);
            }
            Role::Primary(primary) if is_driver => {
                self.watch_standby(primary, connection, driver).await?;
                return Ok(Wake::ControlChangeOrTick(INTERVAL));
            }
            Role::Former(former) if is_driver && former.is_rejoining => {
                Box::pin(self.rejoin(connection)).await?;
                return Ok(Wake::Now);
            }
            Role::Standby(_) if is_driver => {
                return Box::pin(self.follow(connection, &mut driver.sweep)).await;
            }
            Role::Primary(_) | Role::Former(_) | Role::Standby(_) => {}
        }

        *driver = DriverState::default();
        Ok(Wake::ControlChangeOrTick(if is_driver {
            INTERVAL
        } else {
            Duration::from_secs(1)
        }))
    }

    /// A process that has seen its site in another role will witness any later takeover. It must
    /// catch up first, because its own copy of the state may be from before a takeover.
    async fn confirm_term_unless_primary(&self) -> Result<(), NodeError> {
        let is_primary = || self.control.state().sections.standby.primary().is_some();
        if !self.control.is_term_confirmed() && !is_primary() {
            self.control.raft.catch_up().await?;
            if !is_primary() {
                self.control.confirm_term();
            }
        }
        Ok(())
    }

    /// Finds out whether this site is still the primary: from a peer that has kept running, or else
    /// from the standby.
    async fn confirm_term(&self, connection: &mut Connection) -> Result<(), NodeError> {
        let ask_peers = async {
            loop {
                let query = self.cluster.query_all(
                    DiagnosisQuery::IsTermConfirmed,
                    URGENT_RETRY_DELAY,
                    async { self.control.is_term_confirmed() },
                );
                if query.await.0.contains(&true) {
                    return;
                }
                tokio::time::sleep(URGENT_RETRY_DELAY / 2).await;
            }
        };

        let ask_standby = async {
            let result = self.call(connection, Call::Status).await;
            if result.is_err() {
                // The call may fail at once, before a peer could respond.
                tokio::time::sleep(2 * URGENT_RETRY_DELAY).await;
            }
            result
        };

        tokio::select! {
            () = ask_peers => self.control.confirm_term(),
            result = ask_standby => drop(result?),
        }
        Ok(())
    }

    /// For how long this node has seen `reported_at_ms` as the standby's last report.
    fn observed_silence(&self, reported_at_ms: u64) -> Duration {
        let mut last_report = self.last_report.lock();
        last_report.take_if(|(at_ms, _)| *at_ms != reported_at_ms);
        last_report
            .get_or_insert((reported_at_ms, time::mono()))
            .1
            .elapsed()
    }

    async fn watch_standby(
        &self,
        primary: &Primary,
        connection: &mut Connection,
        driver: &mut DriverState,
    ) -> Result<(), NodeError> {
        driver
            .switch
            .take_if(|(id, _)| primary.switch_id != Some(*id));
        if let Some(switch_id) = primary.switch_id {
            let (_, seen_at) = driver.switch.get_or_insert((switch_id, time::mono()));
            if seen_at.elapsed() > takeover::CLOSED_TIME_MAX {
                return self.reopen_after_switch(connection, switch_id).await;
            }
        }

        let reported_at_ms = primary.reported_at_ms;
        let silence = Duration::from_millis(
            self.cluster
                .earliest_time_ms()
                .saturating_sub(reported_at_ms),
        );
        let absence_max = match self.disk.check_accepts_writes() {
            Ok(()) => ABSENCE_MAX,
            Err(_full) => ABSENCE_ON_FULL_DISK_MAX,
        };
        if self.observed_silence(reported_at_ms) > OBSERVED_ABSENCE_MIN
            && silence > absence_max
            && primary.cursor.is_some()
        {
            tracing::warn!("the standby has been away for too long, and needs a new copy");
            self.propose(StandbyCommand::Abandon { reported_at_ms })
                .await?;
        }

        // The call also tells a former primary of the takeover.
        if silence > SILENCE_MAX || primary.takeover.is_some() || primary.switch_id.is_some() {
            self.call(connection, Call::Status).await?;
        }
        Ok(())
    }
}

/// What a node remembers while it does the site's work for the pair.
#[derive(Default)]
struct DriverState {
    sweep: Sweep,
    /// The switch for which this primary is closed, and when this node first saw it.
    switch: Option<(u64, Instant)>,
}

/// What the worker keeps between rounds.
#[derive(Default)]
pub struct WorkerState {
    connection: Option<Connection>,
    driver: DriverState,
}

impl Worker<WorkerState> for StandbyService {
    const NAME: &str = "standby";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, WorkerState { connection, driver }: &mut WorkerState) -> Wake {
        self.transfers.drop_idle();
        let Ok(pair) = self.pair() else {
            *self.last_error.lock() = None;
            let has_invite = self.control.state().sections.standby.invite.is_some();
            if has_invite && self.confirm_term_unless_primary().await.is_err() {
                return Wake::After(INTERVAL);
            }
            return Wake::ControlChange;
        };

        connection.take_if(|it| !it.leads_to(&pair));
        let connection =
            connection.get_or_insert_with(|| self.connect(pair.remote_cluster, &pair.remote));
        let result = self.run_round(&pair, connection, driver).await;

        *self.last_error.lock() = result.as_ref().err().map(ToString::to_string);
        result.unwrap_or_else(|error| {
            worker::record_error(&error);
            let is_open = self.control.check_site_is_open().is_ok();
            Wake::After(if is_open {
                INTERVAL
            } else {
                URGENT_RETRY_DELAY
            })
        })
    }
}
