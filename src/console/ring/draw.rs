//! Draws the assignment of partitions to machines as 256 partitions around a circle.
//!
//! Three concentric bands show each partition's first three owners. Each machine has its own
//! colour, and is hatched while it is down. A fourth, outer band marks the partitions that are
//! moving, under-replicated or unavailable.
//!
//! Partitions are ordered by their owners. Ordering them by id would break each colour into thin
//! stripes.
//!
//! The arcs of one style in one band are drawn as a single dashed SVG circle. The circle's
//! `pathLength` is 256, so one unit of dash length is one partition.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::show;
use ringfort_base::id::NodeId;
use ringfort_base::limits::PARTITIONS;
use ringfort_cluster::ring::ReplicaHealth;
use ringfort_cluster::ring::{PartitionView, RingView};
use ringfort_proto::cluster::ring::health::Health;

/// The radii of the three bands that show owners, the outermost first.
const BAND_RADII: [&str; 3] = ["88", "76", "64"];

/// One dashed SVG circle, which draws all arcs of one style in one band.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arc {
    pub radius: &'static str,
    /// The CSS classes that set the colour.
    pub class: String,
    /// The value of `stroke-dasharray`.
    pub dashes: String,
}

/// How a machine is drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineStyle {
    Up { colour: &'static str },
    Down,
}

impl MachineStyle {
    /// Returns the CSS class.
    pub fn class(self) -> String {
        match self {
            Self::Up { colour } => colour.to_owned(),
            Self::Down => "down".to_owned(),
        }
    }
}

/// The clickable area of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wedge {
    /// The partition's id.
    pub id: u8,
    /// The tooltip, with the partition's owners and health.
    pub title: String,
    /// The angle at which the wedge begins, clockwise from the top.
    pub degrees: String,
}

/// The shapes of the ring diagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drawing {
    pub arcs: Vec<Arc>,
    /// The arcs of the outer band. They mark partitions that are moving, under-replicated or
    /// unavailable.
    pub status_arcs: Vec<Arc>,
    pub wedges: Vec<Wedge>,
}

