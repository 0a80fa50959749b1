//! Decides how many of a key's owners (the nodes that store it) a read contacts initially. A read
//! that contacts all owners repairs the outdated ones, and shows which owners respond fastest. To
//! save work, a busy node does this only for a sample of its reads. Its other reads contact only R
//! owners, where R is the size of the read quorum.

use ringfort_base::id::NodeId;
use ringfort_base::limits::PEERS_MAX;

/// The average time between sampled reads on a busy node, which gives 500 samples a second.
const SAMPLE_INTERVAL_MS: u64 = 2;
/// Time is divided into windows of this length, and a busy node samples the first reads of each
/// window. The sampled reads thus come in bursts, so their messages can be batched.
const SAMPLE_WINDOW_MS: u64 = 40;
/// After an idle period, this many consecutive reads may contact all owners.
const BURST_READS_MAX: u64 = 100;

/// The owners that get the first requests of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fanout {
    All,
    /// Only the first R owners. The rest are contacted if one of those R refuses, holds a different
    /// version or responds too slowly.
    Quorum,
}

/// Chooses the fan-out for the reads of one node.
#[derive(Debug, Default)]
pub struct Sampler {
    next_sample_ms: u64,
    /// The peers that responded to a sampled read before the client had its result. The most recent
    /// responder comes first.
    fastest_peers: Vec<NodeId>,
}

impl Sampler {
    /// Chooses the fan-out of the next read. If it returns [`Fanout::Quorum`], it also sorts
    /// `owners`: this node first, then the fastest peers.
    pub fn choose_fanout(
        &mut self,
        local_node: NodeId,
        owners: &mut [NodeId],
        now_ms: u64,
    ) -> Fanout {
        let window_end_ms = now_ms.next_multiple_of(SAMPLE_WINDOW_MS);
        if self.next_sample_ms < window_end_ms {
            self.next_sample_ms = self
                .next_sample_ms
                .max(window_end_ms.saturating_sub(BURST_READS_MAX * SAMPLE_INTERVAL_MS))
                + SAMPLE_INTERVAL_MS;
            return Fanout::All;
        }
        let speed_rank = |owner: &NodeId| {
            self.fastest_peers
                .iter()
                .position(|peer| peer == owner)
                .unwrap_or(usize::MAX)
        };
        owners.sort_unstable_by_key(|owner| (*owner != local_node, speed_rank(owner)));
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

    fn count_sampled_reads(
        sampler: &mut Sampler,
        read_times_ms: impl Iterator<Item = u64>,
    ) -> usize {
        read_times_ms
            .filter(|now_ms| {
                sampler.choose_fanout(NodeId(1), &mut [], 1_000 + now_ms) == Fanout::All
            })
            .count()
    }

    #[test]
    fn every_read_of_an_idle_node_contacts_all_owners_but_a_busy_node_samples() {
        assert_eq!(
            count_sampled_reads(
                &mut Sampler::default(),
                (0..400).map(|read_index| read_index * 5 / 2)
            ),
            400
        );
        assert_eq!(
            count_sampled_reads(
                &mut Sampler::default(),
                (0..20_000).map(|read_index| read_index / 20)
            ),
            600
        );
    }

    #[test]
    fn the_local_node_is_contacted_first_and_then_the_latest_fast_responder() {
        let mut sampler = Sampler::default();
        let mut owners = [2, 3, 1].map(NodeId);
        count_sampled_reads(&mut sampler, std::iter::repeat_n(0, 100));
        sampler.record_fast_response(NodeId(2));
        sampler.record_fast_response(NodeId(3));
        assert_eq!(
            sampler.choose_fanout(NodeId(1), &mut owners, 1_000),
            Fanout::Quorum
        );
        assert_eq!(owners, [1, 3, 2].map(NodeId));
    }
}
