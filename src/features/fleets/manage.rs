//! Manages fleets, which are sets of devices with the same access rules. This module defines
//! fleets, blocks devices, and shows the data of a single device. A fleet's access rules are
//! *patterns*, which select the data keys that each device may read or write.

use std::ops::Bound;

use ringfort_proto::level::FormatLevel;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Fleets, keys};
use crate::kv_requests::forward_range;
use crate::presence::view::Present;
use ringfort_base::{schema, time};
use ringfort_proto::access::fleet::{self, FleetDefinition, Pattern, RATE_DEFAULT};
use ringfort_proto::applied::Applied;
use ringfort_proto::control::fleets::{Fleet, FleetCommand, IDS_PER_COMMAND_MAX};
use ringfort_proto::control::{Command, State};
use ringfort_proto::refusal::{Reason, invalid_field};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;

/// The maximum number of keys per pattern in a [`DeviceView`]. To see more keys, list the bucket.
const KEYS_PER_PATTERN_MAX: usize = 20;

/// The definition of a fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "PutFleetRequest", extend("required" = ["keys"]))]
pub struct Document {
    /// The public keys, as PEM text, that verify the tokens of the fleet's devices.
    #[schemars(length(max = 8))]
    pub keys: Vec<String>,
    /// The patterns that select the data keys that a device may read.
    #[schemars(length(max = 16))]
    pub read: Vec<String>,
    /// The patterns that select the data keys that a device may write.
    #[schemars(length(max = 16))]
    pub write: Vec<String>,
    /// The requests per second that a device may make at one machine.
    #[schemars(range(min = 1))]
    pub rate: Option<u32>,
    /// The bytes that a device may write in an hour, or 0 for no limit. If this is omitted, the
    /// fleet keeps its current limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Fleet")]
pub struct FleetView {
    pub name: String,
    pub keys: Vec<String>,
    pub fingerprints: Vec<String>,
    pub read: Vec<String>,
    pub write: Vec<String>,
    /// The requests per second that a device may make at one machine.
    pub rate: u32,
    /// The bytes that a device may write in an hour, or 0 for no limit.
    #[serde(default)]
    pub volume: u64,
    /// The number of blocked devices.
    pub blocked: usize,
    /// Warnings about patterns that currently grant no access.
    #[serde(default)]
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceView {
    pub fleet: String,
    pub id: String,
    pub blocked: bool,
    /// The device's data, with one entry for each pattern that contains the device's id.
    pub parts: Vec<PatternView>,
}

/// The keys that a device can access through one of its fleet's patterns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "PartView")]
pub struct PatternView {
    pub bucket: String,
    pub prefix: String,
    pub is_one_key: bool,
    pub read: bool,
    pub write: bool,
    pub keys: Vec<KeyView>,
    /// Whether the keys belong to a file bucket.
    #[serde(default)]
    pub has_files: bool,
    /// Whether there are more keys than `keys` lists.
    pub more: bool,
    /// The ids that match this pattern and are online, according to the bucket's presence tracking.
    pub present: Vec<Present>,
    /// Why the keys could not be listed.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyView {
    pub key: String,
    pub size: u64,
    #[schemars(transform = schema::time)]
    pub written: String,
}

/// A fleet as one line of a backup. A long block list is split across several lines, and each line
/// repeats the fleet's definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFleet {
    name: String,
    definition: Document,
    #[serde(rename = "blocked")]
    blocked_ids: Vec<String>,
}

impl Document {
    fn from_definition(definition: &FleetDefinition) -> Self {
        let to_strings = |patterns: &[Pattern]| patterns.iter().map(ToString::to_string).collect();
        Self {
            keys: definition
                .public_keys
                .iter()
                .map(keys::public_key_to_pem)
                .collect(),
            read: to_strings(&definition.read_patterns),
            write: to_strings(&definition.write_patterns),
            rate: Some(definition.requests_per_second),
            volume: None,
        }
    }

