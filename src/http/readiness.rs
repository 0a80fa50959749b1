//! Decides whether a load balancer should send requests to this node.

use axum::http::StatusCode;

use crate::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::control::part::Drain;
use ringfort_proto::privacy::mark_private;

/// The response body of a successful readiness probe.
pub const READY_BODY: &str = "ready\n";

/// Fails if this node should receive no requests. The error is a 503 that states the reason.
pub fn check_ready(node: &Node) -> Result<(), Problem> {
    let fail_with_503 =
        |code, detail: String| Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, code, detail));

    node.control.check_membership()?;

    if node.stopping.has_begun() {
        fail_with_503("draining", "this node is stopping; use another".to_owned())
    } else if let Some(Drain { reason, .. }) = node.cluster.active_drain() {
        let detail = format!(
            "this node is drained ({}); it answers, but use another",
            mark_private(&reason)
        );
        fail_with_503("draining", detail)
    } else if !node.cluster.is_serving() || !node.cluster.has_seen_majority() {
        let detail = match node
            .durability
            .loss_view()
            .map(|loss| (loss.cause, loss.refilled_partitions, loss.total_partitions))
        {
            Some((Some(cause), refilled_count, total_count)) => format!(
                "this node gets back what it lost ({cause}): {refilled_count} of {total_count} partitions are merged; use another"
            ),
            Some((None, ..)) => {
                "this node asks the others whether it has lost anything; use another".to_owned()
            }
            None => "this node has not caught up with its cluster; use another".to_owned(),
        };
        fail_with_503("recovering", detail)
    } else if let unreachable_nodes = node.cluster.unreachable_nodes_blocking_quorum()
        && !unreachable_nodes.is_empty()
    {
        let names: Vec<String> = unreachable_nodes
            .iter()
            .map(|node| format!("machine {node}"))
            .collect();
        let detail = format!(
            "this node does not reach {}, which the others do: it refuses requests that others take; use another",
            names.join(" and ")
        );
        fail_with_503("no_quorum", detail)
    } else {
        // This comes last, so that the code `standby` also says that the node is otherwise ready.
        Ok(node.control.check_site_is_open()?)
    }
}
