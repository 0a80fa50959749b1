//! Computes a minimum-cost flow through a small graph, using successive shortest paths with vertex
//! potentials. Each round saturates all paths that have the lowest cost. Costs must not be
//! negative. In a tie, the edge that was added first wins.
//!
//! Source: Ahuja, Magnanti, Orlin, Network Flows (1993) §9.7 and §9.8.
#![expect(
    clippy::indexing_slicing,
    reason = "every index is one that the graph gave out itself"
)]

use std::cmp::Reverse;
use std::collections::BinaryHeap;

#[derive(Default)]
pub(super) struct FlowNetwork {
    /// For each vertex, the indexes of its outgoing edges.
    outgoing_edges: Vec<Vec<usize>>,
    /// Each edge has an even index, and its reverse edge has the next index.
    edges: Vec<Edge>,
}

struct Edge {
    to: usize,
    /// The residual capacity: the units of flow that the edge can still carry.
    capacity: usize,
    cost: i64,
}

impl FlowNetwork {
    pub(super) fn add_vertex(&mut self) -> usize {
        self.outgoing_edges.push(Vec::new());
        self.outgoing_edges.len() - 1
    }

    pub(super) fn add_edge(&mut self, from: usize, to: usize, capacity: usize, cost: u64) -> usize {
        let edge = self.edges.len();
        let cost = i64::try_from(cost).unwrap_or(i64::MAX);
        self.edges.push(Edge { to, capacity, cost });
        self.edges.push(Edge {
            to: from,
            capacity: 0,
            cost: -cost,
        });
        self.outgoing_edges[from].push(edge);
        self.outgoing_edges[to].push(edge + 1);
        edge
    }

    /// Sends one unit along a source-to-sink path, if every edge of the path has zero cost and
    /// remaining capacity. `path` holds edge indexes. Sending such units in advance leaves less
    /// work for [`send_max_flow`](Self::send_max_flow).
    pub(super) fn try_send_zero_cost(&mut self, path: &[usize]) {
        if path
            .iter()
            .all(|&edge| self.edges[edge].capacity > 0 && self.edges[edge].cost == 0)
        {
            for &edge in path {
                self.send_one_unit(edge);
            }
        }
    }

    fn send_one_unit(&mut self, edge: usize) {
        self.edges[edge].capacity -= 1;
        self.edges[edge ^ 1].capacity += 1;
    }

    pub(super) fn is_saturated(&self, edge: usize) -> bool {
        self.edges[edge].capacity == 0
    }

    /// Sends the maximum flow from `source` to `sink`, at the least cost.
    pub(super) fn send_max_flow(&mut self, source: usize, sink: usize) {
        let mut potentials = vec![0; self.outgoing_edges.len()];
        while self.update_potentials(source, sink, &mut potentials) {
            while let Some(path) = self.shortest_path(source, sink, &potentials) {
                for edge in path {
                    self.send_one_unit(edge);
                }
            }
        }
    }

    fn reduced_cost(&self, from: usize, edge: &Edge, potentials: &[i64]) -> i64 {
        edge.cost + potentials[from] - potentials[edge.to]
    }

    /// Adds each vertex's distance from the source to its potential, capped at the sink's distance.
    /// Returns whether the sink is reachable.
    fn update_potentials(&self, source: usize, sink: usize, potentials: &mut [i64]) -> bool {
        let mut distances = vec![i64::MAX; self.outgoing_edges.len()];
        distances[source] = 0;
        let mut queue = BinaryHeap::from([Reverse((0, source))]);

        while let Some(Reverse((distance, vertex))) = queue.pop() {
            if distance > distances[vertex] {
                continue;
            }
            for &edge in &self.outgoing_edges[vertex] {
                let edge = &self.edges[edge];
                let new_distance =
                    distance.saturating_add(self.reduced_cost(vertex, edge, potentials));
                if edge.capacity > 0 && new_distance < distances[edge.to] {
                    distances[edge.to] = new_distance;
                    queue.push(Reverse((new_distance, edge.to)));
                }
            }
        }

        let sink_distance = distances[sink];
        if sink_distance == i64::MAX {
            return false;
        }

        for (potential, distance) in potentials.iter_mut().zip(distances) {
            *potential += distance.min(sink_distance);
        }
        true
    }

    /// Returns a cheapest path from the source to the sink that has remaining capacity. After
    /// `update_potentials`, a path is cheapest if all its edges have a reduced cost of 0. The edges
    /// are returned in reverse order, starting at the sink.
    fn shortest_path(&self, source: usize, sink: usize, potentials: &[i64]) -> Option<Vec<usize>> {
        let mut incoming_edges = vec![None; self.outgoing_edges.len()];
        let mut stack = vec![source];
        while let Some(vertex) = stack.pop() {
            for &edge_index in self.outgoing_edges[vertex].iter().rev() {
                let edge = &self.edges[edge_index];
                let is_unvisited = edge.to != source && incoming_edges[edge.to].is_none();
                if is_unvisited
                    && edge.capacity > 0
                    && self.reduced_cost(vertex, edge, potentials) == 0
                {
                    incoming_edges[edge.to] = Some(edge_index);
                    stack.push(edge.to);
                }
            }
        }

        let mut path = Vec::new();
        let mut current_vertex = sink;
        while current_vertex != source {
            let edge = incoming_edges[current_vertex]?;
            path.push(edge);
            current_vertex = self.edges[edge ^ 1].to;
        }
        Some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::FlowNetwork;

    #[test]
    fn the_total_cost_is_minimal_even_if_a_greedy_choice_must_be_undone() {
        let mut flow = FlowNetwork::default();
        let [source, sink, a, b, x, y] = std::array::from_fn(|_| flow.add_vertex());
        for left in [a, b] {
            flow.add_edge(source, left, 1, 0);
        }
        let a_to_x = flow.add_edge(a, x, 1, 0);
        let a_to_y = flow.add_edge(a, y, 1, 2);
        let b_to_x = flow.add_edge(b, x, 1, 1);
        let b_to_y = flow.add_edge(b, y, 1, 9);
        for right in [x, y] {
            flow.add_edge(right, sink, 1, 0);
        }
        flow.send_max_flow(source, sink);
        let is_used = [a_to_x, a_to_y, b_to_x, b_to_y].map(|edge| flow.is_saturated(edge));
        assert_eq!(is_used, [false, true, true, false]);
    }
}
