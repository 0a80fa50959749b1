//! Decides how many owners (replicas) a read asks at first. A read that asks all owners repairs
//! those that are out of date, and reveals which owners answer fastest. A busy node asks all owners
//! in only a sample of its reads. Its other reads ask the R fastest owners, where R is the read
//! quorum.

use ringfort_base::id::NodeId;
use ringfort_base::limits::PEERS_MAX;

/// On average, one read per interval asks all owners, which makes 500 such reads a second.
const SAMPLE_INTERVAL_MS: u64 = 2;
/// Time is divided into windows of this length. The first reads of each window are the sampled
/// ones, so that their messages can be sent in one batch.
const SAMPLE_WINDOW_MS: u64 = 40;
/// After a pause, this many reads in a row may ask all owners.
const BURST_READS_MAX: u64 = 100;

/// The owners that get the first requests of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fanout {
    All,
    /// The first R owners. The other owners are asked if one of the first refuses, has a different
    /// version or is late.
    Quorum,
}

/// Chooses the fan-out for the reads of one node.
#[derive(Debug, Default)]
pub struct Sampler {
    next_sample_ms: u64,
    /// Peers that answered a sampled read in time, the most recent first.
    fastest_peers: Vec<NodeId>,
}

impl Sampler {
    /// The fan-out of the next read. For [`Fanout::Quorum`] it moves the fastest owners to the
    /// front, after this node.
    pub fn choose_fanout(
        &mut self,
        this_node: NodeId,
        owners: &mut [NodeId],
        now_ms: u64,
    ) -> Fanout {
        let now_ms = now_ms.next_multiple_of(SAMPLE_WINDOW_MS);
        if self.next_sample_ms < now_ms {
            self.next_sample_ms = self
                .next_sample_ms
                .max(now_ms.saturating_sub(BURST_READS_MAX * SAMPLE_INTERVAL_MS))
                + SAMPLE_INTERVAL_MS;
            return Fanout::All;
        }
        let rank = |owner: &NodeId| {
            self.fastest_peers
                .iter()
                .position(|peer| peer == owner)
                .unwrap_or(usize::MAX)
        };
        owners.sort_unstable_by_key(|owner| (*owner != this_node, rank(owner)));
        Fanout::Quorum
    }

    /// Records that a peer answered a sampled read before the client had its result.
    pub fn record_fast_response(&mut self, peer: NodeId) {
        self.fastest_peers.retain(|other| *other != peer);
        self.fastest_peers.insert(0, peer);
        self.fastest_peers.truncate(PEERS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_full_reads(sampler: &mut Sampler, times: impl Iterator<Item = u64>) -> usize {
        times
            .filter(|now_ms| {
                sampler.choose_fanout(NodeId(1), &mut [], 1_000 + now_ms) == Fanout::All
            })
            .count()
    }

    #[test]
    fn a_quiet_node_asks_all_owners_and_a_busy_one_samples() {
        assert_eq!(
            count_full_reads(&mut Sampler::default(), (0..400).map(|read| read * 5 / 2)),
            400
        );
        assert_eq!(
            count_full_reads(&mut Sampler::default(), (0..20_000).map(|read| read / 20)),
            600
        );
    }

    #[test]
    fn a_peer_that_stops_answering_is_asked_last() {
        let mut sampler = Sampler::default();
        let mut owners = [2, 3, 1].map(NodeId);
        count_full_reads(&mut sampler, std::iter::repeat_n(0, 100));
        sampler.record_fast_response(NodeId(2));
        sampler.record_fast_response(NodeId(3));
        assert_eq!(
            sampler.choose_fanout(NodeId(1), &mut owners, 1_000),
            Fanout::Quorum
        );
        assert_eq!(owners, [1, 3, 2].map(NodeId));
    }
}
