//! Parses and validates `app.toml`, the app's manifest. The app is JavaScript code that runs inside
//! the cluster, and the manifest declares its resources. A resource has the same fields in the
//! manifest as in the HTTP API. A syntax or validation error names its line in the file.
//!
//! An "export" is a function that the app's code exports. A source imports a file on a schedule,
//! and a sink delivers a bucket's changes as events.

mod error;
pub mod web;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use ringfort_base::{size, units};
use serde::Deserialize;
use serde_json::Value;
use serde_path_to_error::Segment;
use toml_edit::{Document, Item};

pub(crate) use self::error::Violation;
pub use self::error::{BoxError, ManifestError, TextError};
use ringfort_base::message::without_outcome;
use ringfort_features::fleets::manage;
use ringfort_proto::app::row::{ALARMS_INDEX, REPEATED_FAILURE_ALARM};
use ringfort_proto::app::{
    ALARMS_MAX, DeclaredBuckets, SECRETS_MAX, SERVERS_MAX, SINK_JOB_PREFIX, export_name_of,
    is_export_name,
};
use ringfort_proto::change_log::sink;
use ringfort_proto::kv::bucket::{Class, Kind, PartitionBy};
use ringfort_proto::kv::index;
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::sources::definition::Mode;
use ringfort_proto::{due, sources, tasks};
use ringfort_transfer::import::text::TextReader;

