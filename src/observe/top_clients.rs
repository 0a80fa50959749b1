//! Finds the clients with the most requests lately, such as a runaway device. Memory is bounded for
//! any number of clients. The count of a heavy client misses at most one in `ASKERS_KEPT` requests.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringfort_base::limits::ASKERS_WINDOW;
use ringfort_base::sort;
use ringfort_base::time::millis;

const ASKERS_STEP: Duration = Duration::from_secs(10);
/// Clients that are counted separately in each step. Any client with a fiftieth of the requests is
/// among them.
const ASKERS_KEPT: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client {
    /// `None` for the control socket.
    pub from: Option<IpAddr>,
    /// The name of the token or user.
    pub name: Arc<str>,
}

/// The requests within [`ASKERS_WINDOW`], by client.
#[derive(Debug, Clone, Default)]
pub struct ClientCounts {
    steps: VecDeque<Step>,
}

#[derive(Debug, Clone, Default)]
struct Step {
    began_ms: u64,
    all: u64,
    /// Misra-Gries: a client that finds no room decrements every count.
    by: BTreeMap<Client, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopClients {
    pub all: u64,
    /// The heaviest client first, each with a lower bound on its requests.
    pub most: Vec<(Client, u64)>,
}

impl ClientCounts {
    pub fn note(&mut self, asker: Client, now_ms: u64) {
        self.look(now_ms);
        let is_new = |last: &Step| now_ms.saturating_sub(last.began_ms) >= millis(ASKERS_STEP);
        if self.steps.back().is_none_or(is_new) {
            self.steps.push_back(Step {
                began_ms: now_ms,
                ..Step::default()
            });
        }
        let Some(Step { all, by, .. }) = self.steps.back_mut() else {
            return;
        };
        *all += 1;
        if let Some(count) = by.get_mut(&asker) {
            *count += 1;
        } else if by.len() < ASKERS_KEPT {
            by.insert(asker, 1);
        } else {
            by.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    /// Drops the steps that have left the window.
    fn look(&mut self, now_ms: u64) {
        let is_old = |step: &Step| now_ms.saturating_sub(step.began_ms) >= millis(ASKERS_WINDOW);
        while self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
    }

    /// The `count` heaviest clients.
    #[must_use]
    pub fn lately(&mut self, count: usize, now_ms: u64) -> TopClients {
        self.look(now_ms);
        let mut sums: BTreeMap<&Client, u64> = BTreeMap::new();
        for (asker, count) in self.steps.iter().flat_map(|step| &step.by) {
            *sums.entry(asker).or_default() += count;
        }
        let mut most: Vec<_> = sums
            .into_iter()
            .map(|(asker, count)| (asker.clone(), count))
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
    use super::{ASKERS_KEPT, Client, ClientCounts};

    fn asker(number: u32) -> Client {
        Client {
            from: Some(core::net::Ipv4Addr::from(number).into()),
            name: "devices".into(),
        }
    }

    #[test]
    fn whoever_asks_much_is_found_among_very_many_and_in_bounded_room() {
        let mut askers = ClientCounts::default();
        // One request in ten comes from the runaway device. Each of the others comes from a
        // different one.
        for at in 0..50_000_u32 {
            let from = if at % 10 == 0 { 7 } else { 1_000 + at };
            askers.note(asker(from), u64::from(at));
            assert!(askers.steps.iter().all(|step| step.by.len() <= ASKERS_KEPT));
        }
        let lately = askers.lately(3, 50_000);
        let (who, count) = lately.most.first().unwrap();
        assert_eq!((lately.all, who), (50_000, &asker(7)));
        assert!(
            (5_000 - 50_000 / ASKERS_KEPT as u64..=5_000).contains(count),
            "{lately:?}"
        );
    }

    #[test]
    fn what_is_over_is_forgotten() {
        let mut askers = ClientCounts::default();
        (0..100).for_each(|at| askers.note(asker(1), at));
        (0..20).for_each(|at| askers.note(asker(2), 30_000 + at));
        assert_eq!(askers.lately(1, 59_999).most, [(asker(1), 100)]);
        assert_eq!(askers.lately(5, 60_000).most, [(asker(2), 20)]);
        assert_eq!(askers.lately(5, 90_000).all, 0);
    }
}
