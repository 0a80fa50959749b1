//! Sends the scheduled requests of a load run. A lane is one connection. A free lane takes the next
//! request, waits until the request's scheduled time, sends it and waits for the response. While
//! all lanes are busy, overdue requests stay in the schedule, and their latency still counts from
//! their scheduled time. So a stalled node raises the latency of every request that it delays, not
//! only of those in flight. This avoids coordinated omission.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use hyper::Method;
use hyper::body::Bytes;

use crate::client::{Client, Connection, NodeResponse, Target};
use crate::load::plan::{Arrival, Operation, Plan};
use crate::load::tally::{RequestError, Tally};
use crate::load::timer::Timer;
use crate::output::Failure;
use ringfort_base::limits::LOAD_TEST_RESPONSE_TIMEOUT;
use ringfort_base::time;
use ringfort_net::client::full_body;

/// How long a lane waits before it retries a failed connection. This is short enough to find a
/// restarted node soon, and long enough not to flood it.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Describes the requests that the lanes send.
pub struct Workload {
    /// The path of a device's key, without the device's number at its end.
    pub path_prefix: String,
    /// Random bytes, of which each value is a slice.
    pub value_pool: Bytes,
    /// The size of one value in bytes.
    pub value_bytes: usize,
    /// The group of devices created for `--fleet`, which signs a token for each device. If it is
    /// `None`, all devices use the token that this command was given.
    pub fleet: Option<super::fleet::TemporaryFleet>,
    /// Whether each request opens a new connection.
    pub reconnects_per_request: bool,
    /// Whether each write is followed by a read of the same key.
    pub reads_after_write: bool,
}

