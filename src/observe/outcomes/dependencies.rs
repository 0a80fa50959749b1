//! The dependency graph of a cluster's components, used to trace failures to their cause. An export
//! is a function of the deployed app. The app uses the export that handles HTTP requests. An export
//! uses external servers, stored objects, buckets and documents. A queue, task or sink uses the
//! export that does its work. Nodes exchange this graph as JSON.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_proto::resource::{Resource, ResourceKind};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Dependencies {
    /// Pairs `(user, used)`: the first component depends on the second.
    pub uses: BTreeSet<(Resource, Resource)>,
    /// Pairs of an export and a bucket or queue that the export writes but does not read. These
    /// pairs are also in `uses`.
    #[serde(default)]
    pub fills: BTreeSet<(Resource, Resource)>,
    pub errors: Vec<RecentError>,
    #[serde(default)]
    pub obstacles: Vec<BlockingCondition>,
}

/// A condition that blocks a component without causing errors, such as a hung worker. It is
/// reported only if the component's throughput has fallen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockingCondition {
    pub resource: Resource,
    pub text: String,
    /// The advice for the operator.
    pub to_do: String,
}

/// An error of an export, a server, a source or a task. It contains no data from devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecentError {
    /// The component that has failed, followed by the components that use it.
    pub resources: Vec<Resource>,
    pub reason: String,
    /// The number of occurrences in the error's current streak. A long pause ends a streak.
    pub count: u64,
    /// The seconds since the error last occurred.
    pub age_s: u64,
}

impl Dependencies {
    pub fn merge(graphs: impl IntoIterator<Item = Self>) -> Self {
        let mut merged = Self::default();
        for graph in graphs {
            merged.uses.extend(graph.uses);
            merged.fills.extend(graph.fills);
            merged.obstacles.extend(graph.obstacles);

            for error in graph.errors {
                let is_same = |existing: &&mut RecentError| {
                    existing.reason == error.reason
                        && existing.resources.first() == error.resources.first()
                };
                match merged.errors.iter_mut().find(is_same) {
                    Some(existing) => {
                        existing.count += error.count;
                        existing.age_s = existing.age_s.min(error.age_s);
                    }
                    None => merged.errors.push(error),
                }
            }
        }
        merged
    }

    pub fn dependencies_of<'d>(&'d self, user: &'d Resource) -> impl Iterator<Item = &'d Resource> {
        self.uses
            .iter()
            .filter(move |(component, _)| component == user)
            .map(|(_, used)| used)
    }

    pub fn users_of<'d>(&'d self, used: &'d Resource) -> impl Iterator<Item = &'d Resource> {
        self.uses
            .iter()
            .filter(move |(_, component)| component == used)
            .map(|(user, _)| user)
    }

    /// The exports that write to `bucket` without reading it.
    pub fn writers_of<'d>(&'d self, bucket: &'d Resource) -> impl Iterator<Item = &'d Resource> {
        self.fills
            .iter()
            .filter(move |(_, written_bucket)| written_bucket == bucket)
            .map(|(export, _)| export)
    }

    pub fn contains(&self, component: &Resource) -> bool {
        self.uses
            .iter()
            .any(|(user, used)| user == component || used == component)
    }

    /// A component and everything that a call to it depends on, directly or indirectly. The search
    /// does not continue past a queue (whose kind is `Bucket`), because enqueuing a job does not
    /// wait for the worker.
    pub fn reachable_from(&self, component: &Resource) -> BTreeSet<Resource> {
        let mut reachable = BTreeSet::new();
        let mut pending = vec![component];
        while let Some(next) = pending.pop() {
            if reachable.insert(next.clone()) && next.kind != ResourceKind::Bucket {
                pending.extend(self.dependencies_of(next));
            }
        }
        reachable
    }
}
