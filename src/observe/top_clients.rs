//! Finds the clients with the highest recent request counts, such as a runaway device. Memory is
//! bounded for any number of clients. The count of a heavy client misses at most one in
//! `CLIENTS_KEPT` requests.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringfort_base::limits::ASKERS_WINDOW;
use ringfort_base::sort;
use ringfort_base::time::millis;

const STEP_DURATION: Duration = Duration::from_secs(10);
/// Clients that are counted separately in each step. Any client with a fiftieth of the requests is
/// among them.
const CLIENTS_KEPT: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client {
    /// The client's address, or `None` for the control socket.
    pub from: Option<IpAddr>,
    /// The name of the token or user.
    pub name: Arc<str>,
}

/// The requests within [`ASKERS_WINDOW`], by client.
#[derive(Debug, Clone, Default)]
pub struct ClientCounts {
    steps: VecDeque<WindowStep>,
}

#[derive(Debug, Clone, Default)]
struct WindowStep {
    began_ms: u64,
    all: u64,
    /// The counts follow the Misra-Gries algorithm: a client that finds no room decrements every
    /// count.
    by_client: BTreeMap<Client, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopClients {
    pub all: u64,
    /// The heaviest client first, each with a lower bound on its requests.
    pub most: Vec<(Client, u64)>,
}

impl ClientCounts {
    pub fn record(&mut self, client: Client, now_ms: u64) {
        self.drop_old_steps(now_ms);
        let is_new =
            |last: &WindowStep| now_ms.saturating_sub(last.began_ms) >= millis(STEP_DURATION);
        if self.steps.back().is_none_or(is_new) {
            self.steps.push_back(WindowStep {
                began_ms: now_ms,
                ..WindowStep::default()
            });
        }

        let Some(WindowStep { all, by_client, .. }) = self.steps.back_mut() else {
            return;
        };
        *all += 1;
        if let Some(count) = by_client.get_mut(&client) {
            *count += 1;
        } else if by_client.len() < CLIENTS_KEPT {
            by_client.insert(client, 1);
        } else {
            by_client.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    fn drop_old_steps(&mut self, now_ms: u64) {
        let is_old =
            |step: &WindowStep| now_ms.saturating_sub(step.began_ms) >= millis(ASKERS_WINDOW);
        while self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
    }

    /// The `count` heaviest clients.
    #[must_use]
    pub fn top(&mut self, count: usize, now_ms: u64) -> TopClients {
        self.drop_old_steps(now_ms);

        let mut sums: BTreeMap<&Client, u64> = BTreeMap::new();
        for (client, count) in self.steps.iter().flat_map(|step| &step.by_client) {
            *sums.entry(client).or_default() += count;
        }

        let mut most: Vec<_> = sums
            .into_iter()
            .map(|(client, count)| (client.clone(), count))
            .collect();
        sort::by_key(&mut most, |(_, count)| std::cmp::Reverse(*count));
        most.truncate(count);
        TopClients {
            all: self.steps.iter().map(|step| step.all).sum(),
            most,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CLIENTS_KEPT, Client, ClientCounts};

    fn client(number: u32) -> Client {
        Client {
            from: Some(core::net::Ipv4Addr::from(number).into()),
            name: "devices".into(),
        }
    }

    #[test]
    fn a_heavy_client_is_found_among_many_in_bounded_memory() {
        let mut counts = ClientCounts::default();
        // One request in ten comes from the runaway device. Each of the others comes from a
        // different one.
        for at in 0..50_000_u32 {
            let from = if at % 10 == 0 { 7 } else { 1_000 + at };
            counts.record(client(from), u64::from(at));
            assert!(
                counts
                    .steps
                    .iter()
                    .all(|step| step.by_client.len() <= CLIENTS_KEPT)
            );
        }
        let top = counts.top(3, 50_000);
        let (who, count) = top.most.first().unwrap();
        assert_eq!((top.all, who), (50_000, &client(7)));
        assert!(
            (5_000 - 50_000 / CLIENTS_KEPT as u64..=5_000).contains(count),
            "{top:?}"
        );
    }

    #[test]
    fn what_is_over_is_forgotten() {
        let mut counts = ClientCounts::default();
        (0..100).for_each(|at| counts.record(client(1), at));
        (0..20).for_each(|at| counts.record(client(2), 30_000 + at));
        assert_eq!(counts.top(1, 59_999).most, [(client(1), 100)]);
        assert_eq!(counts.top(5, 60_000).most, [(client(2), 20)]);
        assert_eq!(counts.top(5, 90_000).all, 0);
    }
}
