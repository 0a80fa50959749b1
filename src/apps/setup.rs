//! Plans the commands ("steps") that create the resources declared in an app's manifest, such as
//! buckets, sinks (change feeds), sources (scheduled imports) and tasks. No step deletes a
//! resource.
//!
//! The steps change the control state, the cluster's Raft-replicated configuration. Planning
//! applies them to a copy of that state. A manifest that would fail halfway is thus refused before
//! any real change.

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
use ringfort_proto::level::FormatLevel;
use ringfort_proto::restore_marker;
use ringfort_proto::sources::definition::Mode;
use ringfort_proto::sources::state::{PutSource, SourceCommand};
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
    /// A copy of the control state that includes the effects of the steps planned so far.
    state: State,
    planned_at_ms: u64,
    pub(crate) steps: Vec<SetupStep>,
    /// Warnings and remarks for the admin who reviews the plan.
    pub(crate) notes: Vec<String>,
}

/// Why a manifest entry cannot be converted into a command.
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

/// Validates a package's manifest by planning against an empty cluster. This finds the errors that
/// do not depend on the target cluster.
pub fn validate_manifest(package: &Package) -> Result<(), ManifestError> {
    SetupPlan::plan(package, None, &State::default(), 1).map(drop)
}

impl<'p> SetupPlan<'p> {
    /// Plans the steps that create the package's resources, starting from `state`.
    /// `previous_package` is the package that was applied last.
    pub(crate) fn plan(
        package: &'p Package,
        previous_package: Option<&Package>,
        state: &State,
        planned_at_ms: u64,
    ) -> Result<Self, ManifestError> {
        let manifest = &package.manifest;
        let mut site_overrides =
            SiteOverrides::new(state, previous_package.map(|previous| &previous.manifest));
        let mut plan = Self {
            package,
            state: state.clone(),
            planned_at_ms,
            steps: Vec::new(),
            notes: Vec::new(),
        };
        // Plan at the newest data format level, so that no step is refused because the level is too
        // low. A real deployment raises the level as far as its steps need.
        plan.state.sections.format = FormatLevel::NEWEST.to_stored();

        plan.add_buckets(state, &mut site_overrides)?;
        for (bucket, indexes) in &manifest.indexes {
            for (name, index) in indexes {
                let put_command = SchemaCommand::PutIndex {
                    bucket: bucket.clone(),
                    name: name.clone(),
                    index: index.clone(),
                };
                plan.apply_and_record(&["indexes", bucket, name], Command::Schema(put_command))?;
            }
        }

        for (name, document) in &manifest.documents {
            if let Some(file) = &document.initial_file
                && !state.sections.documents.all.contains_key(name)
            {
                plan.add_step(
                    &["documents", name, "first"],
                    plan.document_command(name, file),
                )?;
            }
        }

        // Create sinks before fleets (groups of devices) and sources. The sinks then receive even
        // the first writes of those devices and sources.
        for (name, sink) in &manifest.sinks {
            let sink = site_overrides.merge_sink(name, sink);
            let buckets = sink.buckets.clone();
            let put_command = |definition| SinkCommand::Put {
                name: name.clone(),
                buckets,
                definition,
                secret: None,
                paused: false,
            };
            plan.add_step(
                &["sinks", name],
                sink.parse().map(put_command).map(Command::Sink),
            )?;
        }

        for (name, fleet) in &manifest.fleets {
            plan.add_fleet(name, &site_overrides.merge_fleet(name, fleet))?;
        }

        plan.add_sources(state, &mut site_overrides)?;

        for (name, task) in &manifest.tasks {
            let put_command = |definition| TaskCommand::Put {
                name: name.clone(),
                definition: Box::new(definition),
                fence_floor: 0,
                at_ms: planned_at_ms,
            };
            plan.add_step(
                &["tasks", name],
                site_overrides
                    .merge_task(name, task)
                    .parse()
                    .map(put_command)
                    .map(Command::Task),
            )?;
        }

        plan.notes.append(&mut site_overrides.notes);
        plan.add_reused_bucket_notes(state);
        let servers_without_address = manifest
            .servers
            .keys()
            .filter(|name| !state.sections.app.servers.contains_key(*name));
        plan.notes.extend(servers_without_address.map(|name| {
            format!("server `{name}` has no address; an admin sets it with `ringfort app server {name} URL`")
        }));
        Ok(plan)
    }

