//! Parses and validates `app.toml`, the manifest that declares the resources of the app (the
//! JavaScript code that runs inside the cluster). An entry that declares a resource has the same
//! fields as that resource in the HTTP API. Each error names its line in the file.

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
use ringfort_proto::app::row::{ALARMS_INDEX, STUCK_ALARM};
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
    pub main: Option<String>,
    body_limit: Option<String>,
    pub(crate) buckets: BTreeMap<String, Bucket>,
    /// Index definitions by bucket name, then by index name.
    pub(crate) indexes: BTreeMap<String, BTreeMap<String, index::Definition>>,
    /// The fleets (groups of devices) by name. A fleet's `keys` here are the names of key files in
    /// the package, whereas the HTTP API takes the keys themselves.
    pub fleets: BTreeMap<String, manage::Document>,
    pub(crate) documents: BTreeMap<String, DeclaredDocument>,
    pub(crate) sources: BTreeMap<String, sources::definition::Document>,
    pub(crate) tasks: BTreeMap<String, tasks::definition::Document>,
    pub(crate) sinks: BTreeMap<String, sink::Document>,
    pub(crate) alarms: BTreeMap<String, Alarm>,
    /// The classes of stored objects (JavaScript objects with persistent state), by class name.
    pub(crate) objects: BTreeMap<String, ObjectClass>,
    pub(crate) queues: BTreeMap<String, Queue>,
    pub(crate) servers: BTreeMap<String, AdminProvidedValue>,
    pub(crate) secrets: BTreeMap<String, AdminProvidedValue>,
    pub web: Option<web::WebSection>,
    #[serde(skip)]
    pub(crate) body_bytes_max: usize,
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
    pub(crate) class: Option<Class>,
    pub(crate) fields: BTreeMap<String, Consistency>,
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
    /// The file that holds the document's first version.
    pub(crate) first: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Alarm {
    pub(crate) text: String,
    /// What an operator should do about the alarm.
    pub(crate) to_do: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct ObjectClass {
    pub(crate) bucket: String,
    /// The version of the format in which the class's objects store their state.
    #[serde(default = "first_format")]
    pub(crate) format: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct Queue {
    /// The app's function that runs the queue's jobs, as `app:EXPORT`.
    to: Option<String>,
    /// The app's function that handles dead jobs (those that have failed for good), as
    /// `app:EXPORT`.
    dead: Option<String>,
    /// The maximum number of jobs that run concurrently on one machine.
    at_once: Option<usize>,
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
            .filter(|ms| (1000..=86_400_000).contains(ms))
    }

    /// The settings for the exported function that handles dead jobs, if the queue names one.
    pub(crate) fn dead_job_settings(&self) -> Option<WorkerSettings> {
        Some(WorkerSettings {
            export: export_name_of(self.dead.as_ref()?)?.to_owned(),
            concurrency: 4,
            timeout_ms: 30_000,
        })
    }

    pub(crate) fn worker_settings(&self) -> Option<WorkerSettings> {
        let export = export_name_of(self.to.as_ref()?)?.to_owned();
        Some(WorkerSettings {
            export,
            concurrency: self.at_once.unwrap_or(4),
            timeout_ms: self.timeout_ms()?,
        })
    }
}

fn first_format() -> u32 {
    1
}

/// Declares a value that the admin of each installation must set: a server's address or a secret.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(crate) struct AdminProvidedValue {
    /// A description that explains to the admin what to set.
    pub(crate) about: String,
}