pub const FILE_NAME: &str = "app.toml";
const FILE_BYTES_MAX: usize = 256 << 10;
const BODY_BYTES_DEFAULT: usize = 64 << 10;
const BODY_BYTES_MAX: usize = 1 << 20;
const VERSION_BYTES_MAX: usize = 64;
const ALARM_TEXT_BYTES_MAX: usize = 500;
const CLASSES_MAX: usize = 16;
pub(crate) const NAME_RULE: &str =
    "a name has 1 to 63 of a-z 0-9 . _ - and begins with a letter or digit";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Manifest {
    pub name: String,
    pub version: String,
    /// The JavaScript file that is the app's entry point. `ringfort app pack` builds the package
    /// from it.
    #[serde(rename = "main")]
    pub main_file: Option<String>,
    body_limit: Option<String>,
    pub(crate) buckets: BTreeMap<String, Bucket>,
    /// Index definitions by bucket name, then by index name.
    pub(crate) indexes: BTreeMap<String, BTreeMap<String, index::Definition>>,
    /// The fleets (groups of devices) by name. In the manifest, a fleet's `keys` lists key files in
    /// the package. In the HTTP API, it lists the keys themselves.
    pub fleets: BTreeMap<String, manage::Document>,
    pub(crate) documents: BTreeMap<String, DeclaredDocument>,
    pub(crate) sources: BTreeMap<String, sources::definition::Document>,
    pub(crate) tasks: BTreeMap<String, tasks::definition::Document>,
    pub(crate) sinks: BTreeMap<String, sink::Document>,
    pub(crate) alarms: BTreeMap<String, Alarm>,
    /// The classes of stored objects (JavaScript objects with persistent state), by class name.
    #[serde(rename = "objects")]
    pub(crate) classes: BTreeMap<String, ObjectClass>,
    pub(crate) queues: BTreeMap<String, Queue>,
    pub(crate) servers: BTreeMap<String, AdminProvidedValue>,
    pub(crate) secrets: BTreeMap<String, AdminProvidedValue>,
    pub web: Option<web::WebSection>,
    /// The size limit of a request body, parsed from `body_limit`.
    #[serde(skip)]
    pub(crate) body_bytes_max: usize,
    /// The content of `app.toml`.
    #[serde(skip)]
    text: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Bucket {
    pub(crate) kind: Option<Kind>,
    /// The number of replicas of each key.
    pub(crate) n: Option<u8>,
    /// The read quorum.
    pub(crate) r: Option<u8>,
    /// The write quorum.
    pub(crate) w: Option<u8>,
    pub(crate) ttl: Option<String>,
    #[serde(rename = "class")]
    pub(crate) criticality: Option<Class>,
    #[serde(rename = "fields")]
    pub(crate) field_consistency: BTreeMap<String, Consistency>,
    pub(crate) partition_by: Option<PartitionBy>,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Consistency {
    Strong,
    Merged,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct DeclaredDocument {
    /// The file with the initial content of the document. A document is a versioned configuration
    /// value.
    #[serde(rename = "first")]
    pub(crate) initial_file: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Alarm {
    pub(crate) text: String,
    /// What an operator should do about the alarm.
    #[serde(rename = "to_do")]
    pub(crate) remedy: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct ObjectClass {
    pub(crate) bucket: String,
    /// The version of the format in which the class's objects store their state.
    #[serde(default = "first_format")]
    #[serde(rename = "format")]
    pub(crate) format_version: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Queue {
    /// The export that runs the queue's jobs, written as `app:EXPORT`.
    #[serde(rename = "to")]
    worker_target: Option<String>,
    /// The export that handles dead jobs (those that have failed permanently), written as
    /// `app:EXPORT`.
    #[serde(rename = "dead")]
    dead_job_target: Option<String>,
    /// The maximum number of jobs that run concurrently on one machine.
    #[serde(rename = "at_once")]
    concurrency: Option<usize>,
    timeout: Option<String>,
}

/// The settings with which the app runs the jobs of a queue.
pub(crate) struct WorkerSettings {
    pub(crate) export: String,
    /// The maximum number of jobs that run concurrently on one machine.
    pub(crate) concurrency: usize,
    pub(crate) timeout_ms: u64,
}

impl Queue {
    fn timeout_ms(&self) -> Option<u64> {
        units::parse_duration_ms(self.timeout.as_deref().unwrap_or("5m"))
            .ok()
            .filter(|duration_ms| (1000..=86_400_000).contains(duration_ms))
    }

    /// The worker settings for handling dead jobs. `None` if the queue names no export for them.
    pub(crate) fn dead_job_settings(&self) -> Option<WorkerSettings> {
        Some(WorkerSettings {
            export: export_name_of(self.dead_job_target.as_ref()?)?.to_owned(),
            concurrency: 4,
            timeout_ms: 30_000,
        })
    }

    pub(crate) fn worker_settings(&self) -> Option<WorkerSettings> {
        let export = export_name_of(self.worker_target.as_ref()?)?.to_owned();
        Some(WorkerSettings {
            export,
            concurrency: self.concurrency.unwrap_or(4),
            timeout_ms: self.timeout_ms()?,
        })
    }
}

/// The default of `ObjectClass::format_version`.
fn first_format() -> u32 {
    1
}

/// Declares a value that the admin of each cluster must set: an external server's address, or a
/// secret.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct AdminProvidedValue {
    /// Explains to the admin which value is needed.
    #[serde(rename = "about")]
    pub(crate) description: String,
}

/// Decodes a text file in any encoding that editors commonly use, and normalizes its line endings
/// to LF.
pub fn decode_text(file_name: &str, bytes: &[u8]) -> Result<String, TextError> {
    let mut text = String::new();
    let result =
        TextReader::open(bytes, None).and_then(|mut reader| reader.read_to_string(&mut text));
    result.map_err(|source| TextError {
        file: file_name.to_owned(),
        source,
    })?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

impl Manifest {
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        if bytes.len() > FILE_BYTES_MAX {
            return Err(ManifestError::TooLarge);
        }

        let text = decode_text(FILE_NAME, bytes)?;
        let document = Document::parse(text.as_str()).map_err(|error| {
            let line_number = line_number_at(&text, error.span().map_or(0, |span| span.start));
            let has_typographic_characters = text
                .lines()
                .nth(line_number - 1)
                .is_some_and(|line_text| line_text.contains(['\u{a0}', '“', '”', '„']));
            let source = Box::new(error);
            if has_typographic_characters {
                ManifestError::PastedCharacters {
                    line: line_number,
                    source,
                }
            } else {
                ManifestError::Syntax {
                    line: line_number,
                    source,
                }
            }
        })?;

        let parsed_manifest: Self = serde_path_to_error::deserialize(toml_to_json(
            document.as_item(),
        ))
        .map_err(|error| {
            let path = error.path().clone();
            let keys = path.iter().filter_map(|segment| {
                if let Segment::Map { key } = segment {
                    Some(key.as_str())
                } else {
                    None
                }
            });
            error_with_location(&text, &keys.collect::<Vec<_>>(), error.into_inner().into())
        })?;

        let mut manifest = Self {
            text,
            ..parsed_manifest
        };
        manifest.body_bytes_max = manifest.parse_body_limit()?;
        manifest.check_classes()?;
        manifest.add_class_buckets();
        manifest.add_queue_buckets()?;
        manifest.check_web_and_secrets()?;
        manifest.check()?;
        Ok(manifest)
    }

    pub fn server_names(&self) -> impl Iterator<Item = &str> {
        self.servers.keys().map(String::as_str)
    }

    pub fn object_buckets(&self) -> impl Iterator<Item = &str> {
        self.classes.values().map(|class| class.bucket.as_str())
    }

    pub fn declared_buckets(&self) -> DeclaredBuckets {
        let all_buckets = self.buckets.keys().cloned().collect();
        DeclaredBuckets {
            all: all_buckets,
            object_buckets: self.object_buckets().map(str::to_owned).collect(),
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Wraps `source` in an error that names the line of the entry at `path`.
    pub fn error_at(&self, path: &[&str], source: impl Into<BoxError>) -> ManifestError {
        error_with_location(&self.text, path, source.into())
    }

    /// Returns each file that the manifest refers to, with the TOML key path of the reference.
    pub fn referenced_files(&self) -> impl Iterator<Item = (&str, [&str; 3])> {
        let key_files = self.fleets.iter().flat_map(|(name, fleet)| {
            fleet
                .keys
                .iter()
                .map(move |file| (&**file, ["fleets", name, "keys"]))
        });
        key_files.chain(self.documents.iter().filter_map(|(name, document)| {
            Some((
                document.initial_file.as_deref()?,
                ["documents", name, "first"],
            ))
        }))
    }

    /// The names of all background work that the manifest declares: tasks, sources, and those sinks
    /// that deliver to the app. Sink names are prefixed with [`SINK_JOB_PREFIX`].
    pub(crate) fn background_work_names(&self) -> BTreeSet<String> {
        let app_sinks = self
            .sinks
            .iter()
            .filter(|(_, sink)| export_name_of(&sink.to).is_some());
        let app_sinks = app_sinks.map(|(name, _)| format!("{SINK_JOB_PREFIX}{name}"));
        self.tasks
            .keys()
            .chain(self.sources.keys())
            .cloned()
            .chain(app_sinks)
            .collect()
    }

    /// The exports that tasks, sinks and queues call.
    pub(crate) fn job_exports(&self) -> impl Iterator<Item = &str> {
        self.task_exports()
            .chain(self.sink_exports())
            .chain(self.queue_exports())
    }

    pub(crate) fn queue_exports(&self) -> impl Iterator<Item = &str> {
        self.queues
            .values()
            .flat_map(|queue| [&queue.worker_target, &queue.dead_job_target])
            .filter_map(|target| export_name_of(target.as_ref()?))
    }

    /// The names of the alarms that a stored object can raise: the manifest's alarms and the
    /// built-in [`REPEATED_FAILURE_ALARM`]. The built-in alarm is raised if the object's timer, or
    /// one of its writes to other buckets, keeps failing.
    pub(crate) fn object_alarm_names(&self) -> impl Iterator<Item = String> {
        self.alarms
            .keys()
            .cloned()
            .chain([REPEATED_FAILURE_ALARM.to_owned()])
    }

    fn kind_of(&self, bucket: &str) -> Option<Kind> {
        self.buckets.get(bucket)?.kind
    }

    pub(crate) fn is_queue(&self, bucket: &str) -> bool {
        self.kind_of(bucket) == Some(Kind::Queue)
    }

    pub(crate) fn holds_files(&self, bucket: &str) -> bool {
        self.kind_of(bucket) == Some(Kind::File)
    }

    /// Whether the app may stream this bucket's changes to a client with the JavaScript function
    /// `ctx.live`. Buckets of files, queued jobs or stored objects are excluded.
    pub(crate) fn allows_live_stream(&self, bucket: &str) -> bool {
        self.buckets.get(bucket).is_some_and(|declared_bucket| {
            !matches!(declared_bucket.kind, Some(Kind::File | Kind::Queue))
        }) && self.object_buckets().all(|name| name != bucket)
    }

    pub(crate) fn task_exports(&self) -> impl Iterator<Item = &str> {
        self.tasks
            .values()
            .filter_map(|task| export_name_of(task.call.as_ref()?))
    }

    pub(crate) fn sink_exports(&self) -> impl Iterator<Item = &str> {
        self.sinks
            .values()
            .filter_map(|sink| export_name_of(&sink.to))
    }

    /// Whether a stored object's method may write to this bucket with the JavaScript function
    /// `me.put`. Such a write is retried until it succeeds, so a permanent rejection would block
    /// the object. Buckets that can reject a value permanently are therefore excluded.
    pub(crate) fn allows_object_puts(&self, bucket: &str) -> bool {
        let Some(declared_bucket) = self.buckets.get(bucket) else {
            return false;
        };
        let is_key_value_kind = matches!(
            declared_bucket.kind,
            None | Some(Kind::Lww | Kind::Siblings | Kind::Strong)
        );
        let holds_objects = self.classes.values().any(|class| class.bucket == bucket);
        let is_mirrored_from_source = self
            .sources
            .values()
            .any(|source| source.bucket == bucket && source.mode == Some(Mode::Mirror));
        is_key_value_kind && !holds_objects && !is_mirrored_from_source
    }

    /// The buckets that a stored object's method may write to with `me.put` or `me.enqueue`.
    pub(crate) fn output_buckets(&self) -> BTreeSet<String> {
        self.buckets
            .keys()
            .filter(|name| self.allows_object_puts(name) || self.is_queue(name))
            .cloned()
            .collect()
    }

    fn check_web_and_secrets(&self) -> Result<(), ManifestError> {
        self.check_names("secrets", self.secrets.keys(), SECRETS_MAX)?;
        if let Some(web) = &self.web {
            web.check()
                .map_err(|error| self.error_at(&["web"], error))?;
        }
        Ok(())
    }

    fn check_classes(&self) -> Result<(), ManifestError> {
        for (
            class_index,
            (
                name,
                ObjectClass {
                    bucket,
                    format_version,
                },
            ),
        ) in self.classes.iter().enumerate()
        {
            let is_bucket_shared = self
                .classes
                .values()
                .take(class_index)
                .any(|other_class| other_class.bucket == *bucket)
                || self.sources.values().any(|source| source.bucket == *bucket);
            let has_index = |index_name| {
                self.indexes
                    .get(bucket)
                    .is_some_and(|indexes| indexes.contains_key(index_name))
            };

            let violations = [
                (class_index >= CLASSES_MAX, Violation::TooManyClasses),
                (!is_export_name(name), Violation::InvalidClassName),
                (
                    check_bucket_name(bucket).is_err(),
                    Violation::InvalidClassBucketName,
                ),
                (is_bucket_shared, Violation::SharedClassBucket),
                (
                    self.kind_of(bucket)
                        .is_some_and(|kind| kind != Kind::Strong),
                    Violation::ClassBucketNotStrong,
                ),
                (
                    has_index(due::FIELD) || has_index(ALARMS_INDEX),
                    Violation::ReservedIndexName,
                ),
                (*format_version == 0, Violation::ZeroFormatVersion),
            ];
            if let Some((_, violation)) =
                violations.into_iter().find(|(is_violated, _)| *is_violated)
            {
                return Err(self.error_at(&["objects", name], violation));
            }
        }
        Ok(())
    }

    fn add_class_buckets(&mut self) {
        let alarms_index = index::Definition {
            field: format!("/{ALARMS_INDEX}"),
            of_type: index::Type::Text,
        };
        for ObjectClass { bucket, .. } in self.classes.values() {
            self.buckets.entry(bucket.clone()).or_default().kind = Some(Kind::Strong);
            let indexes = [
                (due::FIELD.to_owned(), due::due_index()),
                (ALARMS_INDEX.to_owned(), alarms_index.clone()),
            ];
            self.indexes
                .entry(bucket.clone())
                .or_default()
                .extend(indexes);
        }
    }

    fn add_queue_buckets(&mut self) -> Result<(), ManifestError> {
        let mut total_concurrency = 0_usize;
        for (name, queue) in &self.queues {
            let kind = *self
                .buckets
                .entry(name.clone())
                .or_default()
                .kind
                .get_or_insert(Kind::Queue);
            total_concurrency = total_concurrency.saturating_add(
                queue
                    .worker_settings()
                    .map_or(0, |settings| settings.concurrency),
            );

            let is_invalid_export = |target: &Option<String>| {
                target
                    .as_ref()
                    .is_some_and(|target| export_name_of(target).is_none())
            };
            let violations = [
                (check_bucket_name(name).is_err(), Violation::InvalidName),
                (kind != Kind::Queue, Violation::QueueNameTaken),
                (
                    is_invalid_export(&queue.worker_target),
                    Violation::InvalidWorkerTarget,
                ),
                (
                    is_invalid_export(&queue.dead_job_target),
                    Violation::InvalidDeadJobTarget,
                ),
                (
                    queue.worker_target.is_none()
                        && (queue.concurrency.is_some() || queue.timeout.is_some()),
                    Violation::NoWorkerTarget,
                ),
                (
                    queue
                        .concurrency
                        .is_some_and(|concurrency| !(1..=64).contains(&concurrency)),
                    Violation::ConcurrencyOutOfRange,
                ),
                (total_concurrency > 256, Violation::TotalConcurrencyTooHigh),
                (queue.timeout_ms().is_none(), Violation::InvalidTimeout),
            ];
            if let Some((_, violation)) =
                violations.into_iter().find(|(is_violated, _)| *is_violated)
            {
                return Err(self.error_at(&["queues", name], violation));
            }
        }
        Ok(())
    }

    fn parse_body_limit(&self) -> Result<usize, ManifestError> {
        let Some(text) = &self.body_limit else {
            return Ok(BODY_BYTES_DEFAULT);
        };
        let bytes = size::parse(text)
            .ok()
            .and_then(|bytes| usize::try_from(bytes).ok())
            .filter(|bytes| *bytes <= BODY_BYTES_MAX);
        bytes.ok_or_else(|| self.error_at(&["body_limit"], Violation::InvalidBodyLimit))
    }

    /// Checks the rules that are specific to the manifest. The commands that create the declared
    /// resources check all other rules.
    fn check(&self) -> Result<(), ManifestError> {
        self.require(!self.name.is_empty(), &["name"], Violation::NoAppName)?;
        self.require_name(&self.name, &["name"])?;

        let is_valid_version = (1..=VERSION_BYTES_MAX).contains(&self.version.len())
            && self
                .version
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b".+-_".contains(&byte));
        self.require(is_valid_version, &["version"], Violation::InvalidVersion)?;

        for (file, path) in self.referenced_files() {
            let is_inside_app_directory =
                file.split('/').all(|part| !["", ".", ".."].contains(&part));
            self.require(
                is_inside_app_directory,
                &path,
                Violation::FileOutsideAppDirectory,
            )?;
        }

        let require_declared = |bucket: &str, path: &[&str]| {
            self.require(
                self.buckets.contains_key(bucket),
                path,
                Violation::UndeclaredBucket {
                    bucket: bucket.to_owned(),
                },
            )
        };
        for bucket in self.indexes.keys() {
            require_declared(bucket, &["indexes", bucket])?;
        }
        for (name, source) in &self.sources {
            self.require(
                !source.bucket.is_empty(),
                &["sources", name],
                Violation::NoSourceBucket,
            )?;
            require_declared(&source.bucket, &["sources", name, "bucket"])?;
            self.require(
                source.secret.is_none(),
                &["sources", name, "secret"],
                Violation::SecretInPackage,
            )?;
        }

        for (name, task) in &self.tasks {
            let is_valid = task
                .call
                .as_ref()
                .is_none_or(|call| call.contains("://") || export_name_of(call).is_some());
            self.require(
                is_valid,
                &["tasks", name, "call"],
                Violation::InvalidTaskCall,
            )?;
        }
        for (name, sink) in &self.sinks {
            for bucket in &sink.buckets {
                require_declared(bucket, &["sinks", name, "buckets"])?;
            }
            self.require(
                sink.secret.is_none(),
                &["sinks", name, "secret"],
                Violation::SecretInPackage,
            )?;
            self.require(
                sink.authorization.is_none(),
                &["sinks", name, "authorization"],
                Violation::SecretInPackage,
            )?;
        }

        for name in self.documents.keys() {
            self.require_name(name, &["documents", name])?;
        }
        self.check_names("servers", self.servers.keys(), SERVERS_MAX)?;
        self.check_alarms()
    }

    /// Checks that a table has at most `entries_max` entries, and that their names are valid.
    fn check_names<'n>(
        &self,
        table: &str,
        names: impl ExactSizeIterator<Item = &'n String>,
        entries_max: usize,
    ) -> Result<(), ManifestError> {
        self.require(
            names.len() <= entries_max,
            &[table],
            Violation::TooManyEntries { max: entries_max },
        )?;
        for name in names {
            self.require_name(name, &[table, name])?;
        }
        Ok(())
    }

    fn check_alarms(&self) -> Result<(), ManifestError> {
        self.require(
            self.alarms.len() <= ALARMS_MAX,
            &["alarms"],
            Violation::TooManyEntries { max: ALARMS_MAX },
        )?;
        for (name, Alarm { text, remedy }) in &self.alarms {
            self.require_name(name, &["alarms", name])?;
            for (field, text) in [("text", text), ("to_do", remedy)] {
                let is_valid_line = (1..=ALARM_TEXT_BYTES_MAX).contains(&text.len())
                    && !text.contains(char::is_control);
                self.require(
                    is_valid_line,
                    &["alarms", name, field],
                    Violation::InvalidAlarmText,
                )?;
            }
        }
        Ok(())
    }

    fn require_name(&self, name: &str, path: &[&str]) -> Result<(), ManifestError> {
        let is_valid = check_bucket_name(name).is_ok();
        self.require(is_valid, path, Violation::InvalidName)
    }

    /// Fails with `violation` at the entry `path` if `is_satisfied` is false.
    fn require(
        &self,
        is_satisfied: bool,
        path: &[&str],
        violation: Violation,
    ) -> Result<(), ManifestError> {
        if is_satisfied {
            Ok(())
        } else {
            Err(self.error_at(path, violation))
        }
    }
}

/// Wraps `source` in an error that names the entry at `path` and its line. The API's validation
/// messages start with a field name, as in `ttl: …`. If `source` has that form and the entry has
/// that field, the error names the field's line.
fn error_with_location(manifest_text: &str, path: &[&str], source: BoxError) -> ManifestError {
    let message = without_outcome(&source);
    let document = Document::parse(manifest_text).ok();
    let mut item = document.as_ref().map(Document::as_item);
    let mut offset = 0;

    let first_word = message.split([':', ' ']).next();
    let field_name = first_word.map(|word| word.trim_matches('`'));
    for name in path.iter().copied().chain(field_name) {
        let Some((key, child)) = item.and_then(|item| item.as_table_like()?.get_key_value(name))
        else {
            break;
        };
        offset = key.span().map_or(offset, |span| span.start);
        item = Some(child);
    }

    ManifestError::InvalidEntry {
        line: line_number_at(manifest_text, offset),
        path: path.join("."),
        source,
    }
}

fn line_number_at(text: &str, offset: usize) -> usize {
    text.bytes()
        .take(offset)
        .filter(|byte| *byte == b'\n')
        .count()
        + 1
}

fn toml_to_json(item: &Item) -> Value {
    use toml_edit::Value::{Array, Boolean, Datetime, Float, InlineTable, Integer, String};
    if let Some(table) = item.as_table_like() {
        return table
            .iter()
            .map(|(key, item)| (key, toml_to_json(item)))
            .collect();
    }
    match item.as_value() {
        Some(String(text)) => text.value().as_str().into(),
        Some(Integer(number)) => (*number.value()).into(),
        Some(Float(number)) => (*number.value()).into(),
        Some(Boolean(flag)) => (*flag.value()).into(),
        Some(Datetime(time)) => time.value().to_string().into(),
        Some(Array(values)) => values
            .iter()
            .map(|value| toml_to_json(&Item::Value(value.clone())))
            .collect(),
        // Only an array of tables reaches this arm. No manifest entry accepts such an array, so a
        // placeholder is enough.
        Some(InlineTable(_)) | None => "[[…]]".into(),
    }
}
