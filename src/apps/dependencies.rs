//! Records the app's recent errors, and which resources (such as buckets and external servers) each
//! export uses. An export is a function or method that the app's JavaScript code exports. The
//! diagnostics follow these dependencies to trace a failure to its cause.
//!
//! A stored object is a persistent instance of one of the app's classes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::manifest::Manifest;
use crate::messages::SERVER_PATH_PREFIX;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::outcomes::HTTP_HANDLER_EXPORT;
use ringfort_observe::outcomes::dependencies::RecentError;
use ringfort_proto::app::export_name_of;
use ringfort_proto::resource::ResourceKind::{Bucket, Class, Document, Export, Server, Sink, Task};
use ringfort_proto::resource::{Resource, ResourceKind};

/// An error is forgotten if it has not recurred for this long. This period exceeds the longest
/// retry delay of a stored object's timer, so a failing timer's error stays listed between retries.
const ERROR_RETENTION: Duration = Duration::from_secs(15 * 60);
const ERRORS_MAX: usize = 64;

/// The resources that each export has used since this version of the app started. Only resources
/// that the manifest declares are recorded, which bounds the size.
#[derive(Default)]
pub(crate) struct ResourceUses(BTreeMap<String, Vec<ResourceUse>>);

struct ResourceUse {
    resource: Resource,
    /// Whether the export has ever read the resource, as opposed to only writing it.
    has_read: bool,
}

/// The occurrences of each error, keyed by the failed component of the app and the error's text.
#[derive(Default)]
pub(crate) struct RecentErrors(BTreeMap<(Resource, String), Occurrences>);

struct Occurrences {
    count: u64,
    first_seen_at: WallTime,
    last_seen_at: Instant,
}

impl ResourceUses {
    /// Records the resource that a request from `export` accesses. The request is addressed to
    /// Ringfort's API or to an external server. Allocates memory only on the first use of a
    /// resource.
    pub(crate) fn record(
        &mut self,
        manifest: &Manifest,
        export: &str,
        (method, path): (&str, &str),
    ) {
        let mut path_segments = path.split(['/', '?']).skip(2);
        let server_name = path
            .strip_prefix(SERVER_PATH_PREFIX)
            .and_then(|target| target.split(' ').next());
        let (kind, name) = match (server_name, path_segments.next(), path_segments.next()) {
            (Some(name), ..) if manifest.servers.contains_key(name) => (Server, name),
            (None, Some("app"), _) => (Class, ""),
            (None, Some("documents"), Some(name)) if manifest.documents.contains_key(name) => {
                (Document, name)
            }
            (None, _, Some(name)) if manifest.buckets.contains_key(name) => (Bucket, name),
            _ => return,
        };

        self.add(export, (kind, name), method == "GET");
    }

    /// Records that a stored object's method has written to `bucket` with the JavaScript function
    /// `me.put`. Such a write is not sent as a request, so [`Self::record`] does not see it.
    pub(crate) fn record_put(&mut self, manifest: &Manifest, export: &str, bucket: &str) {
        if manifest.buckets.contains_key(bucket) {
            self.add(export, (Bucket, bucket), false);
        }
    }

    fn add(&mut self, export: &str, (kind, name): (ResourceKind, &str), is_read: bool) {
        let mut uses = self.0.get_mut(export).into_iter().flatten();
        match uses.find(|usage| usage.resource.kind == kind && usage.resource.name == name) {
            Some(usage) => usage.has_read |= is_read,
            None => self
                .0
                .entry(export.to_owned())
                .or_default()
                .push(ResourceUse {
                    resource: kind.named(name),
                    has_read: is_read,
                }),
        }
    }

    /// Returns an (export, bucket) pair for each bucket that an export has written but never read.
    /// Queues count as buckets.
    pub(crate) fn write_only_uses(&self) -> BTreeSet<(Resource, Resource)> {
        let mut pairs = BTreeSet::new();
        for (export, uses) in &self.0 {
            for usage in uses {
                if usage.resource.kind == Bucket && !usage.has_read {
                    pairs.insert((Export.named(export), usage.resource.clone()));
                }
            }
        }
        pairs
    }

