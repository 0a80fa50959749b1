//! Plans the commands that create the resources (buckets, sinks, tasks and so on) which an app's
//! manifest declares. The commands change the control state, which is the cluster's Raft-replicated
//! configuration. Each is first applied to a copy of that state, so a manifest that would fail
//! halfway is refused before the first step. No step deletes anything.

use crate::manifest::{self, BoxError, Consistency, ManifestError};
use crate::package::Package;
use crate::site_values::SiteOverrides;
use ringfort_base::units::{self, ParseDurationError};
use ringfort_features::documents::content;
use ringfort_features::fleets::{keys, manage};
use ringfort_proto::access::fleet::PublicKey;
use ringfort_proto::app::FleetKeys;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::applied::Applied;
use ringfort_proto::change_log::sink::SinkCommand;
use ringfort_proto::control::fleets::FleetCommand;
use ringfort_proto::control::schemas::SchemaCommand;
use ringfort_proto::control::{Command, State};
use ringfort_proto::documents::{DocumentCommand, Draft};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::level::Level;
use ringfort_proto::restore_marker;
use ringfort_proto::sources::definition::Mode;
use ringfort_proto::sources::state::{Put, SourceCommand};
use ringfort_proto::tasks::state::TaskCommand;
use ringfort_runtime::control::buckets::{BucketOptions, apply_options};

/// One control command of a deployment, with its description for the plan.
pub(crate) struct SetupStep {
    pub(crate) command: Command,
    pub(crate) description: String,
}

/// The plan for creating a package's resources.
pub(crate) struct SetupPlan<'p> {
    package: &'p Package,
    /// A copy of the control state, with the steps planned so far applied.
    state: State,
    at_ms: u64,
    pub(crate) steps: Vec<SetupStep>,
    /// Warnings and remarks for the admin who reviews the plan.
    pub(crate) notes: Vec<String>,
}

/// Why no command can be built for a manifest's entry.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("this bucket belongs to a restore; finish that first")]
    Restoring,
    #[error("ttl: {0}")]
    InvalidTtl(#[source] ParseDurationError),
    #[error(
        "ttl: the bucket keeps its values longer at this site; an admin must shorten its TTL first, with \
         `ringfort bucket set {bucket} --ttl {ttl}`"
    )]
    ShorterTtl { bucket: String, ttl: String },
    #[error("{file}: {source}")]
    InvalidFile { file: String, source: BoxError },
}

/// Validates the parts of a manifest that do not depend on the cluster it is deployed to, by
/// planning against an empty cluster.
pub fn check(package: &Package) -> Result<(), ManifestError> {
    SetupPlan::plan(package, None, &State::default(), 1).map(drop)
}

impl<'p> SetupPlan<'p> {
    /// Plans the steps that create the package's resources in `state`. `previous` is the package
    /// that was applied last.
    pub(crate) fn plan(
        package: &'p Package,
        previous: Option<&Package>,
        state: &State,
        at_ms: u64,
    ) -> Result<Self, ManifestError> {
        let manifest = &package.manifest;
        let mut site_values = SiteOverrides::new(state, previous.map(|it| &it.manifest));
        let mut setup = Self {
            package,
            state: state.clone(),
            at_ms,
            steps: Vec::new(),
            notes: Vec::new(),
        };
        // Plan as if the cluster used the newest data format level, so that no step is refused for
        // its level. A real deployment raises the level as far as its steps need, and the empty
        // state that `app pack` checks against has no level at all.
        setup.state.sections.format = Level::NEWEST.to_format();

        setup.add_buckets(state, &mut site_values)?;
        for (bucket, indexes) in &manifest.indexes {
            for (name, index) in indexes {
                let put = SchemaCommand::PutIndex {
                    bucket: bucket.clone(),
                    name: name.clone(),
                    index: index.clone(),
                };
                setup.apply_and_record(&["indexes", bucket, name], Command::Schema(put))?;
            }
        }

        for (name, document) in &manifest.documents {
            if let Some(file) = &document.first
                && !state.sections.documents.all.contains_key(name)
            {
                setup.add_step(
                    &["documents", name, "first"],
                    setup.document_command(name, file),
                )?;
            }
        }

        // Create sinks before fleets and sources, so that the sinks receive their first writes.
        for (name, sink) in &manifest.sinks {
            let sink = site_values.merge_sink(name, sink);
            let buckets = sink.buckets.clone();
            let put = |definition| SinkCommand::Put {
                name: name.clone(),
                buckets,
                definition,
                secret: None,
                paused: false,
            };
            setup.add_step(&["sinks", name], sink.parse().map(put).map(Command::Sink))?;
        }

        for (name, fleet) in &manifest.fleets {
            setup.add_fleet(name, &site_values.merge_fleet(name, fleet))?;
        }

        setup.add_sources(state, &mut site_values)?;

        for (name, task) in &manifest.tasks {
            let put = |definition| TaskCommand::Put {
                name: name.clone(),
                definition: Box::new(definition),
                fence_floor: 0,
                at_ms,
            };
            setup.add_step(
                &["tasks", name],
                site_values
                    .merge_task(name, task)
                    .parse()
                    .map(put)
                    .map(Command::Task),
            )?;
        }

        setup.notes.append(&mut site_values.notes);
        setup.warn_of_reused_buckets(state);
        let servers_without_address = manifest
            .servers
            .keys()
            .filter(|name| !state.sections.app.servers.contains_key(*name));
        setup.notes.extend(servers_without_address.map(|name| {
            format!("server `{name}` has no address; an admin sets it with `ringfort app server {name} URL`")
        }));
        Ok(setup)
    }