impl Workload {
    /// Sends a request for the key of `device`, with that device's token if there is a fleet.
    pub async fn send(
        &self,
        connection: &mut Connection,
        method: Method,
        (device, query): (u64, &str),
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<NodeResponse, Failure> {
        let bearer = self
            .fleet
            .as_ref()
            .map(|fleet| fleet.authorization_header(device))
            .transpose()?;
        let headers: Vec<_> = headers
            .iter()
            .copied()
            .chain(bearer.as_deref().map(|bearer| ("authorization", bearer)))
            .collect();

        connection
            .send(
                method,
                &format!("{}{device}{query}", self.path_prefix),
                &headers,
                full_body(body),
            )
            .await
    }

    fn value(&self, random_number: u64) -> Bytes {
        let offset_count = (self.value_pool.len() - self.value_bytes) as u64 + 1;
        let start = usize::try_from(random_number % offset_count).unwrap_or(0);
        self.value_pool.slice(start..start + self.value_bytes)
    }
}

/// One connection, with the timer that waits for its next request.
struct Lane {
    /// The node to which this lane connects.
    node: Client,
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

/// Where a lane's next request goes.
enum NextConnection {
    /// The lane keeps its connection.
    Reuse,
    /// The lane opens a new connection to the same machine.
    Reconnect,
    /// The lane connects to another machine.
    MoveToNode(Target),
}

/// A load run in progress. One task drives all of its lanes.
pub struct LoadRun<'a> {
    client: &'a Client,
    workload: &'a Workload,
    plan: RefCell<Plan>,
    tally: RefCell<Tally>,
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
        plan: Plan,
        duration: Duration,
        connection_count: usize,
    ) -> Result<Self, Failure> {
        let open_lane = async || {
            let timer =
                Timer::new().map_err(|error| Failure::io("a timer for each connection", &error))?;
            Ok::<_, Failure>(Lane {
                node: client.clone(),
                connection: Some(client.open().await?),
                timer,
            })
        };
        let lanes = try_join_all((0..connection_count).map(|_| open_lane())).await?;

        let tally = RefCell::new(Tally::new()?);
        Ok(Self {
            client,
            workload,
            plan: plan.into(),
            tally,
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
        join_all(lanes.into_iter().map(|lane| self.drive(lane)))
            .await
            .into_iter()
            .collect()
    }

    /// Returns the time since the run began.
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Calls `inspect` with the measurements so far.
    pub fn with_tally<T>(&self, inspect: impl FnOnce(&mut Tally) -> T) -> T {
        let mut tally = self.tally.borrow_mut();
        tally.elapsed = self.elapsed();
        inspect(&mut tally)
    }

    /// Ends the run and returns its measurements.
    pub fn end(self, interrupted: bool) -> Tally {
        let elapsed = self.elapsed();
        let mut tally = self.tally.into_inner();
        tally.missed = self.plan.into_inner().end_and_count_missed(elapsed);
        tally.elapsed = elapsed;
        tally.interrupted = interrupted;
        tally
    }

    /// Returns the next request, or `None` once the run is over. Overdue requests then stay in the
    /// schedule, and count as missed.
    fn take_next_request(&self) -> Option<Arrival> {
        let now = self.elapsed();
        if now >= self.duration {
            None
        } else {
            self.plan.borrow_mut().next(now)
        }
    }

    async fn drive(&self, mut lane: Lane) -> io::Result<()> {
        loop {
            if lane.connection.is_none() && self.elapsed() < self.duration {
                lane.connection = lane.node.open().await.ok();
                if lane.connection.is_none() {
                    // The lane may have been redirected to an unreachable node, so go back to the
                    // node that the user chose.
                    lane.node = self.client.clone();
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    continue;
                }
            }

            let Some(connection) = &mut lane.connection else {
                return Ok(());
            };
            let Some(arrival) = self.take_next_request() else {
                return Ok(());
            };

            lane.timer
                .sleep_until(self.started_at + arrival.scheduled_at)
                .await?;
            let mut next_connection = self.send_and_record(connection, arrival).await;

            if self.workload.reads_after_write {
                if !matches!(next_connection, NextConnection::Reuse)
                    && let Ok(reopened) = lane.node.open().await
                {
                    *connection = reopened;
                }
                next_connection = self
                    .send_and_record(
                        connection,
                        Arrival {
                            operation: Operation::Read,
                            scheduled_at: self.elapsed(),
                            ..arrival
                        },
                    )
                    .await;
            }

            match next_connection {
                NextConnection::Reuse => {}
                NextConnection::Reconnect => lane.connection = None,
                NextConnection::MoveToNode(target) => {
                    lane.connection = None;
                    lane.node = self.client.with_target(target);
                    self.tally.borrow_mut().redirects += 1;
                }
            }
        }
    }

    /// Sends one request and records its result. Returns which connection the lane uses next.
    async fn send_and_record(
        &self,
        connection: &mut Connection,
        arrival: Arrival,
    ) -> NextConnection {
        let operation = arrival.operation;
        self.tally.borrow_mut().record_sent();
        let result = tokio::time::timeout(
            LOAD_TEST_RESPONSE_TIMEOUT,
            self.exchange(connection, arrival),
        )
        .await;
        let latency = self.elapsed().saturating_sub(arrival.scheduled_at);

        let mut tally = self.tally.borrow_mut();
        let error = match result {
            Ok(Ok(response)) => {
                match response.status {
                    200 | 300 => tally.record_success(operation, latency, response.value_bytes),
                    404 if operation == Operation::Read => {
                        tally.record_success(operation, latency, 0);
                        tally.record_not_found(operation);
                    }
                    status => tally.record_failure(operation, RequestError::Status(status)),
                }
                return response.next_connection;
            }
            Ok(Err(_connection_error)) => RequestError::ConnectionBroken,
            Err(_elapsed) => RequestError::TimedOut,
        };
        tally.record_failure(operation, error);
        NextConnection::Reconnect
    }

    /// Sends a request and reads its response to the end.
    async fn exchange(
        &self,
        connection: &mut Connection,
        arrival: Arrival,
    ) -> Result<ResponseSummary, Failure> {
        let device_and_query = (arrival.device, "");
        let (mut response, sent_bytes) = match arrival.operation {
            Operation::Read => (
                self.workload
                    .send(connection, Method::GET, device_and_query, &[], Bytes::new())
                    .await?,
                None,
            ),
            Operation::Write => {
                let value = self.workload.value(arrival.value_selector);
                let bytes = value.len();
                let headers = [("content-type", "text/plain")];
                (
                    self.workload
                        .send(connection, Method::PUT, device_and_query, &headers, value)
                        .await?,
                    Some(bytes),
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

    /// Decides where the lane's next request goes. If the response's `ringfort-nodes` header asks
    /// the client to use other nodes, the lane switches, as a real device would. It takes the first
    /// listed node with the same kind of transport, so that it never goes from HTTPS to plain HTTP.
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
