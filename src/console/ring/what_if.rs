//! The *What if…* panel of the ring page. It simulates adding a machine, losing a machine, or
//! changing a machine's weight (its relative share of the partitions).
//!
//! The scenario is encoded in the URL, so that users can share it as a link.

use crate::show;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{NAME_BYTES_MAX, NODE_WEIGHT_DEFAULT, NODE_WEIGHT_MAX};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::query::bad_parameter;
use ringfort_node::Node;
use ringfort_proto::cluster::ring::layout::Candidate;
use ringfort_proto::cluster::ring::survives::FaultTolerance;
use ringfort_proto::cluster::ring::what_if::{ChangeOutcome, RingChange};

/// The query parameters that describe a scenario.
pub const QUERY_PARAMETERS: [&str; 4] = ["if", "machine", "zone", "share"];

/// The values of the panel's form fields, and the result of the simulation.
pub struct WhatIf {
    pub change: RingChange,
    /// The machine that is lost, or whose weight changes.
    pub machine: NodeId,
    /// The zone of the added machine.
    pub zone: String,
    pub weight: u32,
    /// The machines that own partitions: each machine's id, its name, and a [`Candidate`] with its
    /// zone and weight.
    pub machines: Vec<(NodeId, String, Candidate)>,
    /// Whether the URL describes a scenario.
    pub is_requested: bool,
    pub outcome: Option<ChangeOutcome>,
}

impl WhatIf {
    /// Parses the scenario from a URL's query, and simulates it.
    pub fn from_query(node: &Node, query: &Query) -> Result<Self, Problem> {
        let change_kind = query.text("if")?.unwrap_or("lost");
        let zone = query.text("zone")?.unwrap_or("default").to_owned();
        if zone.len() > NAME_BYTES_MAX {
            return Err(bad_parameter(
                "zone",
                format!("at most {NAME_BYTES_MAX} bytes"),
            ));
        }

        let weight = query.number("share")?.unwrap_or(NODE_WEIGHT_DEFAULT);
        if weight > NODE_WEIGHT_MAX {
            return Err(bad_parameter("share", format!("0 to {NODE_WEIGHT_MAX}")));
        }

        let machines = node.ring.owners_with_weights();
        let first_machine_id = machines.first().map_or(NodeId(1), |(node_id, ..)| *node_id);
        let machine = query.number("machine")?.map_or(first_machine_id, NodeId);
        let change = match change_kind {
            "added" => RingChange::Join(Candidate {
                zone: zone.clone(),
                weight,
            }),
            "lost" => RingChange::Lose(machine),
            "share" => RingChange::Weigh(machine, weight),
            _ => return Err(bad_parameter("if", "not one of: added, lost, share")),
        };

        let is_requested = query.text("if")?.is_some();
        let outcome = if is_requested {
            node.ring.simulate_change(&change)
        } else {
            None
        };
        Ok(Self {
            change,
            machine,
            zone,
            weight,
            machines,
            is_requested,
            outcome,
        })
    }
}

/// Describes how many machines the cluster can lose.
pub fn describe_tolerance(fault_tolerance: &FaultTolerance) -> String {
    let margins = fault_tolerance.strict.or(fault_tolerance.weak);
    match margins.and_then(|margins| margins.machines.tolerated_failures) {
        None => "none: some requests would be refused".to_owned(),
        Some(0) => "no machine".to_owned(),
        Some(machine_count) => format!(
            "any {}",
            show::plural(machine_count as u64, "machine", "machines")
        ),
    }
}