/// Decodes a text file in any encoding that editors commonly use, and normalizes its line endings
/// to LF.
pub fn decode_text(name: &str, bytes: &[u8]) -> Result<String, TextError> {
    let mut text = String::new();
    let result =
        TextReader::open(bytes, None).and_then(|mut reader| reader.read_to_string(&mut text));
    result.map_err(|source| TextError {
        file: name.to_owned(),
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
            let line = line_at(&text, error.span().map_or(0, |span| span.start));
            let has_pasted_characters = text
                .lines()
                .nth(line - 1)
                .is_some_and(|line_text| line_text.contains(['\u{a0}', '“', '”', '„']));
            let source = Box::new(error);
            if has_pasted_characters {
                ManifestError::PastedCharacters { line, source }
            } else {
                ManifestError::Syntax { line, source }
            }
        })?;

        let parsed: Self = serde_path_to_error::deserialize(toml_to_json(document.as_item()))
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

        let mut manifest = Self { text, ..parsed };
        manifest.body_bytes_max = manifest.parse_body_limit()?;
        manifest.check_classes()?;
        manifest.add_buckets_of_classes();
        manifest.add_buckets_of_queues()?;
        manifest.check_web_and_secrets()?;
        manifest.check()?;
        Ok(manifest)
    }

    pub fn server_names(&self) -> impl Iterator<Item = &str> {
        self.servers.keys().map(String::as_str)
    }

    pub fn object_buckets(&self) -> impl Iterator<Item = &str> {
        self.objects.values().map(|class| class.bucket.as_str())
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

    /// The files that the manifest refers to. Each comes with the TOML key path of the entry that
    /// names the file.
    pub fn referenced_files(&self) -> impl Iterator<Item = (&str, [&str; 3])> {
        let key_files = self.fleets.iter().flat_map(|(name, fleet)| {
            fleet
                .keys
                .iter()
                .map(move |file| (&**file, ["fleets", name, "keys"]))
        });
        key_files.chain(self.documents.iter().filter_map(|(name, document)| {
            Some((document.first.as_deref()?, ["documents", name, "first"]))
        }))
    }

    /// The names of all background work that the manifest declares: scheduled tasks, sources
    /// (scheduled imports), and the sinks that deliver their events to the app. Sink names get the
    /// prefix [`SINK_JOB_PREFIX`].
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

    pub(crate) fn job_exports(&self) -> impl Iterator<Item = &str> {
        self.task_exports()
            .chain(self.sink_exports())
            .chain(self.queue_exports())
    }

    pub(crate) fn queue_exports(&self) -> impl Iterator<Item = &str> {
        self.queues
            .values()
            .flat_map(|queue| [&queue.to, &queue.dead])
            .filter_map(|target| export_name_of(target.as_ref()?))
    }

    /// The names of the alarms that a stored object can have: those that the manifest declares, and
    /// the built-in [`STUCK_ALARM`] of an object whose timer or deliveries keep failing.
    pub(crate) fn object_alarm_names(&self) -> impl Iterator<Item = String> {
        self.alarms.keys().cloned().chain([STUCK_ALARM.to_owned()])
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
        self.buckets
            .get(bucket)
            .is_some_and(|declared| !matches!(declared.kind, Some(Kind::File | Kind::Queue)))
            && self.object_buckets().all(|name| name != bucket)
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
    /// `me.put`. Such a write is retried until it succeeds. Buckets that can reject a value
    /// permanently are therefore excluded, because the write would block the stored object.
    pub(crate) fn accepts_puts(&self, bucket: &str) -> bool {
        let Some(declared) = self.buckets.get(bucket) else {
            return false;
        };
        let is_plain_kind = matches!(
            declared.kind,
            None | Some(Kind::Lww | Kind::Siblings | Kind::Strong)
        );
        let holds_objects = self.objects.values().any(|class| class.bucket == bucket);
        let is_mirror = self
            .sources
            .values()
            .any(|source| source.bucket == bucket && source.mode == Some(Mode::Mirror));
        is_plain_kind && !holds_objects && !is_mirror
    }

    /// The buckets that a stored object's method may write to with `me.put` or `me.enqueue`.
    pub(crate) fn output_buckets(&self) -> BTreeSet<String> {
        self.buckets
            .keys()
            .filter(|name| self.accepts_puts(name) || self.is_queue(name))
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
        for (position, (name, ObjectClass { bucket, format })) in self.objects.iter().enumerate() {
            let is_bucket_shared = self
                .objects
                .values()
                .take(position)
                .any(|other_class| other_class.bucket == *bucket)
                || self.sources.values().any(|source| source.bucket == *bucket);
            let has_index = |index| {
                self.indexes
                    .get(bucket)
                    .is_some_and(|indexes| indexes.contains_key(index))
            };

            let violations = [
                (position >= CLASSES_MAX, Violation::TooManyClasses),
                (!is_export_name(name), Violation::InvalidClassName),
                (
                    check_bucket_name(bucket).is_err(),
                    Violation::InvalidClassBucket,
                ),
                (is_bucket_shared, Violation::SharedClassBucket),
                (
                    self.kind_of(bucket)
                        .is_some_and(|kind| kind != Kind::Strong),
                    Violation::ClassBucketNotStrong,
                ),
                (
                    has_index(due::FIELD) || has_index(ALARMS_INDEX),
                    Violation::ReservedIndex,
                ),
                (*format == 0, Violation::ZeroFormatVersion),
            ];
            if let Some((_, violation)) = violations.into_iter().find(|(applies, _)| *applies) {
                return Err(self.error_at(&["objects", name], violation));
            }
        }
        Ok(())
    }

    fn add_buckets_of_classes(&mut self) {
        let alarms_index = index::Definition {
            field: format!("/{ALARMS_INDEX}"),
            of_type: index::Type::Text,
        };
        for ObjectClass { bucket, .. } in self.objects.values() {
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

    fn add_buckets_of_queues(&mut self) -> Result<(), ManifestError> {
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
                (kind != Kind::Queue, Violation::NotAQueue),
                (is_invalid_export(&queue.to), Violation::InvalidWorker),
                (
                    is_invalid_export(&queue.dead),
                    Violation::InvalidDeadJobWorker,
                ),
                (
                    queue.to.is_none() && (queue.at_once.is_some() || queue.timeout.is_some()),
                    Violation::NoWorker,
                ),
                (
                    queue
                        .at_once
                        .is_some_and(|count| !(1..=64).contains(&count)),
                    Violation::ConcurrencyOutOfRange,
                ),
                (total_concurrency > 256, Violation::TooManyWorkers),
                (queue.timeout_ms().is_none(), Violation::InvalidTimeout),
            ];
            if let Some((_, violation)) = violations.into_iter().find(|(applies, _)| *applies) {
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
            self.require(is_inside_app_directory, &path, Violation::FileOutsideApp)?;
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

    /// Checks that a table has at most `max` entries, and that their names are valid.
    fn check_names<'n>(
        &self,
        table: &str,
        names: impl ExactSizeIterator<Item = &'n String>,
        max: usize,
    ) -> Result<(), ManifestError> {
        self.require(
            names.len() <= max,
            &[table],
            Violation::TooManyEntries { max },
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
        for (name, Alarm { text, to_do }) in &self.alarms {
            self.require_name(name, &["alarms", name])?;
            for (field, text) in [("text", text), ("to_do", to_do)] {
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

    /// Unless `is_satisfied` is true, fails with `violation` for the entry at `path`.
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

/// Wraps `source` in an error with the line and the key path of the entry at `path`. If the message
/// of `source` starts with the name of one of the entry's fields, as the API's validation messages
/// do, the error has that field's line instead.
fn error_with_location(text: &str, path: &[&str], source: BoxError) -> ManifestError {
    let message = without_outcome(&source);
    let document = Document::parse(text).ok();
    let mut item = document.as_ref().map(Document::as_item);
    let mut offset = 0;

    let first_word = message.split([':', ' ']).next();
    let field = first_word.map(|word| word.trim_matches('`'));
    for name in path.iter().copied().chain(field) {
        let Some((key, child)) = item.and_then(|item| item.as_table_like()?.get_key_value(name))
        else {
            break;
        };
        offset = key.span().map_or(offset, |span| span.start);
        item = Some(child);
    }

    ManifestError::InvalidEntry {
        line: line_at(text, offset),
        path: path.join("."),
        source,
    }
}

fn line_at(text: &str, offset: usize) -> usize {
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
        // Only an array of tables gets here. No manifest entry accepts one, so a placeholder is
        // enough.
        Some(InlineTable(_)) | None => "[[…]]".into(),
    }
}
