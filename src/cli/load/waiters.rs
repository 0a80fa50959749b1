//! Simulates the devices of `ringfort load --waiting`. They all connect at once, read their key,
//! and then long-poll it for changes.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::Method;
use serde::Serialize;

use super::lanes::Workload;
use crate::client::Client;
use crate::output::{CommandResult, Failure};
use ringfort_base::exit::Exit;
use ringfort_base::time;

/// The shortest pause before a device retries. Depending on its number, a device waits up to twice
/// as long, so that retries are spread out.
const RETRY_PAUSE_MS: u64 = 1000;

pub struct LongPollingDevices<'a> {
    client: &'a Client,
    workload: &'a Workload,
    started_at: Instant,
    stats: Cell<WaiterStats>,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct WaiterStats {
    devices: usize,
    /// The number of devices whose first read was answered.
    served: usize,
    /// The seconds from the start until the last served device got the answer to its first read.
    served_after_s: f64,
    /// The number of long polls that were answered, either with a change or at their timeout.
    answered: u64,
    /// The number of failed connections and requests, each of which was retried.
    retries: u64,
}

impl<'a> LongPollingDevices<'a> {
    pub fn new(client: &'a Client, workload: &'a Workload) -> Self {
        Self {
            client,
            workload,
            started_at: time::mono(),
            stats: Cell::default(),
        }
    }

    pub async fn run(&self, device_count: usize) -> Infallible {
        (0..device_count as u64)
            .map(|device| self.run_device(device))
            .collect::<FuturesUnordered<_>>()
            .count()
            .await;
        std::future::pending().await
    }

    pub fn report(&self, devices: usize) -> WaiterStats {
        WaiterStats {
            devices,
            ..self.stats.get()
        }
    }

    async fn run_device(&self, device: u64) {
        let mut is_served = false;
        loop {
            let _poll_result = self.poll_until_refused(device, &mut is_served).await;
            self.stats.update(|stats| WaiterStats {
                retries: stats.retries + 1,
                ..stats
            });
            tokio::time::sleep(Duration::from_millis(
                RETRY_PAUSE_MS + device % RETRY_PAUSE_MS,
            ))
            .await;
        }
    }

    /// Reads the device's key, and then long-polls it. Returns when the node refuses a request, or
    /// has reached its limit of long polls.
    async fn poll_until_refused(&self, device: u64, is_served: &mut bool) -> CommandResult {
        let mut connection = Box::pin(self.client.open()).await?;
        let mut query = "";
        let mut etag = None::<String>;
        loop {
            let condition = etag.as_deref().map(|etag| ("if-none-match", etag));
            let mut response = self
                .workload
                .send(
                    &mut connection,
                    Method::GET,
                    (device, query),
                    condition.as_slice(),
                    Bytes::new(),
                )
                .await?;
            while response.read_chunk().await?.is_some() {}

            if ![200, 304, 404].contains(&response.head.status.as_u16())
                || response.header("retry-after").is_some()
            {
                return Ok(());
            }

            if !std::mem::replace(is_served, true) {
                self.stats.update(|stats| WaiterStats {
                    served: stats.served + 1,
                    served_after_s: self.started_at.elapsed().as_secs_f64(),
                    ..stats
                });
            } else if !query.is_empty() {
                self.stats.update(|stats| WaiterStats {
                    answered: stats.answered + 1,
                    ..stats
                });
            }

            (query, etag) = ("?wait=60s", response.header("etag").map(str::to_owned));
        }
    }
}

impl WaiterStats {
    pub fn check_all_served(&self) -> CommandResult {
        let unserved_count = self.devices - self.served;
        if unserved_count == 0 {
            Ok(())
        } else {
            Err(Failure::new(
                Exit::CheckFailed,
                format!("{unserved_count} waiting devices were never served"),
            ))
        }
    }
}

impl fmt::Display for WaiterStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            devices,
            served,
            served_after_s,
            answered,
            retries,
        } = self;
        write!(
            f,
            "{served} of {devices} waiting devices were served within {served_after_s:.1} s; {answered} long polls answered, {retries} retries"
        )
    }
}
