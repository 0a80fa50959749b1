//! Records which component of a site uses which. The app uses its handler; an export uses its
//! servers, objects, buckets and documents; and a queue, task or sink uses its export. Nodes
//! exchange this graph as JSON.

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
    pub obstacles: Vec<Obstacle>,
}

/// A condition that blocks a component without causing errors, such as a hung worker. It is
/// reported only if the component's throughput has fallen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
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
    /// How often the error has occurred without a long pause.
    pub count: u64,
    /// The seconds since the error last occurred.
    pub age_s: u64,
}

impl Dependencies {
    pub fn merge(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut merged = Self::default();
        for part in parts {
            merged.uses.extend(part.uses);
            merged.fills.extend(part.fills);
            merged.obstacles.extend(part.obstacles);

            for error in part.errors {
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

    pub fn used_by<'d>(&'d self, user: &'d Resource) -> impl Iterator<Item = &'d Resource> {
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
            .filter(move |(_, filled)| filled == bucket)
            .map(|(export, _)| export)
    }

    pub fn contains(&self, component: &Resource) -> bool {
        self.uses
            .iter()
            .any(|(user, used)| user == component || used == component)
    }

    /// A component and its transitive dependencies during a call. The search does not continue past
    /// a queue, because a put does not wait for the worker.
    pub fn reachable_from(&self, component: &Resource) -> BTreeSet<Resource> {
        let mut reachable = BTreeSet::new();
        let mut pending = vec![component];
        while let Some(next) = pending.pop() {
            if reachable.insert(next.clone()) && next.kind != ResourceKind::Bucket {
                pending.extend(self.used_by(next));
            }
        }
        reachable
    }
}
