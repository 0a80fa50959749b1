//! Records the resources that each export of the app uses, and its recent errors. The diagnostics
//! follow these dependencies to trace a failure to its cause.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::manifest::Manifest;
use crate::messages::SERVER_PATH_PREFIX;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::outcomes::HANDLER;
use ringfort_observe::outcomes::dependencies::RecentError;
use ringfort_proto::app::export_of;
use ringfort_proto::resource::ResourceKind::{Bucket, Class, Document, Export, Server, Sink, Task};
use ringfort_proto::resource::{Resource, ResourceKind};

/// An error that has not recurred for this long is forgotten. This exceeds the longest back-off of
/// a timer.
const ERROR_RETENTION: Duration = Duration::from_secs(15 * 60);
const ERRORS_MAX: usize = 64;

/// The resources that each export has used since its version started. Only names from the manifest
/// are recorded, which bounds the size.
#[derive(Default)]
pub(crate) struct Uses(BTreeMap<String, Vec<ResourceUse>>);

struct ResourceUse {
    resource: Resource,
    has_read: bool,
}

/// The occurrences of each error, by component and text.
#[derive(Default)]
pub(crate) struct RecentErrors(BTreeMap<(Resource, String), Occurrences>);

struct Occurrences {
    count: u64,
    first: WallTime,
    last: Instant,
}

impl Uses {
    /// Records a nested request. It allocates only for the first use of a resource.
    pub(crate) fn record(
        &mut self,
        manifest: &Manifest,
        export: &str,
        (method, path): (&str, &str),
    ) {
        let mut segments = path.split(['/', '?']).skip(2);
        let server = path
            .strip_prefix(SERVER_PATH_PREFIX)
            .and_then(|target| target.split(' ').next());
        let (kind, name) = match (server, segments.next(), segments.next()) {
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

    /// Records a method's put, which does not pass through [`Self::record`] as a nested request.
    pub(crate) fn record_put(&mut self, manifest: &Manifest, export: &str, bucket: &str) {
        if manifest.buckets.contains_key(bucket) {
            self.add(export, (Bucket, bucket), false);
        }
    }

    fn add(&mut self, export: &str, (kind, name): (ResourceKind, &str), has_read: bool) {
        let mut used = self.0.get_mut(export).into_iter().flatten();
        match used.find(|it| it.resource.kind == kind && it.resource.name == name) {
            Some(known) => known.has_read |= has_read,
            None => self
                .0
                .entry(export.to_owned())
                .or_default()
                .push(ResourceUse {
                    resource: kind.named(name),
                    has_read,
                }),
        }
    }

    /// Pairs each export with the buckets and queues that it has written but never read.
    pub(crate) fn fills(&self) -> BTreeSet<(Resource, Resource)> {
        let mut fills = BTreeSet::new();
        for (export, uses) in &self.0 {
            for usage in uses {
                if usage.resource.kind == Bucket && !usage.has_read {
                    fills.insert((Export.named(export), usage.resource.clone()));
                }
            }
        }
        fills
    }

    pub(crate) fn documents_of(&self, export: &str) -> impl Iterator<Item = Resource> {
        self.0
            .get(export)
            .into_iter()
            .flatten()
            .map(|it| &it.resource)
            .filter(|it| it.kind == Document)
            .cloned()
    }

    /// The recorded uses, and those that follow from the manifest and the app's methods.
    pub(crate) fn with_declared<'m>(
        &self,
        manifest: &Manifest,
        methods: impl Iterator<Item = &'m String>,
    ) -> BTreeSet<(Resource, Resource)> {
        let mut uses = BTreeSet::from([(Resource::APP, Export.named(HANDLER))]);
        for (export, used) in &self.0 {
            for usage in used {
                uses.insert((Export.named(export), usage.resource.clone()));
            }
        }

        for export in methods {
            let Some((class, method)) = export.split_once('.') else {
                continue;
            };
            let dependent = if method == "wake" {
                Class.named(class)
            } else {
                Resource::OBJECTS
            };
            uses.insert((dependent, Export.named(export)));
            if let Some(declared) = manifest.objects.get(class) {
                uses.insert((Export.named(export), Bucket.named(&declared.bucket)));
            }
        }

        for (name, queue) in &manifest.queues {
            if let Some(settings) = queue.worker_settings() {
                uses.insert((Bucket.named(name), Export.named(&settings.export)));
            }
        }
        for (name, task) in &manifest.tasks {
            if let Some(export) = task.call.as_deref().and_then(export_of) {
                uses.insert((Task.named(name), Export.named(export)));
            }
        }
        for (name, sink) in &manifest.sinks {
            if let Some(export) = export_of(&sink.to) {
                uses.insert((Sink.named(name), Export.named(export)));
            }
        }
        uses
    }
}

impl RecentErrors {
    pub(crate) fn record(&mut self, component: Resource, text: String) {
        let now = time::mono();
        self.0.retain(|_, it| now < it.last + ERROR_RETENTION);

        let key = (component, text);
        if self.0.len() < ERRORS_MAX || self.0.contains_key(&key) {
            let occurrences = self.0.entry(key).or_insert_with(|| Occurrences {
                count: 0,
                first: WallTime::now(),
                last: now,
            });
            occurrences.count += 1;
            occurrences.last = now;
        }
    }

    /// Returns the handler or method with the most frequent error of the last five minutes, and the
    /// time at which that error first occurred.
    pub(crate) fn worst_call(&self) -> Option<(&Resource, WallTime)> {
        let current = self.0.iter().filter(|((export, _), occurrences)| {
            (export.name == HANDLER || export.name.contains('.'))
                && occurrences.last.elapsed() < ERROR_RETENTION / 3
        });
        current
            .max_by_key(|(_, occurrences)| occurrences.count)
            .map(|((export, _), occurrences)| (export, occurrences.first))
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = RecentError> {
        let recent = self
            .0
            .iter()
            .filter(|(_, it)| it.last.elapsed() < ERROR_RETENTION);
        recent.map(
            |((component, text), Occurrences { count, last, .. })| RecentError {
                resources: vec![component.clone()],
                reason: text.clone(),
                count: *count,
                age_s: last.elapsed().as_secs(),
            },
        )
    }
}
