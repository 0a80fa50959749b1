//! The ring as a drawing: 256 partitions around a circle, one band for each of the first three
//! owners, and outside of them what needs a look. Every machine has a plain colour, and one that is
//! down is hatched. Partitions with the same owners stand together: in the order of their numbers
//! they would be stripes.
//!
//! A machine's arcs in one band are one circle with dashes: its length is declared as 256, so a
//! dash of one is a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::show;
use ringfort_base::id::NodeId;
use ringfort_base::limits::PARTITIONS;
use ringfort_cluster::ring::{PartitionView, RingView};

/// The radius for each owner that is drawn, from the outside.
const BANDS: [&str; 3] = ["88", "76", "64"];

/// Arcs of one look in one band.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arc {
    pub radius: &'static str,
    /// Its colour, as a class.
    pub class: String,

    pub dashes: String,
}

/// How a machine is drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Look {
    Up { colour: &'static str },
    Down,
}

impl Look {
    /// Its class in the style sheet.
    pub fn class(self) -> String {
        match self {
            Self::Up { colour } => colour.to_owned(),
            Self::Down => "down".to_owned(),
        }
    }
}

/// One partition: what is pointed at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wedge {
    pub id: u8,
    /// Its owners and how it stands.
    pub title: String,
    /// Degrees, clockwise from the top.
    pub degrees: String,
}

/// The drawing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drawing {
    pub arcs: Vec<Arc>,
    /// What needs a look, outside.
    pub marks: Vec<Arc>,
    pub wedges: Vec<Wedge>,
}

/// The look of every machine that takes part, in order.
pub fn looks(ring: &RingView, live: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Look> {
    let look = |id: NodeId| {
        if live.contains(&id) {
            Look::Up {
                colour: show::colour(id.0),
            }
        } else {
            Look::Down
        }
    };
    ring.nodes
        .iter()
        .map(|share| (share.id, look(share.id)))
        .collect()
}

/// Draws a layout; where a machine is chosen, the others are pale.
pub fn draw(
    ring: &RingView,
    looks: &BTreeMap<NodeId, Look>,
    names: &BTreeMap<NodeId, String>,
    chosen: Option<NodeId>,
) -> Drawing {
    let mut arcs = Vec::new();
    let mut partitions: Vec<&PartitionView> = ring.partitions.iter().collect();
    partitions.sort_by_cached_key(|partition| owners(partition));
    for (band, radius) in BANDS.into_iter().enumerate() {
        let mut of_look = BTreeMap::<(&str, Look), Vec<usize>>::new();
        for (at, partition) in partitions.iter().copied().enumerate() {
            if let Some((owner, comes)) = owners(partition).get(band).copied()
                && let Some(look) = looks.get(&owner)
            {
                let shade = match (chosen, comes) {
                    (Some(chosen), _) if chosen != owner => " pale",
                    (_, true) => " comes",
                    (_, false) => "",
                };
                of_look.entry((shade, *look)).or_default().push(at);
            }
        }
        arcs.extend(of_look.into_iter().map(|((shade, look), at)| Arc {
            radius,
            class: format!("{}{shade}", look.class()),

            dashes: dashes(&at),
        }));
    }
    Drawing {
        arcs,
        marks: marks(&partitions),
        wedges: wedges(&partitions, names),
    }
}

/// Those who own it, and those who come while bands are free, by their numbers.
fn owners(partition: &PartitionView) -> Vec<(NodeId, bool)> {
    let now = &partition.now.owners;
    let next = partition
        .next
        .iter()
        .flat_map(|next| &next.owners)
        .filter(|owner| !now.contains(owner));
    let all = now
        .iter()
        .map(|owner| (*owner, false))
        .chain(next.map(|owner| (*owner, true)));
    let mut drawn: Vec<_> = all.take(BANDS.len()).collect();
    drawn.sort_unstable();
    drawn
}

fn marks(partitions: &[&PartitionView]) -> Vec<Arc> {
    let mark = |class: &str, is: fn(&PartitionView) -> bool| {
        let all = partitions
            .iter()
            .copied()
            .enumerate()
            .filter(|(_, partition)| is(partition));
        let at: Vec<usize> = all.map(|(at, _)| at).collect();
        (!at.is_empty()).then(|| Arc {
            radius: "97.5",
            class: class.to_owned(),
            dashes: dashes(&at),
        })
    };
    let moves = mark("moves", |partition| {
        worst(partition) == "whole" && partition.next.is_some()
    });
    let below = mark("below", |partition| worst(partition) == "below");
    let lost = mark("lost", |partition| worst(partition) == "lost");
    [moves, below, lost].into_iter().flatten().collect()
}

/// How a partition stands for the buckets for which it stands worst.
pub fn worst(partition: &PartitionView) -> &'static str {
    let either = [partition.strict.as_deref(), partition.weak.as_deref()];
    ["lost", "below"]
        .into_iter()
        .find(|word| either.contains(&Some(*word)))
        .unwrap_or("whole")
}