    fn add_buckets(
        &mut self,
        original_state: &State,
        site_values: &mut SiteOverrides<'_>,
    ) -> Result<(), ManifestError> {
        for (name, bucket) in &self.package.manifest.buckets {
            let ttl = match bucket.ttl.as_deref() {
                Some(ttl) if !site_values.keeps_ttl(name, bucket) => Some(ttl),
                _ => None,
            };
            self.add_step(
                &["buckets", name],
                self.bucket_command(name, bucket, site_values.merge_quorums(name, bucket), ttl),
            )?;

            if let Some(declared) = bucket.partition_by
                && original_state.check_partition_by(name, declared).is_err()
            {
                let partition_key = declared.name();
                self.notes.push(format!(
                    "bucket `{name}` exists, so it is not partitioned by {partition_key}; only its speed differs"
                ));
            }
        }
        Ok(())
    }

    fn add_sources(
        &mut self,
        original_state: &State,
        site_values: &mut SiteOverrides<'_>,
    ) -> Result<(), ManifestError> {
        for (name, source) in &self.package.manifest.sources {
            let source = site_values.merge_source(name, source);
            let reuses_bucket = original_state.source(name).is_err()
                && original_state.buckets.contains_key(&source.bucket);
            let put = source.parse().and_then(|definition| {
                if reuses_bucket && definition.mode == Mode::Mirror {
                    self.notes.push(format!(
                        "source `{name}` is a mirror, so it deletes the keys of bucket `{}` that its file lacks",
                        source.bucket
                    ));
                }
                Ok(Put {
                    definition,
                    task: source.task_definition(name)?,
                    secret: None,
                    starts_paused: false,
                    at_ms: self.at_ms,
                })
            });
            self.add_step(
                &["sources", name],
                put.map(|put| Command::Source(SourceCommand::put(name.clone(), put))),
            )?;
        }
        Ok(())
    }

    fn warn_of_reused_buckets(&mut self, original_state: &State) {
        for (name, class) in &self.package.manifest.objects {
            let bucket = &class.bucket;
            if original_state.buckets.get(bucket).is_some_and(|it| {
                !original_state
                    .schema(it.id)
                    .indexes
                    .contains_key(ALARMS_INDEX)
            }) {
                self.notes.push(format!(
                    "class `{name}` takes the existing bucket `{bucket}`; calls fail for each key whose value is \
                     no object"
                ));
            }
        }
    }

    fn add_step(
        &mut self,
        path: &[&str],
        command: Result<Command, impl Into<BoxError>>,
    ) -> Result<(), ManifestError> {
        self.apply_and_record(
            path,
            command.map_err(|error| self.package.manifest.error_at(path, error))?,
        )
    }

    /// Applies a command to the copy of the state, and adds it as a step if it changes anything.
    /// `path` is the manifest entry to name in an error.
    fn apply_and_record(&mut self, path: &[&str], command: Command) -> Result<(), ManifestError> {
        let description = command.describe_with_old_values(&self.state);
        let applied = self
            .state
            .apply(command.clone())
            .map_err(|error| self.package.manifest.error_at(path, error))?;

        if applied != Applied::Unchanged {
            self.steps.push(SetupStep {
                command,
                description,
            });
        }
        Ok(())
    }

    fn bucket_command(
        &self,
        name: &str,
        bucket: &manifest::Bucket,
        [n, r, w]: [Option<u8>; 3],
        ttl: Option<&str>,
    ) -> Result<Command, StepError> {
        if restore_marker::is_marker(name)
            || self
                .state
                .unfinished_restores()
                .any(|restore| restore.closed_buckets.contains(name))
        {
            return Err(StepError::Restoring);
        }

        let ttl_ms = match ttl {
            None => None,
            Some("none") => Some(None),
            Some(ttl) => Some(Some(
                units::parse_duration_ms(ttl).map_err(StepError::InvalidTtl)?,
            )),
        };
        let strong_fields = bucket
            .fields
            .iter()
            .filter(|(_, consistency)| **consistency == Consistency::Strong)
            .map(|(field, _)| field.clone());
        let class = bucket.class;

        // The app's code relies on the bucket's kind, so always set it. Other omitted settings keep
        // their current values.
        let kind = Some(bucket.kind.unwrap_or(Definition::default().kind));
        let existing = self
            .state
            .buckets
            .get(name)
            .map(|existing| &existing.definition);
        let partition_by = if existing.is_none() {
            bucket.partition_by
        } else {
            None
        };
        let options = BucketOptions {
            kind,
            n,
            r,
            w,
            ttl_ms,
            class,
            strong_fields: Some(strong_fields.collect()),
            partition_by,
        };
        let definition = apply_options(existing.cloned().unwrap_or_default(), &options);

        if existing.is_some_and(|existing| {
            definition.ttl_ms.unwrap_or(u64::MAX) < existing.ttl_ms.unwrap_or(u64::MAX)
        }) {
            return Err(StepError::ShorterTtl {
                bucket: name.to_owned(),
                ttl: ttl.unwrap_or_default().to_owned(),
            });
        }
        Ok(options.into_command(name, definition))
    }