    pub(crate) fn documents_used_by(&self, export: &str) -> impl Iterator<Item = Resource> {
        self.0
            .get(export)
            .into_iter()
            .flatten()
            .map(|usage| &usage.resource)
            .filter(|resource| resource.kind == Document)
            .cloned()
    }

    /// Returns all (dependent, dependency) pairs. They are derived from the recorded uses, from the
    /// manifest, and from those `export_names` that are methods of stored objects (`Class.method`).
    pub(crate) fn all_dependencies<'m>(
        &self,
        manifest: &Manifest,
        export_names: impl Iterator<Item = &'m String>,
    ) -> BTreeSet<(Resource, Resource)> {
        let mut dependencies = BTreeSet::from([(Resource::APP, Export.named(HTTP_HANDLER_EXPORT))]);
        for (export, export_uses) in &self.0 {
            for usage in export_uses {
                dependencies.insert((Export.named(export), usage.resource.clone()));
            }
        }

        for export in export_names {
            let Some((class, method)) = export.split_once('.') else {
                continue;
            };
            let dependent = if method == "wake" {
                Class.named(class)
            } else {
                Resource::ALL_OBJECTS
            };
            dependencies.insert((dependent, Export.named(export)));
            if let Some(object_class) = manifest.classes.get(class) {
                dependencies.insert((Export.named(export), Bucket.named(&object_class.bucket)));
            }
        }

        for (name, queue) in &manifest.queues {
            if let Some(settings) = queue.worker_settings() {
                dependencies.insert((Bucket.named(name), Export.named(&settings.export)));
            }
        }
        for (name, task) in &manifest.tasks {
            if let Some(export) = task.call.as_deref().and_then(export_name_of) {
                dependencies.insert((Task.named(name), Export.named(export)));
            }
        }
        for (name, sink) in &manifest.sinks {
            if let Some(export) = export_name_of(&sink.to) {
                dependencies.insert((Sink.named(name), Export.named(export)));
            }
        }
        dependencies
    }
}

impl RecentErrors {
    pub(crate) fn record(&mut self, component: Resource, error_text: String) {
        let now = time::mono();
        self.0
            .retain(|_, occurrences| now < occurrences.last_seen_at + ERROR_RETENTION);

        let key = (component, error_text);
        if self.0.len() < ERRORS_MAX || self.0.contains_key(&key) {
            let occurrences = self.0.entry(key).or_insert_with(|| Occurrences {
                count: 0,
                first_seen_at: WallTime::now(),
                last_seen_at: now,
            });
            occurrences.count += 1;
            occurrences.last_seen_at = now;
        }
    }

    /// Among the errors that have occurred in the last five minutes, finds the one with the highest
    /// total count. Returns its export and the time of its first occurrence. Only errors of the
    /// HTTP handler and of stored objects' methods are considered.
    pub(crate) fn export_with_most_frequent_error(&self) -> Option<(&Resource, WallTime)> {
        let recent_call_errors = self.0.iter().filter(|((export, _), occurrences)| {
            (export.name == HTTP_HANDLER_EXPORT || export.name.contains('.'))
                && occurrences.last_seen_at.elapsed() < ERROR_RETENTION / 3
        });
        recent_call_errors
            .max_by_key(|(_, occurrences)| occurrences.count)
            .map(|((export, _), occurrences)| (export, occurrences.first_seen_at))
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = RecentError> {
        let recent_errors = self
            .0
            .iter()
            .filter(|(_, occurrences)| occurrences.last_seen_at.elapsed() < ERROR_RETENTION);
        recent_errors.map(
            |(
                (component, text),
                Occurrences {
                    count,
                    last_seen_at,
                    ..
                },
            )| RecentError {
                resources: vec![component.clone()],
                reason: text.clone(),
                count: *count,
                age_s: last_seen_at.elapsed().as_secs(),
            },
        )
    }
}
