//! Sends the scheduled requests of a load run. A lane is a worker with one connection. An idle lane
//! takes the next request, sends it at its scheduled time, and waits for the response. While all
//! lanes are busy, overdue requests stay in the schedule.
//!
//! Latency is measured from the scheduled time, not from the time of sending. This avoids
//! coordinated omission: if a stalled node keeps all lanes busy, the time that later requests wait
//! for a free lane counts as latency.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use hyper::Method;
use hyper::body::Bytes;

use crate::client::{Client, Connection, NodeResponse, Target};
use crate::load::plan::{Operation, Schedule, ScheduledRequest};
use crate::load::tally::{LoadStats, RequestError};
use crate::load::timer::Timer;
use crate::output::Failure;
use ringfort_base::limits::LOAD_TEST_RESPONSE_TIMEOUT;
use ringfort_base::time;
use ringfort_net::client::full_body;

/// How long a lane waits before it retries a failed connection. The delay is short enough to
/// reconnect soon to a restarted node, and long enough not to flood that node.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Describes the requests that the lanes send.
pub struct Workload {
    /// The URL path of a device's key is this prefix followed by the device's number.
    pub path_prefix: String,
    /// A buffer of random text. Each written value is a slice of this buffer.
    pub value_pool: Bytes,
    /// The size of one value in bytes.
    pub value_bytes: usize,
    /// Issues a separate token to each device. It is `None` without `--fleet`, and all devices then
    /// share the user's token.
    pub fleet: Option<super::fleet::TemporaryFleet>,
    /// Whether each request opens a new connection.
    pub reconnects_per_request: bool,
    /// Whether each write is followed by a read of the same key.
    pub reads_after_write: bool,
}

impl Workload {
    /// Sends a request for the key of the given device. Uses that device's token if [`Self::fleet`]
    /// is set.
    pub async fn send(
        &self,
        connection: &mut Connection,
        method: Method,
        (device_number, query): (u64, &str),
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<NodeResponse, Failure> {
        let authorization = self
            .fleet
            .as_ref()
            .map(|fleet| fleet.authorization_header(device_number))
            .transpose()?;
        let headers: Vec<_> = headers
            .iter()
            .copied()
            .chain(
                authorization
                    .as_deref()
                    .map(|authorization| ("authorization", authorization)),
            )
            .collect();

        connection
            .send(
                method,
                &format!("{}{device_number}{query}", self.path_prefix),
                &headers,
                full_body(body),
            )
            .await
    }

    fn select_value(&self, random_number: u64) -> Bytes {
        let offset_count = (self.value_pool.len() - self.value_bytes) as u64 + 1;
        let start = usize::try_from(random_number % offset_count).unwrap_or(0);
        self.value_pool.slice(start..start + self.value_bytes)
    }
}

/// A worker that sends one request at a time over one connection. Its timer fires at the scheduled
/// time of its next request.
struct Lane {
    /// The client for the node to which this lane connects.
    node_client: Client,
    connection: Option<Connection>,
    timer: Timer,
}

/// The parts of a response that a lane needs.
struct ResponseSummary {
    status: u16,
    /// The size of the value that was written or read.
    value_bytes: usize,
    next_connection: NextConnection,
}

/// Which connection a lane uses for its next request.
enum NextConnection {
    /// The lane keeps its connection.
    Reuse,
    /// The lane opens a new connection to the same node.
    Reconnect,
    /// The lane connects to another node.
    MoveToNode(Target),
}

/// A load run in progress. One task drives all of its lanes.
pub struct LoadRun<'a> {
    client: &'a Client,
    workload: &'a Workload,
    schedule: RefCell<Schedule>,
    stats: RefCell<LoadStats>,
    duration: Duration,
    lanes: Cell<Vec<Lane>>,
    started_at: Instant,
}

impl<'a> LoadRun<'a> {
    /// Opens all connections, and then starts the clock.
    ///
    /// # Errors
    /// Fails if a connection or its timer cannot be created. In that case no request was sent.
    pub async fn open(
        client: &'a Client,
        workload: &'a Workload,
        schedule: Schedule,
        duration: Duration,
        connection_count: usize,
    ) -> Result<Self, Failure> {
        let open_lane = async || {
            let timer =
                Timer::new().map_err(|error| Failure::io("a timer for each connection", &error))?;
            Ok::<_, Failure>(Lane {
                node_client: client.clone(),
                connection: Some(client.open().await?),
                timer,
            })
        };
        let lanes = try_join_all((0..connection_count).map(|_| open_lane())).await?;

        let stats = RefCell::new(LoadStats::new()?);
        Ok(Self {
            client,
            workload,
            schedule: schedule.into(),
            stats,
            duration,
            lanes: lanes.into(),
            started_at: time::mono(),
        })
    }

    /// Runs until the schedule has ended and every request has a response or has failed.
    ///
    /// # Errors
    /// Fails if a kernel timer fails.
    pub async fn run_to_end(&self) -> io::Result<()> {
        let lanes = self.lanes.take();
        join_all(lanes.into_iter().map(|lane| self.run_lane(lane)))
            .await
            .into_iter()
            .collect()
    }

    /// Returns the time since the run began.
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Calls `inspect` with the statistics collected so far.
    pub fn with_stats<T>(&self, inspect: impl FnOnce(&mut LoadStats) -> T) -> T {
        let mut stats = self.stats.borrow_mut();
        stats.elapsed = self.elapsed();
        inspect(&mut stats)
    }