fn wedges(partitions: &[&PartitionView], names: &BTreeMap<NodeId, String>) -> Vec<Wedge> {
    let name = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.to_string());
    let wedge = |(at, partition): (usize, &PartitionView)| {
        let owners: Vec<_> = partition
            .now
            .owners
            .iter()
            .take(BANDS.len())
            .map(name)
            .collect();
        let mut title = format!("{}: {}", partition.id.0, owners.join(", "));
        let more = match worst(partition) {
            "lost" => "; not available",
            "below" => "; a copy is missing",
            _ if partition.next.is_some() => "; being copied",
            _ => "",
        };
        title.push_str(more);
        Wedge {
            id: partition.id.0,
            title,
            degrees: degrees(at),
        }
    };
    partitions.iter().copied().enumerate().map(wedge).collect()
}

/// Where a partition begins: 360/256 degrees for each.
fn degrees(at: usize) -> String {
    let thousandths = at * 360_000 / PARTITIONS;
    let text = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// A dash for each run of neighbours, a gap between them; an even number of lengths that are 256 in
/// all, so that they are not repeated otherwise. `at` is sorted.
fn dashes(at: &[usize]) -> String {
    let mut text = String::new();
    let mut end = 0;
    let mut rest = at;
    let mut first = true;
    while let Some(&begin) = rest.first() {
        let run = rest
            .iter()
            .zip(begin..)
            .take_while(|(at, expected)| **at == *expected)
            .count();
        if first && begin > 0 {
            text.push('0');
        }
        let gap = if first && begin == 0 {
            String::new()
        } else {
            format!(" {} ", begin - end)
        };
        let _written = write!(text, "{gap}{run}");
        end = begin + run;
        rest = rest.get(run..).unwrap_or_default();
        first = false;
    }
    let _written = write!(text, " {}", PARTITIONS - end);
    text
}

#[cfg(test)]
mod tests {
    use super::{dashes, degrees};

    #[test]
    fn dashes_are_the_runs_and_go_around_once() {
        assert_eq!(dashes(&[0, 1, 2, 9]), "3 6 1 246");
        assert_eq!(dashes(&[4, 5, 255]), "0 4 2 249 1 0");
        assert_eq!(dashes(&(0..256).collect::<Vec<_>>()), "256 0");
        for at in [&[0, 1, 2, 9][..], &[4, 5, 255], &[255], &[0]] {
            let lengths: Vec<usize> = dashes(at)
                .split(' ')
                .map(|length| length.parse().unwrap())
                .collect();
            assert_eq!(
                (lengths.iter().sum::<usize>(), lengths.len() % 2),
                (256, 0),
                "{lengths:?}"
            );
        }
    }

    #[test]
    fn a_partition_begins_where_the_one_before_it_ends() {
        assert_eq!(
            [degrees(0), degrees(1), degrees(64), degrees(255)],
            ["0", "1.406", "90", "358.593"]
        );
    }
}
