//! The background tasks that run as long as the node does. Each is restarted after a panic.

use crate::control::Control;
use crate::diagnostics::availability::Availability;
use crate::documents::DocumentService;
use crate::indexes::Indexes;
use crate::kv::backup::Backups;
use crate::presence::Presence;
use crate::settings::Configuration;
use crate::sinks::SinkService;
use crate::site::SiteService;
use crate::tasks::TaskService;
use crate::{Node, worker};

/// Starts them all.
pub fn keep_all(node: &Node) {
    kept("ring", node, Node::keep_ring);
    kept("views", node.control(), Control::follow_views);
    kept("settings", node.configuration(), Configuration::run);
    kept("availability", node.availability(), Availability::run);
    kept("surveys", node, Node::keep_surveyed);
    kept("repair", node, Node::keep_repaired);
    kept("events", node, Node::keep_events);
    kept("standing", node, Node::keep_durability);
    kept("tombstones", node, Node::keep_purged);
    kept("clock", node, Node::keep_clock);
    kept("backups", node.backups(), Backups::run);
    kept("black box", node, Node::keep_blackbox);
    kept("operators", node, Node::keep_operators);
    kept("updates", node, Node::keep_updates);
    kept("tasks", node.tasks(), TaskService::run);
    kept("documents", node.documents(), DocumentService::run);
    kept("indexes", node.indexes(), Indexes::run);
    kept("presence", node.presence(), Presence::run);
    kept("sinks", node.sinks(), SinkService::run);
    kept("site", node.site(), SiteService::run);
    kept("mail", node, Node::keep_mail);
    kept("snmp", node, Node::keep_snmp);
}

fn kept<S, F>(name: &'static str, subsystem: &S, run: impl Fn(S) -> F + Send + 'static)
where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let subsystem = subsystem.clone();
    worker::keep(name, move || run(subsystem.clone()));
}
