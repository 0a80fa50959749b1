//! The dependency graph of a cluster's components, used to trace failures to their cause. Nodes
//! exchange the graph as JSON. An *export* is a function that the deployed app exports. The graph
//! has these edges:
//!
//! - The app uses the export that handles HTTP requests.
//! - An export uses external servers, stored objects, buckets and documents.
//! - A queue, task or sink uses the export that does its work.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_proto::resource::{Resource, ResourceKind};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Dependencies {
    /// Pairs `(dependent, dependency)`: the first component uses the second.
    pub uses: BTreeSet<(Resource, Resource)>,
    /// Pairs `(export, bucket or queue)` in which the export only writes, and never reads. These
    /// pairs are also in `uses`.
    #[serde(default)]
    #[serde(rename = "fills")]
    pub write_only_uses: BTreeSet<(Resource, Resource)>,
    pub errors: Vec<RecentError>,
    #[serde(default)]
    #[serde(rename = "obstacles")]
    pub blocking_conditions: Vec<BlockingCondition>,
}

/// A condition that blocks a component without causing errors, such as a hung worker. It is
/// reported only if the component's throughput has fallen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockingCondition {
    pub resource: Resource,
    pub text: String,
    /// The advice for the operator.
    #[serde(rename = "to_do")]
    pub advice: String,
}

/// A recent error in an app function, an external server, an import source or a task. It contains
/// no data that client devices have sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecentError {
    /// The component that has failed, followed by the components that use it.
    pub resources: Vec<Resource>,
    pub reason: String,
    /// The number of occurrences. The count resets after 15 minutes without the error. For an
    /// import source or a task, each reporting machine contributes only 1.
    pub count: u64,
    /// The seconds since the error last occurred.
    pub age_s: u64,
}

impl Dependencies {
    pub fn merge(graphs: impl IntoIterator<Item = Self>) -> Self {
        let mut merged_graph = Self::default();
        for graph in graphs {
            merged_graph.uses.extend(graph.uses);
            merged_graph.write_only_uses.extend(graph.write_only_uses);
            merged_graph
                .blocking_conditions
                .extend(graph.blocking_conditions);

            for error in graph.errors {
                let is_same = |existing_error: &&mut RecentError| {
                    existing_error.reason == error.reason
                        && existing_error.resources.first() == error.resources.first()
                };
                match merged_graph.errors.iter_mut().find(is_same) {
                    Some(existing_error) => {
                        existing_error.count += error.count;
                        existing_error.age_s = existing_error.age_s.min(error.age_s);
                    }
                    None => merged_graph.errors.push(error),
                }
            }
        }
        merged_graph
    }

    pub fn dependencies_of<'d>(
        &'d self,
        dependent: &'d Resource,
    ) -> impl Iterator<Item = &'d Resource> {
        self.uses
            .iter()
            .filter(move |(component, _)| component == dependent)
            .map(|(_, dependency)| dependency)
    }

    pub fn dependents_of<'d>(
        &'d self,
        dependency: &'d Resource,
    ) -> impl Iterator<Item = &'d Resource> {
        self.uses
            .iter()
            .filter(move |(_, component)| component == dependency)
            .map(|(dependent, _)| dependent)
    }

    /// The exports that write to `bucket` without reading it.
    pub fn write_only_users_of<'d>(
        &'d self,
        bucket: &'d Resource,
    ) -> impl Iterator<Item = &'d Resource> {
        self.write_only_uses
            .iter()
            .filter(move |(_, written_bucket)| written_bucket == bucket)
            .map(|(export, _)| export)
    }

    pub fn contains(&self, component: &Resource) -> bool {
        self.uses
            .iter()
            .any(|(dependent, dependency)| dependent == component || dependency == component)
    }

    /// Returns `component` and all its direct and indirect dependencies. The search stops at
    /// queues, which have the kind `Bucket` in this graph. A queue's worker is not followed,
    /// because enqueuing a job does not wait for the worker.
    pub fn reachable_from(&self, component: &Resource) -> BTreeSet<Resource> {
        let mut reachable = BTreeSet::new();
        let mut pending = vec![component];
        while let Some(current) = pending.pop() {
            if reachable.insert(current.clone()) && current.kind != ResourceKind::Bucket {
                pending.extend(self.dependencies_of(current));
            }
        }
        reachable
    }
}
