//! The background tasks that run as long as the node does. Each is restarted after a panic.

use crate::{Node, worker};

/// Starts them all.
pub fn keep_all(node: &Node) {
    kept("ring", node, Node::keep_ring);
    kept("views", node, Node::follow_views);
    kept("surveys", node, Node::keep_surveyed);
    kept("repair", node, Node::keep_repaired);
    kept("events", node, Node::keep_events);
    kept("standing", node, Node::keep_durability);
    kept("tombstones", node, Node::keep_purged);
    kept("clock", node, Node::keep_clock);
    kept("backups", node, Node::keep_backups);
    kept("black box", node, Node::keep_blackbox);
    kept("operators", node, Node::keep_operators);
    kept("updates", node, Node::keep_updates);
    kept("tasks", node, Node::keep_tasks);
    kept("mail", node, Node::keep_mail);
    kept("snmp", node, Node::keep_snmp);
}

fn kept<F>(name: &'static str, node: &Node, run: impl Fn(Node) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    let node = node.clone();
    worker::keep(name, move || run(node.clone()));
}