    fn document_command(&self, name: &str, file: &str) -> Result<Command, StepError> {
        let content_type = if file.to_ascii_lowercase().ends_with(".json") {
            "application/json"
        } else {
            ""
        };
        let content = content::from_request_body(name, content_type, self.package.file(file), true)
            .map_err(|error| StepError::InvalidFile {
                file: file.to_owned(),
                source: error.into(),
            })?;
        let author = format!("app {}", self.package.manifest.name);
        let draft = Draft {
            content: Some(content),
            from_ms: None,
            base_version: Some(0),
            author,
            submitted_ms: self.at_ms,
        };
        Ok(Command::Document(DocumentCommand::Put {
            name: name.to_owned(),
            draft: Box::new(draft),
        }))
    }

    /// Plans a fleet (a set of devices that authenticate with its public keys). Keys that an admin
    /// has added or removed stay that way. Keys that the vendor has dropped from the manifest are
    /// removed.
    fn add_fleet(&mut self, name: &str, fleet: &manage::Document) -> Result<(), ManifestError> {
        let path = ["fleets", name];
        let existing = self
            .state
            .fleet(name)
            .ok()
            .map(|existing| existing.definition.clone());
        let declared_keys = declared_fleet_keys(self.package, name)?;
        let previous_fingerprints = self
            .state
            .sections
            .app
            .fleet_keys
            .get(name)
            .cloned()
            .unwrap_or_default();

        let mut keys = existing
            .as_ref()
            .map(|existing| existing.keys.clone())
            .unwrap_or_default();
        for key in keys.extract_if(.., |key| {
            !declared_keys.contains(key) && previous_fingerprints.contains(&key.fingerprint())
        }) {
            self.notes.push(format!(
                "applying it takes the key {} from fleet `{name}`, and no rollback brings it back",
                key.fingerprint()
            ));
        }
        for key in keys
            .iter()
            .filter(|key| !declared_keys.is_empty() && !declared_keys.contains(key))
        {
            self.notes.push(format!(
                "fleet `{name}` also has the key {}, which app.toml does not name",
                key.fingerprint()
            ));
        }

        for key in declared_keys {
            if keys.contains(&key) {
                continue;
            }
            let fingerprint = key.fingerprint();
            if existing.is_some() && previous_fingerprints.contains(&fingerprint) {
                self.notes.push(format!(
                    "fleet `{name}` stays without the key {fingerprint}, which an admin removed"
                ));
            } else {
                keys.push(key);
            }
        }
        if keys.is_empty() {
            self.notes.push(format!(
                "fleet `{name}` has no key, so none of its devices gets in until an admin adds one"
            ));
        }

        let rate = fleet.rate.or(existing.map(|existing| existing.rate));
        let put = manage::Document {
            keys: Vec::new(),
            rate,
            ..fleet.clone()
        }
        .to_definition()
        .map(|mut definition| {
            definition.keys = keys;
            Command::Fleet(FleetCommand::Put {
                name: name.to_owned(),
                definition,
            })
        });
        self.add_step(&path, put)?;

        let Some(bytes_per_hour) = fleet.volume else {
            return Ok(());
        };
        self.apply_and_record(
            &path,
            Command::Fleet(FleetCommand::SetVolume {
                name: name.to_owned(),
                bytes_per_hour,
            }),
        )
    }
}

pub(crate) fn fleet_key_fingerprints(package: &Package) -> Result<FleetKeys, ManifestError> {
    let fingerprints_of = |fleet: &String| {
        Ok((
            fleet.clone(),
            declared_fleet_keys(package, fleet)?
                .iter()
                .map(PublicKey::fingerprint)
                .collect(),
        ))
    };
    package
        .manifest
        .fleets
        .keys()
        .map(fingerprints_of)
        .collect()
}

fn declared_fleet_keys(package: &Package, fleet: &str) -> Result<Vec<PublicKey>, ManifestError> {
    let files = package
        .manifest
        .fleets
        .get(fleet)
        .into_iter()
        .flat_map(|fleet| &fleet.keys);
    let read_keys = |file: &String| {
        keys::parse_public_keys(package.file(file)).map_err(|error| {
            let error = StepError::InvalidFile {
                file: file.clone(),
                source: error.into(),
            };
            package.manifest.error_at(&["fleets", fleet, "keys"], error)
        })
    };
    Ok(files
        .map(read_keys)
        .collect::<Result<Vec<_>, _>>()?
        .concat())
}
