//! Records what each export of the app uses, and its recent errors. The diagnostics trace failures
//! along these.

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

/// An error that has not recurred for this long is over. It exceeds the longest back-off of a
/// timer.
const ERROR_MEMORY: Duration = Duration::from_secs(15 * 60);
const ERRORS_MAX: usize = 64;

/// What each export has used since its version started. It holds only names from the manifest,
/// which bounds it.
#[derive(Default)]
pub(crate) struct Uses(BTreeMap<String, Vec<Use>>);

struct Use {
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

    /// Records a put of a method, which is no nested request.
    pub(crate) fn record_put(&mut self, manifest: &Manifest, export: &str, bucket: &str) {
        if manifest.buckets.contains_key(bucket) {
            self.add(export, (Bucket, bucket), false);
        }
    }

    fn add(&mut self, export: &str, (kind, name): (ResourceKind, &str), has_read: bool) {
        let mut used = self.0.get_mut(export).into_iter().flatten();
        match used.find(|it| it.resource.kind == kind && it.resource.name == name) {
            Some(known) => known.has_read |= has_read,
            None => self.0.entry(export.to_owned()).or_default().push(Use {
                resource: kind.named(name),
                has_read,
            }),
        }
    }

    /// Each export with the buckets and queues that it has only written.
    pub(crate) fn fills(&self) -> BTreeSet<(Resource, Resource)> {
        let all = self
            .0
            .iter()
            .flat_map(|(export, used)| used.iter().map(move |it| (export, it)));
        let written = all.filter(|(_, it)| it.resource.kind == Bucket && !it.has_read);
        written
            .map(|(export, it)| (Export.named(export), it.resource.clone()))
            .collect()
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
            uses.extend(
                used.iter()
                    .map(|it| (Export.named(export), it.resource.clone())),
            );
        }

        for export in methods {
            let Some((class, method)) = export.split_once('.') else {
                continue;
            };
            let user = if method == "wake" {
                Class.named(class)
            } else {
                Resource::OBJECTS
            };
            uses.insert((user, Export.named(export)));
            uses.extend(
                manifest
                    .objects
                    .get(class)
                    .map(|it| (Export.named(export), Bucket.named(&it.bucket))),
            );
        }

        for (name, queue) in &manifest.queues {
            uses.extend(
                queue
                    .worker_settings()
                    .map(|it| (Bucket.named(name), Export.named(&it.export))),
            );
        }
        for (name, task) in &manifest.tasks {
            uses.extend(
                task.call
                    .as_deref()
                    .and_then(export_of)
                    .map(|it| (Task.named(name), Export.named(it))),
            );
        }
        for (name, sink) in &manifest.sinks {
            uses.extend(export_of(&sink.to).map(|it| (Sink.named(name), Export.named(it))));
        }
        uses
    }
}

impl RecentErrors {
    pub(crate) fn record(&mut self, component: Resource, text: String) {
        let now = time::mono();
        self.0.retain(|_, it| now < it.last + ERROR_MEMORY);

        let key = (component, text);
        if self.0.len() < ERRORS_MAX || self.0.contains_key(&key) {
            let seen = self.0.entry(key).or_insert_with(|| Occurrences {
                count: 0,
                first: WallTime::now(),
                last: now,
            });
            seen.count += 1;
            seen.last = now;
        }
    }

    /// The handler or method with the most frequent error of the last minutes, and when that error
    /// first occurred.
    pub(crate) fn worst_call(&self) -> Option<(&Resource, WallTime)> {
        let current = self.0.iter().filter(|((export, _), it)| {
            (export.name == HANDLER || export.name.contains('.'))
                && it.last.elapsed() < ERROR_MEMORY / 3
        });
        current
            .max_by_key(|(_, it)| it.count)
            .map(|((export, _), it)| (export, it.first))
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = RecentError> {
        let recent = self
            .0
            .iter()
            .filter(|(_, it)| it.last.elapsed() < ERROR_MEMORY);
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