    pub fn to_definition(&self) -> Result<FleetDefinition, NodeError> {
        let parse_patterns = |field: &str, texts: &[String]| {
            texts
                .iter()
                .map(|text| Pattern::parse(text).map_err(|reason| invalid_field(field, reason)))
                .collect::<Result<_, _>>()
        };
        let public_keys = self.keys.iter().map(|text| {
            keys::parse_public_keys(text.as_bytes()).map_err(|reason| invalid_field("keys", reason))
        });
        let public_keys = public_keys.collect::<Result<Vec<_>, _>>()?.concat();

        Ok(FleetDefinition {
            public_keys,
            read_patterns: parse_patterns("read", &self.read)?,
            write_patterns: parse_patterns("write", &self.write)?,
            requests_per_second: self.rate.unwrap_or(RATE_DEFAULT),
        })
    }
}

impl PatternView {
    /// The access that the pattern grants, as text.
    pub fn rights(&self) -> &'static str {
        match (self.read, self.write) {
            (true, true) => "read and write",
            (true, false) => "read",
            (false, _) => "write",
        }
    }
}

impl FleetView {
    fn new(state: &State, name: &str, fleet: &Fleet) -> Self {
        let definition = &fleet.definition;
        let Document {
            keys, read, write, ..
        } = Document::from_definition(definition);
        Self {
            name: name.to_owned(),
            keys,
            fingerprints: definition
                .public_keys
                .iter()
                .map(fleet::PublicKey::fingerprint)
                .collect(),
            read,
            write,
            rate: definition.requests_per_second,
            volume: state.fleet_bytes_per_hour(name),
            blocked: fleet.blocked_ids.len(),
            warnings: state.fleet_warnings(definition),
        }
    }
}

impl Fleets {
    pub fn views(&self) -> Vec<FleetView> {
        let state = self.control.state();
        state
            .sections
            .fleets
            .iter()
            .map(|(name, fleet)| FleetView::new(&state, name, fleet))
            .collect()
    }

    /// Returns a fleet, after refreshing this node's copy of the cluster configuration. Another
    /// node may have just changed the fleet.
    async fn latest_fleet(&self, name: &str) -> Result<Fleet, NodeError> {
        self.control.catch_up_if_possible().await;
        Ok(self.control.state().fleet(name)?.clone())
    }

    pub async fn view(&self, name: &str) -> Result<FleetView, NodeError> {
        let fleet = self.latest_fleet(name).await?;
        Ok(FleetView::new(&self.control.state(), name, &fleet))
    }

    /// Creates a fleet or replaces its definition. Returns whether it is new.
    pub async fn put(
        &self,
        caller: &Caller,
        name: &str,
        document: &Document,
    ) -> Result<bool, NodeError> {
        if document.keys.is_empty() {
            return Err(Reason::Invalid
                .because("keys: a fleet needs a public key; `ringfort fleet keygen` makes one")
                .into());
        }

        let definition = document.to_definition()?;
        definition
            .check()
            .map_err(|reason| Reason::Invalid.because(reason.to_string()))?;
        if let Some(volume) = document.volume {
            fleet::check_write_quota(volume)
                .map_err(|error| Reason::Invalid.because(error.to_string()))?;
        }

        // If the cluster's data format version (`FormatLevel`) is at least 4, one command sets both
        // the definition and the write quota (`volume`). Older formats need two commands.
        if let Some(bytes_per_hour) = document.volume
            && self.control.state().level() >= FormatLevel::FOUR
        {
            let put_command = FleetCommand::PutWithVolume {
                name: name.to_owned(),
                definition,
                bytes_per_hour,
            };
            return Ok(self
                .control
                .submit(caller, Command::Fleet(put_command))
                .await?
                == Applied::Created);
        }

        let put_command = FleetCommand::Put {
            name: name.to_owned(),
            definition,
        };
        let applied = self
            .control
            .submit(caller, Command::Fleet(put_command))
            .await?;
        if let Some(bytes_per_hour) = document.volume {
            set_write_quota(&self.control, caller, name, bytes_per_hour).await?;
        }
        Ok(applied == Applied::Created)
    }

    pub async fn remove(&self, caller: &Caller, name: &str) -> Result<(), NodeError> {
        self.latest_fleet(name).await?;
        self.control
            .submit(
                caller,
                Command::Fleet(FleetCommand::Remove {
                    name: name.to_owned(),
                }),
            )
            .await
            .map(drop)
    }

    /// Blocks or unblocks the ids atomically. Fails if an id is invalid or the block list is full.
    pub async fn set_blocked(
        &self,
        caller: &Caller,
        name: &str,
        ids: Vec<String>,
        is_blocked: bool,
    ) -> Result<(), NodeError> {
        self.latest_fleet(name).await?;
        let name = name.to_owned();
        let command = if is_blocked {
            FleetCommand::Block { name, ids }
        } else {
            FleetCommand::Unblock { name, ids }
        };
        self.control
            .submit(caller, Command::Fleet(command))
            .await
            .map(drop)
    }

