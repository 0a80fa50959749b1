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

/// The minimum pause before a device retries. To spread out the retries, each device pauses for one
/// to two times this long, depending on its device number.
const RETRY_PAUSE_MS: u64 = 1000;

pub struct LongPollingDevices<'a> {
    client: &'a Client,
    workload: &'a Workload,
    started_at: Instant,
    stats: Cell<LongPollStats>,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct LongPollStats {
    #[serde(rename = "devices")]
    device_count: usize,
    /// The number of devices whose first read has been answered.
    #[serde(rename = "served")]
    served_count: usize,
    /// How long it took to serve those `served_count` devices, in seconds from the start of the
    /// run.
    served_after_s: f64,
    /// The number of long polls that were answered, either because the value changed or because the
    /// poll timed out.
    #[serde(rename = "answered")]
    answered_poll_count: u64,
    /// The number of failed connections and requests, each of which was retried.
    #[serde(rename = "retries")]
    retry_count: u64,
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
            .map(|device_number| self.run_device(device_number))
            .collect::<FuturesUnordered<_>>()
            .count()
            .await;
        std::future::pending().await
    }

    pub fn report(&self, device_count: usize) -> LongPollStats {
        LongPollStats {
            device_count,
            ..self.stats.get()
        }
    }

    async fn run_device(&self, device_number: u64) {
        let mut is_served = false;
        loop {
            let _poll_result = self.poll_until_refused(device_number, &mut is_served).await;
            self.stats.update(|stats| LongPollStats {
                retry_count: stats.retry_count + 1,
                ..stats
            });
            tokio::time::sleep(Duration::from_millis(
                RETRY_PAUSE_MS + device_number % RETRY_PAUSE_MS,
            ))
            .await;
        }
    }

    /// Reads the device's key, and then long-polls it. Returns when a request fails or is refused.
    /// A `retry-after` header counts as a refusal: the node sends it when it has too many
    /// concurrent long polls.
    async fn poll_until_refused(&self, device_number: u64, is_served: &mut bool) -> CommandResult {
        let mut connection = Box::pin(self.client.open()).await?;
        let mut query = "";
        let mut etag = None::<String>;
        loop {
            let etag_header = etag.as_deref().map(|etag| ("if-none-match", etag));
            let mut response = self
                .workload
                .send(
                    &mut connection,
                    Method::GET,
                    (device_number, query),
                    etag_header.as_slice(),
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
                self.stats.update(|stats| LongPollStats {
                    served_count: stats.served_count + 1,
                    served_after_s: self.started_at.elapsed().as_secs_f64(),
                    ..stats
                });
            } else if !query.is_empty() {
                self.stats.update(|stats| LongPollStats {
                    answered_poll_count: stats.answered_poll_count + 1,
                    ..stats
                });
            }

            (query, etag) = ("?wait=60s", response.header("etag").map(str::to_owned));
        }
    }
}

impl LongPollStats {
    pub fn check_all_served(&self) -> CommandResult {
        let unserved_count = self.device_count - self.served_count;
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

impl fmt::Display for LongPollStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            device_count,
            served_count,
            served_after_s,
            answered_poll_count,
            retry_count,
        } = self;
        write!(
            f,
            "{served_count} of {device_count} waiting devices were served within {served_after_s:.1} s; {answered_poll_count} long polls answered, {retry_count} retries"
        )
    }
}