/// Returns the style of each machine in the ring.
pub fn machine_styles(
    ring: &RingView,
    live_nodes: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, MachineStyle> {
    let style = |id: NodeId| {
        if live_nodes.contains(&id) {
            MachineStyle::Up {
                colour: show::colour(id.0),
            }
        } else {
            MachineStyle::Down
        }
    };
    ring.nodes
        .iter()
        .map(|share| (share.id, style(share.id)))
        .collect()
}

/// Draws the ring. If a machine is selected, all other machines are drawn in pale colours.
pub fn draw(
    ring: &RingView,
    styles: &BTreeMap<NodeId, MachineStyle>,
    names: &BTreeMap<NodeId, String>,
    selected_node: Option<NodeId>,
) -> Drawing {
    let mut arcs = Vec::new();
    let mut partitions: Vec<&PartitionView> = ring.partitions.iter().collect();
    partitions.sort_by_cached_key(|partition| drawn_owners(partition));

    for (band_index, radius) in BAND_RADII.into_iter().enumerate() {
        let mut positions_by_style = BTreeMap::<(&str, MachineStyle), Vec<usize>>::new();
        for (position, partition) in partitions.iter().copied().enumerate() {
            if let Some((owner, is_incoming)) = drawn_owners(partition).get(band_index).copied()
                && let Some(style) = styles.get(&owner)
            {
                let shade_class = match (selected_node, is_incoming) {
                    (Some(selected_node), _) if selected_node != owner => " pale",
                    (_, true) => " comes",
                    (_, false) => "",
                };
                positions_by_style
                    .entry((shade_class, *style))
                    .or_default()
                    .push(position);
            }
        }
        arcs.extend(
            positions_by_style
                .into_iter()
                .map(|((shade_class, style), positions)| Arc {
                    radius,
                    class: format!("{}{shade_class}", style.class()),
                    dashes: dash_array(&positions),
                }),
        );
    }

    Drawing {
        arcs,
        status_arcs: status_arcs(&partitions),
        wedges: wedges(&partitions, names),
    }
}

/// Returns the owners to draw as `(id, is_incoming)` pairs, sorted by id. Incoming owners, which
/// are still receiving the partition, get only the bands that the current owners leave free.
fn drawn_owners(partition: &PartitionView) -> Vec<(NodeId, bool)> {
    let current_owners = &partition.current.owners;
    let incoming_owners = partition
        .next
        .iter()
        .flat_map(|next| &next.owners)
        .filter(|owner| !current_owners.contains(owner));
    let all_owners = current_owners
        .iter()
        .map(|owner| (*owner, false))
        .chain(incoming_owners.map(|owner| (*owner, true)));

    let mut owners: Vec<_> = all_owners.take(BAND_RADII.len()).collect();
    owners.sort_unstable();
    owners
}

fn status_arcs(partitions: &[&PartitionView]) -> Vec<Arc> {
    let arc_where = |class: &str, predicate: fn(&PartitionView) -> bool| {
        let matching_partitions = partitions
            .iter()
            .copied()
            .enumerate()
            .filter(|(_, partition)| predicate(partition));
        let positions: Vec<usize> = matching_partitions.map(|(position, _)| position).collect();
        (!positions.is_empty()).then(|| Arc {
            radius: "97.5",
            class: class.to_owned(),
            dashes: dash_array(&positions),
        })
    };

    let moving_arc = arc_where("moves", |partition| {
        worst_health(partition) == Health::Whole && partition.next.is_some()
    });
    let under_replicated_arc = arc_where("below", |partition| {
        worst_health(partition) == Health::Below
    });
    let unavailable_arc = arc_where("lost", |partition| worst_health(partition) == Health::Lost);
    [moving_arc, under_replicated_arc, unavailable_arc]
        .into_iter()
        .flatten()
        .collect()
}

/// Returns the worse of a partition's two health states: the one for strict buckets, whose reads
/// see every acknowledged write, and the one for weak buckets.
pub fn worst_health(partition: &PartitionView) -> Health {
    let has_health = |health| [&partition.strict, &partition.weak].contains(&&Some(health));
    if has_health(ReplicaHealth::Lost) {
        Health::Lost
    } else if has_health(ReplicaHealth::Below) {
        Health::Below
    } else {
        Health::Whole
    }
}

fn wedges(partitions: &[&PartitionView], names: &BTreeMap<NodeId, String>) -> Vec<Wedge> {
    let name_of = |node_id: &NodeId| {
        names
            .get(node_id)
            .cloned()
            .unwrap_or_else(|| node_id.to_string())
    };
    let wedge = |(position, partition): (usize, &PartitionView)| {
        let owner_names: Vec<_> = partition
            .current
            .owners
            .iter()
            .take(BAND_RADII.len())
            .map(name_of)
            .collect();
        let mut title = format!("{}: {}", partition.id.0, owner_names.join(", "));

        let status_suffix = match worst_health(partition) {
            Health::Lost => "; not available",
            Health::Below => "; a copy is missing",
            Health::Whole if partition.next.is_some() => "; being copied",
            Health::Whole => "",
        };
        title.push_str(status_suffix);
        Wedge {
            id: partition.id.0,
            title,
            degrees: start_degrees(position),
        }
    };
    partitions.iter().copied().enumerate().map(wedge).collect()
}

/// Returns the angle at which the partition at `position` begins. Each partition takes 360/256
/// degrees.
fn start_degrees(position: usize) -> String {
    let thousandths = position * 360_000 / PARTITIONS;
    let text = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Builds a `stroke-dasharray` with one dash for each run of consecutive `positions`, which must be
/// sorted. The dash and gap lengths add up to 256, so they cover the circle exactly once.
///
/// The list always ends with a gap, because SVG would repeat a list of odd length with dashes and
/// gaps swapped.
fn dash_array(positions: &[usize]) -> String {
    let mut text = String::new();
    let mut previous_end = 0;
    let mut remaining_positions = positions;
    let mut is_first_run = true;

    while let Some(&run_start) = remaining_positions.first() {
        let run_length = remaining_positions
            .iter()
            .zip(run_start..)
            .take_while(|(position, expected)| **position == *expected)
            .count();

        if is_first_run && run_start > 0 {
            text.push('0');
        }
        let gap_text = if is_first_run && run_start == 0 {
            String::new()
        } else {
            format!(" {} ", run_start - previous_end)
        };
        let _write_result = write!(text, "{gap_text}{run_length}");

        previous_end = run_start + run_length;
        remaining_positions = remaining_positions.get(run_length..).unwrap_or_default();
        is_first_run = false;
    }

    let _write_result = write!(text, " {}", PARTITIONS - previous_end);
    text
}

#[cfg(test)]
mod tests {
    use super::{dash_array, start_degrees};

    #[test]
    fn each_run_is_one_dash_and_the_lengths_add_up_to_the_circle() {
        assert_eq!(dash_array(&[0, 1, 2, 9]), "3 6 1 246");
        assert_eq!(dash_array(&[4, 5, 255]), "0 4 2 249 1 0");
        assert_eq!(dash_array(&(0..256).collect::<Vec<_>>()), "256 0");
        for positions in [&[0, 1, 2, 9][..], &[4, 5, 255], &[255], &[0]] {
            let lengths: Vec<usize> = dash_array(positions)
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
    fn each_position_advances_by_one_256th_of_the_circle() {
        assert_eq!(
            [
                start_degrees(0),
                start_degrees(1),
                start_degrees(64),
                start_degrees(255)
            ],
            ["0", "1.406", "90", "358.593"]
        );
    }
}
