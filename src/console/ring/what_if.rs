//! *What if…* on the page of the ring: a machine is added, lost, or gets another share. The
//! question is in the address, so that it can be sent to somebody; nothing changes.

use crate::show;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{NAME_BYTES_MAX, NODE_WEIGHT_DEFAULT, NODE_WEIGHT_MAX};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::query::bad_parameter;
use ringfort_node::Node;
use ringfort_proto::cluster::ring::layout::Candidate;
use ringfort_proto::cluster::ring::survives::Survives;
use ringfort_proto::cluster::ring::what_if::{Change, Outcome};

/// What a question consists of.
pub const PARAMETERS: [&str; 4] = ["if", "machine", "zone", "share"];

/// The panel.
pub struct WhatIf {
    pub what: String,
    pub machine: NodeId,
    pub zone: String,
    pub share: u32,
    /// Those that own something, with their names.
    pub machines: Vec<(NodeId, String, Candidate)>,
    /// Whether anything was asked.
    pub is_asked: bool,
    pub outcome: Option<Outcome>,
}

impl WhatIf {
    /// What a query asks.
    pub fn of(node: &Node, query: &Query) -> Result<Self, Problem> {
        let what = query.text("if")?.unwrap_or("lost").to_owned();
        let zone = query.text("zone")?.unwrap_or("default").to_owned();
        if zone.len() > NAME_BYTES_MAX {
            return Err(bad_parameter(
                "zone",
                format!("at most {NAME_BYTES_MAX} bytes"),
            ));
        }
        let share = query.number("share")?.unwrap_or(NODE_WEIGHT_DEFAULT);
        if share > NODE_WEIGHT_MAX {
            return Err(bad_parameter("share", format!("0 to {NODE_WEIGHT_MAX}")));
        }
        let machines = node.ring.owners_with_shares();
        let first = machines.first().map_or(NodeId(1), |(node, ..)| *node);
        let machine = query.number("machine")?.map_or(first, NodeId);
        let change = match what.as_str() {
            "added" => Change::Join(Candidate {
                zone: zone.clone(),
                weight: share,
            }),
            "lost" => Change::Lose(machine),
            "share" => Change::Weigh(machine, share),
            _ => return Err(bad_parameter("if", "not one of: added, lost, share")),
        };
        let is_asked = query.text("if")?.is_some();
        let outcome = is_asked.then(|| node.ring.what_if(&change)).flatten();
        Ok(Self {
            what,
            machine,
            zone,
            share,
            machines,
            is_asked,
            outcome,
        })
    }
}

/// How many machines may be lost.
pub fn machines(survives: &Survives) -> String {
    match survives
        .strict
        .or(survives.weak)
        .and_then(|margins| margins.machines.left)
    {
        None => "none: some requests would be refused".to_owned(),
        Some(0) => "no machine".to_owned(),
        Some(left) => format!("any {}", show::plural(left as u64, "machine", "machines")),
    }
}