    fn add_buckets(
        &mut self,
        original_state: &State,
        site_overrides: &mut SiteOverrides<'_>,
    ) -> Result<(), ManifestError> {
        for (name, bucket) in &self.package.manifest.buckets {
            let ttl = match bucket.ttl.as_deref() {
                Some(ttl) if !site_overrides.keeps_ttl(name, bucket) => Some(ttl),
                _ => None,
            };
            self.add_step(
                &["buckets", name],
                self.bucket_command(
                    name,
                    bucket,
                    site_overrides.merge_quorums(name, bucket),
                    ttl,
                ),
            )?;

            if let Some(declared_partitioning) = bucket.partition_by
                && original_state
                    .check_partition_by(name, declared_partitioning)
                    .is_err()
            {
                let partition_key = declared_partitioning.name();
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
        site_overrides: &mut SiteOverrides<'_>,
    ) -> Result<(), ManifestError> {
        for (name, source) in &self.package.manifest.sources {
            let source = site_overrides.merge_source(name, source);
            let reuses_bucket = original_state.source(name).is_err()
                && original_state.buckets.contains_key(&source.bucket);
            let put_source = source.parse().and_then(|definition| {
                if reuses_bucket && definition.mode == Mode::Mirror {
                    self.notes.push(format!(
                        "source `{name}` is a mirror, so it deletes the keys of bucket `{}` that its file lacks",
                        source.bucket
                    ));
                }
                Ok(PutSource {
                    definition,
                    task: source.task_definition(name)?,
                    secret: None,
                    starts_paused: false,
                    at_ms: self.planned_at_ms,
                })
            });
            self.add_step(
                &["sources", name],
                put_source.map(|put| Command::Source(SourceCommand::put(name.clone(), put))),
            )?;
        }
        Ok(())
    }

    /// Warns about each object class of the app that takes over an existing bucket, whose values
    /// may not be objects.
    fn add_reused_bucket_notes(&mut self, original_state: &State) {
        for (name, object_class) in &self.package.manifest.classes {
            let bucket = &object_class.bucket;
            if original_state
                .buckets
                .get(bucket)
                .is_some_and(|existing_bucket| {
                    !original_state
                        .schema(existing_bucket.id)
                        .indexes
                        .contains_key(ALARMS_INDEX)
                })
            {
                self.notes.push(format!(
                    "class `{name}` takes the existing bucket `{bucket}`; calls fail for each key whose value is \
                     no object"
                ));
            }
        }
    }

    /// Like `apply_and_record`, for a command whose construction may have failed.
    fn add_step(
        &mut self,
        manifest_path: &[&str],
        command: Result<Command, impl Into<BoxError>>,
    ) -> Result<(), ManifestError> {
        self.apply_and_record(
            manifest_path,
            command.map_err(|error| self.package.manifest.error_at(manifest_path, error))?,
        )
    }

    /// Applies a command to the copy of the state, and records it as a step if it changes anything.
    /// `manifest_path` is the TOML key path that an error names.
    fn apply_and_record(
        &mut self,
        manifest_path: &[&str],
        command: Command,
    ) -> Result<(), ManifestError> {
        let description = command.describe_with_old_values(&self.state);
        let apply_outcome = self
            .state
            .apply(command.clone())
            .map_err(|error| self.package.manifest.error_at(manifest_path, error))?;

        if apply_outcome != Applied::Unchanged {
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
            .field_consistency
            .iter()
            .filter(|(_, consistency)| **consistency == Consistency::Strong)
            .map(|(field, _)| field.clone());
        let criticality = bucket.criticality;

        // Most settings that the manifest omits keep their current values. An omitted kind instead
        // means the default kind, even for an existing bucket, because the app's code relies on the
        // kind.
        let kind = Some(bucket.kind.unwrap_or(Definition::default().kind));
        let existing_definition = self
            .state
            .buckets
            .get(name)
            .map(|existing_bucket| &existing_bucket.definition);
        let partition_by = if existing_definition.is_none() {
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
            class: criticality,
            strong_fields: Some(strong_fields.collect()),
            partition_by,
        };
        let definition = apply_options(existing_definition.cloned().unwrap_or_default(), &options);

        if existing_definition.is_some_and(|existing_definition| {
            definition.ttl_ms.unwrap_or(u64::MAX) < existing_definition.ttl_ms.unwrap_or(u64::MAX)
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
        let content =
            content::from_request_body(name, content_type, self.package.file_content(file), true)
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
            submitted_ms: self.planned_at_ms,
        };
        Ok(Command::Document(DocumentCommand::Put {
            name: name.to_owned(),
            draft: Box::new(draft),
        }))
    }

    /// Plans the steps for a fleet: a group of devices that authenticate with the fleet's public
    /// keys.
    ///
    /// A key is removed only if the previous manifest declared it and the new one does not. Keys
    /// that an admin has added therefore stay. Keys that an admin has removed are not added again.
    fn add_fleet(&mut self, name: &str, fleet: &manage::Document) -> Result<(), ManifestError> {
        let manifest_path = ["fleets", name];
        let existing_definition = self
            .state
            .fleet(name)
            .ok()
            .map(|existing_fleet| existing_fleet.definition.clone());
        let declared_keys = declared_fleet_keys(self.package, name)?;
        let previous_fingerprints = self
            .state
            .sections
            .app
            .fleet_keys
            .get(name)
            .cloned()
            .unwrap_or_default();

        let mut keys = existing_definition
            .as_ref()
            .map(|existing_definition| existing_definition.public_keys.clone())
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
            if existing_definition.is_some() && previous_fingerprints.contains(&fingerprint) {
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

        let rate =
            fleet.rate.or(existing_definition
                .map(|existing_definition| existing_definition.requests_per_second));
        let put_command = manage::Document {
            keys: Vec::new(),
            rate,
            ..fleet.clone()
        }
        .to_definition()
        .map(|mut definition| {
            definition.public_keys = keys;
            Command::Fleet(FleetCommand::Put {
                name: name.to_owned(),
                definition,
            })
        });
        self.add_step(&manifest_path, put_command)?;

        let Some(bytes_per_hour) = fleet.volume else {
            return Ok(());
        };
        self.apply_and_record(
            &manifest_path,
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
    let key_files = package
        .manifest
        .fleets
        .get(fleet)
        .into_iter()
        .flat_map(|fleet| &fleet.keys);
    let read_keys = |file: &String| {
        keys::parse_public_keys(package.file_content(file)).map_err(|error| {
            let error = StepError::InvalidFile {
                file: file.clone(),
                source: error.into(),
            };
            package.manifest.error_at(&["fleets", fleet, "keys"], error)
        })
    };
    Ok(key_files
        .map(read_keys)
        .collect::<Result<Vec<_>, _>>()?
        .concat())
}
