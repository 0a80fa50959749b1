//! Counts each client's requests that read or write values. The busiest clients appear in overload
//! alarms and on the web console's runtime page.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::limits::TOP_CLIENTS_WINDOW;
use ringfort_base::time::MonotonicTime;
use ringfort_observe::top_clients::{Client, ClientCounts, TopClients};
use ringfort_runtime::caller::Caller;

/// One request in this many is sampled. That suffices, because a client that overloads the node
/// makes thousands of requests.
const REQUESTS_PER_SAMPLE: u64 = 16;
/// Clients are reported only if the last minute had at least this many requests. With fewer, the
/// percentages would not be significant.
const REQUESTS_FOR_REPORT_MIN: u64 = 1_000;
const CLIENTS_SHOWN_MAX: usize = 5;
/// An overload alarm names a client that makes at least this share of the requests.
const DOMINANT_PERCENT: u64 = 50;

/// One of the busiest clients of the last minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientView {
    /// The client's IP address, or `local` for the control socket.
    pub from: String,
    /// The name of the token or user that the client authenticated as.
    pub name: String,
    /// The number of requests, estimated from a sample.
    pub requests: u64,
    /// The client's percentage of all requests.
    pub percent: u64,
}

/// Counts the requests of each client.
#[derive(Default)]
pub struct ClientCounter {
    request_count: AtomicU64,
    samples_by_client: Mutex<ClientCounts>,
}

impl ClientCounter {
    /// Counts one data request of this caller.
    pub fn record_request(&self, caller: &Caller) {
        // Sampling still finds a busy client, and lets most requests skip the lock.
        let request_number = self.request_count.fetch_add(1, Ordering::Relaxed);
        if !request_number.is_multiple_of(REQUESTS_PER_SAMPLE) {
            return;
        }

        let client = Client {
            address: caller.client_ip.map(|ip| ip.to_canonical()),
            name: caller.name.clone(),
        };
        self.samples_by_client
            .lock()
            .record(client, MonotonicTime::now().as_millis());
    }

    /// The busiest clients of the last minute. Empty if there were few requests.
    pub(crate) fn busiest_clients(&self) -> Vec<ClientView> {
        let mut samples_by_client = self.samples_by_client.lock();
        let TopClients {
            total_requests: sampled_total,
            busiest: top_clients,
        } = samples_by_client.busiest_clients(CLIENTS_SHOWN_MAX, MonotonicTime::now().as_millis());
        if sampled_total.saturating_mul(REQUESTS_PER_SAMPLE) < REQUESTS_FOR_REPORT_MIN {
            return Vec::new();
        }

        let to_view = |(client, sample_count): (Client, u64)| ClientView {
            from: client
                .address
                .map_or_else(|| "local".to_owned(), |ip| ip.to_string()),
            name: client.name.to_string(),
            requests: sample_count.saturating_mul(REQUESTS_PER_SAMPLE),
            percent: sample_count.saturating_mul(100) / sampled_total.max(1),
        };
        top_clients.into_iter().map(to_view).collect()
    }

    /// Returns a sentence about the dominant client, to append to an overload alarm. It is empty if
    /// no client dominates.
    pub(crate) fn describe_dominant_client(&self) -> String {
        self.busiest_clients()
            .first()
            .filter(|busiest| busiest.percent >= DOMINANT_PERCENT)
            .map_or_else(String::new, describe_client)
    }
}

fn describe_client(client: &ClientView) -> String {
    let ClientView {
        from,
        name,
        requests,
        percent,
    } = client;
    let requests_per_s = requests / TOP_CLIENTS_WINDOW.as_secs();
    format!(
        " Of what devices ask of it, {percent} % came from one address in the last minute: {from}, as `{name}`, \
         {requests_per_s} requests a second."
    )
}

#[cfg(test)]
mod tests {
    use super::{ClientView, describe_client};

    #[test]
    fn the_busiest_client_is_described_with_its_rate() {
        let client = ClientView {
            from: "10.0.0.7".into(),
            name: "meters".into(),
            requests: 90_000,
            percent: 93,
        };
        let expected = " Of what devices ask of it, 93 % came from one address in the last minute: 10.0.0.7, as `meters`, 1500 requests a second.";
        assert_eq!(describe_client(&client), expected);
    }
}
