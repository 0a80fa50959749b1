//! Finds the clients with the highest recent request counts, such as a runaway device. The counts
//! are approximate, so that memory stays bounded for any number of clients. A client's count may be
//! too low. The error is at most the total request count divided by `TRACKED_CLIENTS_MAX`.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringfort_base::limits::TOP_CLIENTS_WINDOW;
use ringfort_base::sort;
use ringfort_base::time::millis;

/// The sliding window advances in steps of this length. Each step has its own counts.
const WINDOW_STEP: Duration = Duration::from_secs(10);
/// The most clients that one step tracks. A client that sends at least 2 % of a step's requests is
/// always tracked.
const TRACKED_CLIENTS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client {
    /// The client's address, or `None` for the node's local control socket.
    pub address: Option<IpAddr>,
    /// The name of the token or user with which the client authenticated.
    pub name: Arc<str>,
}

/// Counts each client's requests in a sliding window of length [`TOP_CLIENTS_WINDOW`].
#[derive(Debug, Clone, Default)]
pub struct ClientCounts {
    steps: VecDeque<WindowStep>,
}

#[derive(Debug, Clone, Default)]
struct WindowStep {
    started_at_ms: u64,
    total_requests: u64,
    /// Approximate request counts, kept with the Misra-Gries algorithm. When the map is full, a
    /// request from an untracked client decrements every count. Clients whose count reaches 0 are
    /// removed.
    counts_by_client: BTreeMap<Client, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopClients {
    /// The number of requests from all clients.
    pub total_requests: u64,
    /// The busiest clients first, each with a lower bound on its number of requests.
    pub busiest: Vec<(Client, u64)>,
}

impl ClientCounts {
    pub fn record(&mut self, client: Client, now_ms: u64) {
        self.drop_old_steps(now_ms);
        let has_ended = |last_step: &WindowStep| {
            now_ms.saturating_sub(last_step.started_at_ms) >= millis(WINDOW_STEP)
        };
        if self.steps.back().is_none_or(has_ended) {
            self.steps.push_back(WindowStep {
                started_at_ms: now_ms,
                ..WindowStep::default()
            });
        }

        let Some(WindowStep {
            total_requests,
            counts_by_client,
            ..
        }) = self.steps.back_mut()
        else {
            return;
        };
        *total_requests += 1;
        if let Some(count) = counts_by_client.get_mut(&client) {
            *count += 1;
        } else if counts_by_client.len() < TRACKED_CLIENTS_MAX {
            counts_by_client.insert(client, 1);
        } else {
            counts_by_client.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    fn drop_old_steps(&mut self, now_ms: u64) {
        let is_old = |step: &WindowStep| {
            now_ms.saturating_sub(step.started_at_ms) >= millis(TOP_CLIENTS_WINDOW)
        };
        while self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
    }

    /// Returns up to `limit` clients with the highest request counts.
    #[must_use]
    pub fn busiest_clients(&mut self, limit: usize, now_ms: u64) -> TopClients {
        self.drop_old_steps(now_ms);

        let mut window_counts: BTreeMap<&Client, u64> = BTreeMap::new();
        for (client, count) in self.steps.iter().flat_map(|step| &step.counts_by_client) {
            *window_counts.entry(client).or_default() += count;
        }

        let mut busiest: Vec<_> = window_counts
            .into_iter()
            .map(|(client, count)| (client.clone(), count))
            .collect();
        sort::by_key(&mut busiest, |(_, count)| std::cmp::Reverse(*count));
        busiest.truncate(limit);
        TopClients {
            total_requests: self.steps.iter().map(|step| step.total_requests).sum(),
            busiest,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Client, ClientCounts, TRACKED_CLIENTS_MAX};

    fn client(number: u32) -> Client {
        Client {
            address: Some(core::net::Ipv4Addr::from(number).into()),
            name: "devices".into(),
        }
    }

    #[test]
    fn a_heavy_client_is_found_among_many_in_bounded_memory() {
        let mut counts = ClientCounts::default();
        // One request in ten comes from the runaway device. Each of the remaining requests comes
        // from a different device.
        for request_index in 0..50_000_u32 {
            let device = if request_index % 10 == 0 {
                7
            } else {
                1_000 + request_index
            };
            counts.record(client(device), u64::from(request_index));
            assert!(
                counts
                    .steps
                    .iter()
                    .all(|step| step.counts_by_client.len() <= TRACKED_CLIENTS_MAX)
            );
        }
        let top_clients = counts.busiest_clients(3, 50_000);
        let (top_client, count) = top_clients.busiest.first().unwrap();
        assert_eq!(
            (top_clients.total_requests, top_client),
            (50_000, &client(7))
        );
        assert!(
            (5_000 - 50_000 / TRACKED_CLIENTS_MAX as u64..=5_000).contains(count),
            "{top_clients:?}"
        );
    }

    #[test]
    fn requests_outside_the_window_are_not_counted() {
        let mut counts = ClientCounts::default();
        (0..100).for_each(|offset_ms| counts.record(client(1), offset_ms));
        (0..20).for_each(|offset_ms| counts.record(client(2), 30_000 + offset_ms));
        assert_eq!(
            counts.busiest_clients(1, 59_999).busiest,
            [(client(1), 100)]
        );
        assert_eq!(counts.busiest_clients(5, 60_000).busiest, [(client(2), 20)]);
        assert_eq!(counts.busiest_clients(5, 90_000).total_requests, 0);
    }
}