    /// Returns a page of the blocked device ids, and whether more ids follow.
    pub async fn list_blocked_ids(
        &self,
        name: &str,
        after_id: &str,
        limit: usize,
    ) -> Result<(Vec<String>, bool), NodeError> {
        let fleet = self.latest_fleet(name).await?;
        let mut ids = fleet
            .blocked_ids
            .range::<str, _>((Bound::Excluded(after_id), Bound::Unbounded));
        Ok((
            ids.by_ref().take(limit).cloned().collect(),
            ids.next().is_some(),
        ))
    }

    /// Shows what the cluster stores for a device. Any valid id is accepted, because devices are
    /// not registered.
    pub async fn device_view(
        &self,
        fleet_name: &str,
        device_id: &str,
    ) -> Result<DeviceView, NodeError> {
        let Fleet {
            definition,
            blocked_ids,
        } = self.latest_fleet(fleet_name).await?;
        fleet::check_id(device_id).map_err(|error| Reason::Invalid.because(error.to_string()))?;

        let mut pattern_views = Vec::new();
        // A pattern that grants both reading and writing occurs twice, but is shown once.
        let mut device_patterns: Vec<&Pattern> = Vec::new();
        for pattern in definition.patterns() {
            if pattern.has_id() && !device_patterns.contains(&pattern) {
                device_patterns.push(pattern);
            }
        }

        for pattern in device_patterns {
            let key_scope = pattern.area(device_id);
            let may_read = definition.read_patterns.contains(pattern);
            let may_write = definition.write_patterns.contains(pattern);
            let mut pattern_view = PatternView {
                bucket: key_scope.bucket,
                prefix: key_scope.prefix,
                is_one_key: pattern.is_one_key(),
                read: may_read,
                write: may_write,
                ..PatternView::default()
            };
            pattern_view.error = Box::pin(self.fill_pattern_view(&mut pattern_view))
                .await
                .err()
                .map(|error| error.to_string());
            pattern_views.push(pattern_view);
        }

        Ok(DeviceView {
            fleet: fleet_name.to_owned(),
            id: device_id.to_owned(),
            blocked: blocked_ids.contains(device_id),
            parts: pattern_views,
        })
    }

    /// Fills in the keys that match the pattern, and the matching ids that presence tracking
    /// reports as online.
    async fn fill_pattern_view(&self, pattern_view: &mut PatternView) -> Result<(), NodeError> {
        let PatternView {
            ref bucket,
            ref prefix,
            is_one_key,
            ..
        } = *pattern_view;
        let range = forward_range(prefix.as_str(), "");
        let key_view = |key: &[u8], size, written_ms| KeyView {
            key: String::from_utf8_lossy(key).into_owned(),
            size,
            written: time::rfc3339(written_ms),
        };

        let file_bucket = self.files.bucket(bucket).await.ok();
        pattern_view.has_files = file_bucket.is_some();
        pattern_view.keys = match file_bucket {
            Some(file_bucket) => {
                let entries = self
                    .files
                    .list(&file_bucket, range, KEYS_PER_PATTERN_MAX + 1)
                    .await?
                    .files;
                entries
                    .iter()
                    .map(|(file, version)| {
                        key_view(file.key().as_bytes(), version.size, version.uploaded_ms)
                    })
                    .collect()
            }
            None => {
                let entries = self
                    .kv
                    .list(bucket, range, KEYS_PER_PATTERN_MAX + 1)
                    .await?
                    .keys;
                entries
                    .iter()
                    .map(|entry| key_view(&entry.key, entry.size, entry.modified_ms))
                    .collect()
            }
        };

        pattern_view
            .keys
            .retain(|entry| !is_one_key || entry.key == *prefix);
        pattern_view.more = pattern_view.keys.len() > KEYS_PER_PATTERN_MAX;
        pattern_view.keys.truncate(KEYS_PER_PATTERN_MAX);

        pattern_view.present = match (
            self.presence.enabled_bucket_names().contains(bucket),
            is_one_key,
        ) {
            (false, _) => Vec::new(),
            (true, true) => self
                .presence
                .get(bucket, prefix)
                .await?
                .into_iter()
                .collect(),
            (true, false) => {
                self.presence
                    .list(bucket, prefix, "", KEYS_PER_PATTERN_MAX)
                    .await?
                    .ids
            }
        };
        Ok(())
    }
}