    /// Ends the run and returns its statistics.
    pub fn end(self, was_interrupted: bool) -> LoadStats {
        let elapsed = self.elapsed();
        let mut stats = self.stats.into_inner();
        stats.missed_count = self.schedule.into_inner().end_and_count_missed(elapsed);
        stats.elapsed = elapsed;
        stats.was_interrupted = was_interrupted;
        stats
    }

    /// Returns the next request, or `None` once the run is over. Any overdue requests that remain
    /// in the schedule at that point count as missed.
    fn take_next_request(&self) -> Option<ScheduledRequest> {
        let now = self.elapsed();
        if now >= self.duration {
            None
        } else {
            self.schedule.borrow_mut().next(now)
        }
    }

    async fn run_lane(&self, mut lane: Lane) -> io::Result<()> {
        loop {
            if lane.connection.is_none() && self.elapsed() < self.duration {
                lane.connection = lane.node_client.open().await.ok();
                if lane.connection.is_none() {
                    // The lane may have been redirected to an unreachable node, so go back to the
                    // node that the user chose.
                    lane.node_client = self.client.clone();
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    continue;
                }
            }

            let Some(connection) = &mut lane.connection else {
                return Ok(());
            };
            let Some(request) = self.take_next_request() else {
                return Ok(());
            };

            lane.timer
                .sleep_until(self.started_at + request.scheduled_at)
                .await?;
            let mut next_connection = self.send_and_record(connection, request).await;

            if self.workload.reads_after_write {
                if !matches!(next_connection, NextConnection::Reuse)
                    && let Ok(new_connection) = lane.node_client.open().await
                {
                    *connection = new_connection;
                }
                next_connection = self
                    .send_and_record(
                        connection,
                        ScheduledRequest {
                            operation: Operation::Read,
                            scheduled_at: self.elapsed(),
                            ..request
                        },
                    )
                    .await;
            }

            match next_connection {
                NextConnection::Reuse => {}
                NextConnection::Reconnect => lane.connection = None,
                NextConnection::MoveToNode(target) => {
                    lane.connection = None;
                    lane.node_client = self.client.with_target(target);
                    self.stats.borrow_mut().redirect_count += 1;
                }
            }
        }
    }

    /// Sends one request and records its result. Returns which connection the lane uses next.
    async fn send_and_record(
        &self,
        connection: &mut Connection,
        request: ScheduledRequest,
    ) -> NextConnection {
        let operation = request.operation;
        self.stats.borrow_mut().record_sent();
        let result = tokio::time::timeout(
            LOAD_TEST_RESPONSE_TIMEOUT,
            self.send_and_receive(connection, request),
        )
        .await;
        let latency = self.elapsed().saturating_sub(request.scheduled_at);

        let mut stats = self.stats.borrow_mut();
        let error = match result {
            Ok(Ok(response)) => {
                match response.status {
                    200 | 300 => stats.record_success(operation, latency, response.value_bytes),
                    404 if operation == Operation::Read => {
                        stats.record_success(operation, latency, 0);
                        stats.record_not_found(operation);
                    }
                    status => stats.record_failure(operation, RequestError::Status(status)),
                }
                return response.next_connection;
            }
            Ok(Err(_connection_error)) => RequestError::ConnectionBroken,
            Err(_elapsed) => RequestError::TimedOut,
        };
        stats.record_failure(operation, error);
        NextConnection::Reconnect
    }

    /// Sends a request and reads its response to the end.
    async fn send_and_receive(
        &self,
        connection: &mut Connection,
        request: ScheduledRequest,
    ) -> Result<ResponseSummary, Failure> {
        let device_and_query = (request.device_number, "");
        let (mut response, sent_bytes) = match request.operation {
            Operation::Read => (
                self.workload
                    .send(connection, Method::GET, device_and_query, &[], Bytes::new())
                    .await?,
                None,
            ),
            Operation::Write => {
                let value = self.workload.select_value(request.value_selector);
                let value_len = value.len();
                let headers = [("content-type", "text/plain")];
                (
                    self.workload
                        .send(connection, Method::PUT, device_and_query, &headers, value)
                        .await?,
                    Some(value_len),
                )
            }
        };

        let mut received_bytes = 0;
        while let Some(chunk) = response.read_chunk().await? {
            received_bytes += chunk.len();
        }

        let status = response.head.status.as_u16();
        let next_connection = self.next_connection(&response);
        Ok(ResponseSummary {
            status,
            value_bytes: sent_bytes.unwrap_or(received_bytes),
            next_connection,
        })
    }

    /// Decides which connection the lane uses next. Like a real device, the lane moves to a node
    /// that the `ringfort-nodes` response header suggests. It takes the first such node with the
    /// same transport, so that it never downgrades from HTTPS to HTTP.
    fn next_connection(&self, response: &NodeResponse) -> NextConnection {
        let suggested_urls = response
            .header("ringfort-nodes")
            .unwrap_or_default()
            .split(',');
        let mut targets = suggested_urls.filter_map(|url| Target::parse(url.trim()).ok());
        let has_same_transport = |target: &Target| {
            std::mem::discriminant(target) == std::mem::discriminant(self.client.target())
        };

        match targets.find(has_same_transport) {
            Some(target) => NextConnection::MoveToNode(target),
            None if self.workload.reconnects_per_request
                || response.header("connection") == Some("close") =>
            {
                NextConnection::Reconnect
            }
            None => NextConnection::Reuse,
        }
    }
}
