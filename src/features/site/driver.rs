//! Runs the replication link between two clusters (sites), on the site that opens the connections.
//! One node, the first healthy member, is the driver. The driver sends changes, receives changes,
//! reports status and runs comparisons, each on its own connection. No election is needed, because
//! two concurrent drivers do no harm.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::flow::LinkFlow;
use super::line::SiteConnection;
use super::{SiteService, unexpected_response_error};
use ringfort_base::backoff::Backoff;
use ringfort_control::consensus::Consensus as _;
use ringfort_proto::control::Command;
use ringfort_proto::site::exchange::{self, Call, Reply, SiteBroadcast, SiteStatusReport};
use ringfort_proto::site::{DialConfig, Link, SiteCommand};
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

pub(super) const STATUS_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node checks whether it is the driver.
const DRIVER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

impl SiteService {
    /// Returns the link if this site opens the connections and this node is the driver.
    fn driven_link(&self) -> Option<Link> {
        let state = self.control.state();
        let link = state
            .site_link()
            .filter(|link| link.dial_config().is_some())?;
        (self.cluster.runs_singleton_work() && self.cluster.is_serving()).then(|| link.clone())
    }

    async fn run_link_loops(&self, link: &Link, dial_config: &DialConfig) {
        let transfer_errors = <[Mutex<Option<String>>; 2]>::default();
        let comparison_requests = watch::Sender::new(None);
        let [send_error, receive_error] = &transfer_errors;
        let new_connection = || SiteConnection::new(self, link.remote_cluster, dial_config);
        tokio::join!(
            self.run_transfer_loop(link, new_connection(), true, send_error),
            self.run_transfer_loop(link, new_connection(), false, receive_error),
            self.run_status_loop(
                link,
                new_connection(),
                &transfer_errors,
                &comparison_requests
            ),
            self.run_comparison_loop(link, new_connection(), comparison_requests.subscribe()),
        );
    }

    async fn run_transfer_loop(
        &self,
        link: &Link,
        connection: SiteConnection<'_>,
        is_outgoing: bool,
        last_error: &Mutex<Option<String>>,
    ) {
        let direction = if is_outgoing {
            link.terms.direction
        } else {
            link.terms.direction.reversed()
        };
        if !direction.sends() {
            return;
        }

        let mut flow = LinkFlow::new(self, link, connection, is_outgoing);
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            let outcome = if is_outgoing {
                Box::pin(flow.send()).await
            } else {
                Box::pin(flow.receive()).await
            };
            *last_error.lock() = outcome
                .as_ref()
                .err()
                .map(ToString::to_string)
                .or_else(|| flow.withheld_keys_error());
            match outcome {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    worker::record_error(&error);
                    sleep(backoff.next_delay(random_u64()).max(flow.retry_after())).await;
                }
            }
        }
    }

    async fn run_status_loop(
        &self,
        link: &Link,
        mut connection: SiteConnection<'_>,
        transfer_errors: &[Mutex<Option<String>>],
        comparison_requests: &watch::Sender<Option<u64>>,
    ) {
        let mut skew_ms = 0;
        loop {
            let error = transfer_errors
                .iter()
                .find_map(|error| error.lock().clone());
            let error_for_remote_site = error
                .as_ref()
                .map(|error| format!("the calling site reports: {error}"));
            let report = SiteStatusReport {
                error: error_for_remote_site,
                skew_ms,
                ..self.backlog_report(&link.terms).await
            };

            let sent_at_ms = self.cluster.version_timestamp_ms();
            self.broadcast(match connection.call(Call::Status(report)).await {
                Ok(Reply::Status {
                    report,
                    wall_ms: remote_time_ms,
                    comparison_request: request_id,
                }) => {
                    let received_at_ms = self.cluster.version_timestamp_ms();
                    skew_ms = exchange::skew_ms(sent_at_ms, received_at_ms, remote_time_ms);
                    self.store_clock_offset(sent_at_ms, received_at_ms, remote_time_ms)
                        .await;
                    comparison_requests.send_replace(request_id);
                    SiteBroadcast::Contact {
                        remote_report: Some(SiteStatusReport { skew_ms, ..report }),
                        error,
                    }
                }
                failure => SiteBroadcast::Contact {
                    remote_report: None,
                    error: Some(
                        failure
                            .err()
                            .unwrap_or_else(unexpected_response_error)
                            .to_string(),
                    ),
                },
            });
            sleep(STATUS_REPORT_INTERVAL.max(connection.dialer.retry_after)).await;
        }
    }

    /// Measures how far the other site's clock is ahead, and updates the offset stored in Raft if
    /// needed. This site adds the stored offset to the timestamps of its writes to replicated
    /// buckets, even while the link is down.
    async fn store_clock_offset(&self, sent_at_ms: u64, received_at_ms: u64, remote_time_ms: u64) {
        let state = self.control.state();
        let stored_offset_ms = state.sections.site.clock_offset_ms;
        let Some(offset_ms) = exchange::new_clock_offset(
            stored_offset_ms,
            sent_at_ms,
            received_at_ms,
            remote_time_ms,
        ) else {
            return;
        };

        let command = Command::Site(SiteCommand::SetClockOffset { offset_ms });
        if state.level() >= command.level()
            && let Err(error) = self.control.raft.propose(command).await
        {
            tracing::warn!(%error, "the offset of the second site's clock was not stored");
        }
    }

    /// Compares the data of both sites whenever the other site requests a comparison.
    async fn run_comparison_loop(
        &self,
        link: &Link,
        mut connection: SiteConnection<'_>,
        mut comparison_requests: watch::Receiver<Option<u64>>,
    ) {
        let mut last_comparison = None;
        while comparison_requests.changed().await.is_ok() {
            let Some(request_id) = *comparison_requests.borrow_and_update() else {
                continue;
            };

            let comparison = match last_comparison.take() {
                Some((last_request_id, result)) if last_request_id == request_id => {
                    (last_request_id, result)
                }
                _ => (
                    request_id,
                    self.compare_buckets(&mut connection, link)
                        .await
                        .map_err(|error| error.to_string()),
                ),
            };

            // Ignore a failure: the other site then repeats its request, and gets the cached
            // result.
            let _call_result = connection
                .call(Call::ComparisonResult(comparison.clone()))
                .await;
            last_comparison = Some(comparison);
        }
    }
}

/// Drives the link to the second site while this node is the driver.
impl Worker for SiteService {
    const NAME: &str = "site";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        if self.control.state().site_link().is_none() {
            return Wake::ControlChange;
        }
        let link = self.driven_link();
        let Some((driven_link, dial_config)) = link
            .as_ref()
            .and_then(|link| Some((link, link.dial_config()?)))
        else {
            return Wake::After(DRIVER_CHECK_INTERVAL);
        };

        let link_changed = async {
            while self.driven_link() == link {
                sleep(DRIVER_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = Box::pin(self.run_link_loops(driven_link, dial_config)) => {}
            () = link_changed => {}
        }
        Wake::Now
    }
}