async fn set_write_quota(
    control: &Control,
    caller: &Caller,
    name: &str,
    bytes_per_hour: u64,
) -> Result<(), NodeError> {
    let command = FleetCommand::SetVolume {
        name: name.to_owned(),
        bytes_per_hour,
    };
    control
        .submit(caller, Command::Fleet(command))
        .await
        .map(drop)
}

/// Returns the backup lines of all fleets.
pub fn backup_lines(state: &State) -> impl Iterator<Item = SavedFleet> {
    state.sections.fleets.iter().flat_map(|(name, fleet)| {
        let mut ids = fleet.blocked_ids.iter();
        // A restore treats a missing `volume` as no limit.
        let volume = Some(state.fleet_bytes_per_hour(name)).filter(|volume| *volume > 0);
        (0..fleet.blocked_ids.len().div_ceil(IDS_PER_COMMAND_MAX).max(1)).map(move |_| SavedFleet {
            name: name.clone(),
            definition: Document {
                volume,
                ..Document::from_definition(&fleet.definition)
            },
            blocked_ids: ids.by_ref().take(IDS_PER_COMMAND_MAX).cloned().collect(),
        })
    })
}

/// Returns the commands that restore the saved fleets, and a label for each fleet that already
/// exists with a different definition.
///
/// For an existing fleet, the commands only add the saved ids to its block list. A fleet without
/// public keys does not count as existing, because an interrupted restore leaves such a fleet.
fn plan_restore(
    state: &State,
    saved_fleets: &[SavedFleet],
) -> Result<(Vec<FleetCommand>, Vec<String>), NodeError> {
    let mut commands = Vec::new();
    let mut conflicting_fleets = Vec::new();
    for lines in saved_fleets.chunk_by(|line, next| line.name == next.name) {
        let Some(SavedFleet {
            name, definition, ..
        }) = lines.first()
        else {
            continue;
        };

        let bytes_per_hour = definition.volume.unwrap_or(0);
        let definition = definition.to_definition()?;
        let existing_fleet = state
            .fleet(name)
            .ok()
            .filter(|existing_fleet| !existing_fleet.definition.public_keys.is_empty());
        let put_command = |definition| FleetCommand::Put {
            name: name.clone(),
            definition,
        };

        // The fleet's public keys are restored last, so that no device is admitted before the block
        // list is complete.
        if existing_fleet.is_none() {
            commands.push(put_command(FleetDefinition {
                public_keys: Vec::new(),
                ..definition.clone()
            }));
            commands.push(FleetCommand::SetVolume {
                name: name.clone(),
                bytes_per_hour,
            });
        }
        commands.extend(lines.iter().map(|line| FleetCommand::Block {
            name: name.clone(),
            ids: line.blocked_ids.clone(),
        }));

        match existing_fleet {
            None => commands.push(put_command(definition)),
            Some(existing_fleet) if *existing_fleet.definition != definition => {
                conflicting_fleets.push(format!("fleet {name}"))
            }
            Some(_) => {}
        }
    }
    Ok((commands, conflicting_fleets))
}

/// Checks that the saved fleets are compatible with the existing fleets, by applying the restore's
/// commands to a copy of `state`.
pub fn check_restore(state: &State, saved_fleets: &[SavedFleet]) -> Result<(), NodeError> {
    let mut state_copy = state.clone();
    for command in plan_restore(state, saved_fleets)?.0 {
        state_copy.apply(Command::Fleet(command))?;
    }
    Ok(())
}

/// Restores fleets from a backup. An existing fleet keeps its definition. Returns a label for each
/// existing fleet whose definition differs from the backup.
pub async fn restore(
    control: &Control,
    caller: &Caller,
    saved_fleets: &[SavedFleet],
) -> Result<Vec<String>, NodeError> {
    let (commands, conflicting_fleets) = plan_restore(&control.state(), saved_fleets)?;
    for command in commands {
        control.recheck_access(caller)?;
        control.submit(caller, Command::Fleet(command)).await?;
    }
    Ok(conflicting_fleets)
}
