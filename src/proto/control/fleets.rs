//! Stores fleets in the control state. A fleet is a group of devices whose tokens are signed
//! offline. A fleet's record holds:
//! - the public keys that verify the tokens;
//! - the access patterns, such as `bucket/{id}/`, which select the data that a device may access;
//! - the ids of blocked devices.
//!
//! Apart from a blocked id, nothing is stored about an individual device.
//!
//! A fleet's *volume* is its write quota: the bytes that each device may write per hour.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::State;
use crate::access::fleet::{self, Device, FleetDefinition, Pattern};
use crate::applied::Applied;
use crate::control::migrate::VersionedRule;
use crate::kv::key::check_bucket_name;
use crate::privacy::mark_private;
use crate::refusal::{Reason, Refused};
use ringfort_base::shared::Shared;
use ringfort_base::size;

pub const FLEETS_MAX: usize = 100;
/// The maximum number of blocked device ids across all fleets. These ids occupy at most 25 MiB of
/// the control state, or about 2.5 MiB if they have a typical length.
pub const BLOCKED_DEVICES_MAX: usize = 200_000;
/// The maximum number of device ids that one command may block or unblock.
pub const IDS_PER_COMMAND_MAX: usize = 1000;

pub type Fleets = BTreeMap<String, Fleet>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fleet {
    pub definition: Shared<FleetDefinition>,
    pub blocked_ids: Shared<BTreeSet<String>>,
}

/// Assigns each fleet a generation number, which distinguishes the fleet from removed fleets of the
/// same name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetGenerations {
    /// The number of fleets that were removed since the cluster reached format level 4.
    pub removal_count: u64,
    /// Each fleet's generation, which is the value of `removal_count` when the fleet was created. A
    /// generation of 0 is not stored.
    by_name: BTreeMap<String, u64>,
}

/// A change of a fleet. Commands are stored in the Raft log, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FleetCommand {
    /// Creates or changes a fleet. Its blocked ids stay blocked.
    Put {
        name: String,
        definition: FleetDefinition,
    },
    Remove {
        name: String,
    },
    Block {
        name: String,
        ids: Vec<String>,
    },
    Unblock {
        name: String,
        ids: Vec<String>,
    },
    /// Limits the bytes that each device may write in an hour. 0 means no limit.
    SetVolume {
        name: String,
        bytes_per_hour: u64,
    },
    /// `Put` and `SetVolume` as one atomic command, so that one compare-and-set check covers both
    /// changes. Needs format level 4.
    PutWithVolume {
        name: String,
        definition: FleetDefinition,
        bytes_per_hour: u64,
    },
}

/// Why a device's token is refused although its signature is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceRejection {
    Blocked,
    Expired,
    NotYetValid,
    /// The token is restricted to certain sites (clusters), and this site is not among them.
    OtherSite,
    /// Since the token was verified, its fleet was removed, or has lost the token's signing key or
    /// an access pattern.
    FleetChanged,
}

impl FleetCommand {
    pub(super) fn describe(&self) -> String {
        let describe_devices = |ids: &[String]| match ids {
            [id] => format!("device {}", mark_private(id)),
            all_ids => format!("{} devices", all_ids.len()),
        };
        match self {
            Self::Put { name, definition } => describe_put(name, audit_fields(definition)),
            Self::PutWithVolume {
                name,
                definition,
                bytes_per_hour,
            } => describe_put(name, audit_fields_with_volume(definition, *bytes_per_hour)),
            Self::Remove { name } => format!("removes fleet `{name}`"),
            Self::Block { name, ids } => {
                format!("blocks {} of fleet `{name}`", describe_devices(ids))
            }
            Self::Unblock { name, ids } => {
                format!("unblocks {} of fleet `{name}`", describe_devices(ids))
            }
            Self::SetVolume {
                name,
                bytes_per_hour,
            } => {
                format!(
                    "sets the volume of fleet `{name}`: {}",
                    size::describe_limit(*bytes_per_hour)
                )
            }
        }
    }
}

fn describe_put(name: &str, fields: Vec<(&'static str, String)>) -> String {
    let fields: Vec<_> = fields
        .into_iter()
        .map(|(field, value)| format!("{field} {value}"))
        .collect();
    format!("sets fleet `{name}`: {}", fields.join("; "))
}

pub(super) fn audit_fields_with_volume(
    definition: &FleetDefinition,
    bytes_per_hour: u64,
) -> Vec<(&'static str, String)> {
    let mut fields = audit_fields(definition);
    fields.push(("volume", size::describe_limit(bytes_per_hour)));
    fields
}

/// Returns the name and the displayed value of each field of a definition, for the audit log.
fn audit_fields(definition: &FleetDefinition) -> Vec<(&'static str, String)> {
    let format_patterns = |patterns: &[Pattern]| {
        mark_private(
            &patterns
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(", "),
        )
    };
    let key_fingerprints: Vec<String> = definition
        .public_keys
        .iter()
        .map(fleet::PublicKey::fingerprint)
        .collect();
    vec![
        ("keys", format!("[{}]", key_fingerprints.join(", "))),
        ("read", format_patterns(&definition.read_patterns)),
        ("write", format_patterns(&definition.write_patterns)),
        ("rate", definition.requests_per_second.to_string()),
    ]
}

fn check_volume(bytes_per_hour: u64) -> Result<(), Refused> {
    fleet::check_write_quota(bytes_per_hour)
        .map_err(|error| Reason::Invalid.because(error.to_string()))
}

impl State {
    pub fn fleet(&self, name: &str) -> Result<&Fleet, Refused> {
        self.sections.fleets.get(name).ok_or_else(|| {
            Reason::NotFound.because(format!("there is no fleet `{}`", name.escape_debug()))
        })
    }

    pub fn check_device(&self, device: &Device, now_ms: u64) -> Result<(), DeviceRejection> {
        let Some(fleet) = self.sections.fleets.get(&device.fleet) else {
            return Err(DeviceRejection::FleetChanged);
        };
        if !device.is_still_authorized_by(fleet.definition.arc()) {
            return Err(DeviceRejection::FleetChanged);
        }
        if fleet.blocked_ids.contains(&device.id) {
            return Err(DeviceRejection::Blocked);
        }

        if device
            .expires_at_ms
            .is_some_and(|expires_ms| now_ms >= expires_ms)
        {
            return Err(DeviceRejection::Expired);
        }
        if now_ms < device.not_before_ms {
            return Err(DeviceRejection::NotYetValid);
        }

        if let Some(sites) = device.sites.as_deref()
            && !self.is_local_site_in(sites)
        {
            return Err(DeviceRejection::OtherSite);
        }
        Ok(())
    }

    fn is_local_site_in(&self, sites: &[String]) -> bool {
        let local_site_name = self.sections.settings.get(super::settings::SITE_NAME);
        local_site_name.is_some_and(|name| sites.iter().any(|site| site == name.reveal()))
    }

    /// The bytes that each device of a fleet may write per hour. 0 means no limit.
    pub fn fleet_bytes_per_hour(&self, name: &str) -> u64 {
        let default_bytes_per_hour = if self.is_rule_active(VersionedRule::LimitsFleetVolumes) {
            fleet::WRITE_QUOTA_DEFAULT
        } else {
            0
        };
        self.sections
            .fleet_write_limits
            .get(name)
            .copied()
            .unwrap_or(default_bytes_per_hour)
    }

    fn set_volume(&mut self, name: String, bytes_per_hour: u64) -> Result<Applied, Refused> {
        self.fleet(&name)?;
        check_volume(bytes_per_hour)?;
        if self.fleet_bytes_per_hour(&name) == bytes_per_hour {
            return Ok(Applied::Unchanged);
        }

        self.sections
            .fleet_write_limits
            .insert(name, bytes_per_hour);
        Ok(Applied::Changed)
    }

    /// Returns a number that distinguishes this fleet from every removed fleet of the same name.
    pub fn fleet_generation(&self, name: &str) -> u64 {
        let generations = &self.sections.fleet_generations;
        generations.by_name.get(name).copied().unwrap_or(0)
    }

    pub fn blocked_device_count(&self) -> usize {
        self.sections
            .fleets
            .values()
            .map(|fleet| fleet.blocked_ids.len())
            .sum()
    }

    pub(super) fn apply_fleet_command(
        &mut self,
        command: FleetCommand,
    ) -> Result<Applied, Refused> {
        match command {
            FleetCommand::Put { name, definition } => self.put_fleet(name, definition),
            FleetCommand::Remove { name } => {
                self.fleet(&name)?;
                self.sections.fleets.remove(&name);
                self.sections.fleet_write_limits.remove(&name);
                if self.is_rule_active(VersionedRule::CountsFleetRemovals) {
                    self.sections.fleet_generations.removal_count += 1;
                    self.sections.fleet_generations.by_name.remove(&name);
                }
                Ok(Applied::Removed)
            }
            FleetCommand::Block { name, ids } => self.set_blocked(&name, ids, true),
            FleetCommand::Unblock { name, ids } => self.set_blocked(&name, ids, false),
            FleetCommand::SetVolume {
                name,
                bytes_per_hour,
            } => self.set_volume(name, bytes_per_hour),
            FleetCommand::PutWithVolume {
                name,
                definition,
                bytes_per_hour,
            } => {
                // Validate the volume before changing the definition, so that a refused command
                // changes nothing.
                check_volume(bytes_per_hour)?;

                let definition_outcome = self.put_fleet(name.clone(), definition)?;
                let volume_outcome = self.set_volume(name, bytes_per_hour)?;
                Ok(if definition_outcome == Applied::Unchanged {
                    volume_outcome
                } else {
                    definition_outcome
                })
            }
        }
    }

    fn put_fleet(&mut self, name: String, definition: FleetDefinition) -> Result<Applied, Refused> {
        let invalid_name_message = "a fleet's name has 1 to 63 small letters, digits and `. _ -`, and begins with a letter or digit";
        check_bucket_name(&name)
            .map_err(|_bucket_name_error| Reason::Invalid.because(invalid_name_message))?;
        definition
            .check()
            .map_err(|error| Reason::Invalid.because(error.to_string()))?;

        // A device's id replaces `{id}` in its patterns. A crafted id could therefore give access
        // to another pattern's data: the id `shared` turns `b/{id}/` into `b/shared/`. Refuse every
        // such pair of patterns, within this fleet or across fleets.
        let other_patterns = self
            .sections
            .fleets
            .iter()
            .filter(|(other_name, _)| **other_name != name)
            .flat_map(|(_, other_fleet)| other_fleet.definition.patterns());
        for other_pattern in other_patterns.chain(definition.patterns()) {
            let pairs = definition.patterns().flat_map(|new_pattern| {
                [(new_pattern, other_pattern), (other_pattern, new_pattern)]
            });
            if let Some((id_pattern, victim)) = pairs
                .into_iter()
                .find(|(id_pattern, victim)| id_pattern.could_overlap(victim))
            {
                return Err(Reason::Invalid.because(format!(
                    "a device of `{id_pattern}` could reach `{victim}` by its id; give each a prefix of its own"
                )));
            }
        }

        let (blocked_ids, applied) = match self.sections.fleets.get(&name) {
            Some(existing) if *existing.definition == definition => return Ok(Applied::Unchanged),
            Some(existing) => (existing.blocked_ids.clone(), Applied::Changed),
            None if self.sections.fleets.len() >= FLEETS_MAX => {
                return Err(
                    Reason::Full.because(format!("a cluster has at most {FLEETS_MAX} fleets"))
                );
            }
            None => (Shared::default(), Applied::Created),
        };

        let generations = &mut self.sections.fleet_generations;
        if applied == Applied::Created && generations.removal_count > 0 {
            let generation = generations.removal_count;
            generations.by_name.insert(name.clone(), generation);
        }

        self.sections.fleets.insert(
            name,
            Fleet {
                definition: definition.into(),
                blocked_ids,
            },
        );
        Ok(applied)
    }

    fn set_blocked(
        &mut self,
        name: &str,
        ids: Vec<String>,
        is_blocked: bool,
    ) -> Result<Applied, Refused> {
        if ids.len() > IDS_PER_COMMAND_MAX {
            return Err(
                Reason::Invalid.because(format!("ids: at most {IDS_PER_COMMAND_MAX} at once"))
            );
        }
        for id in &ids {
            fleet::check_id(id).map_err(|error| Reason::Invalid.because(error.to_string()))?;
        }

        let blocked_ids = &self.fleet(name)?.blocked_ids;
        let changed_ids: BTreeSet<String> = ids
            .into_iter()
            .filter(|id| blocked_ids.contains(id) != is_blocked)
            .collect();
        if changed_ids.is_empty() {
            return Ok(Applied::Unchanged);
        }
        if is_blocked && self.blocked_device_count() + changed_ids.len() > BLOCKED_DEVICES_MAX {
            return Err(Reason::Full.because(format!(
                "a cluster blocks at most {BLOCKED_DEVICES_MAX} devices; replace the fleet's key instead"
            )));
        }

        if let Some(Fleet { blocked_ids, .. }) = self.sections.fleets.get_mut(name) {
            if is_blocked {
                blocked_ids.extend(changed_ids)
            } else {
                blocked_ids.retain(|id| !changed_ids.contains(id))
            }
        }
        Ok(Applied::Changed)
    }
}

#[cfg(test)]
mod tests {
    use super::{DeviceRejection, FleetCommand};
    use crate::access::fleet::{Device, FleetDefinition, Pattern, PublicKey};
    use crate::applied::Applied;
    use crate::control::tests::fixtures::{assert_stored_bytes_end_with, state_at_level};
    use crate::control::{Command, State};
    use crate::level::FormatLevel;
    use ringfort_base::codec;

    fn put_fleet(name: &str, key_bytes: &[u8], read_patterns: &[&str]) -> Command {
        let public_keys = key_bytes
            .iter()
            .map(|byte| PublicKey::Ed25519(vec![*byte]))
            .collect();
        let parsed_patterns = read_patterns
            .iter()
            .map(|text| Pattern::parse(text).unwrap())
            .collect();
        Command::Fleet(FleetCommand::Put {
            name: name.to_owned(),
            definition: FleetDefinition {
                public_keys,
                read_patterns: parsed_patterns,
                write_patterns: Vec::new(),
                requests_per_second: 9,
            },
        })
    }

    fn block_device() -> Command {
        Command::Fleet(FleetCommand::Block {
            name: "f".to_owned(),
            ids: vec!["x".to_owned()],
        })
    }

    fn state_with_fleet() -> State {
        let mut state = state_at_level(FormatLevel::OLDEST);
        assert_eq!(
            state.apply(put_fleet("f", &[1], &["b/{id}/"])),
            Ok(Applied::Created)
        );
        state
    }

    #[test]
    fn a_device_token_is_valid_until_it_expires_is_blocked_or_loses_its_key_or_pattern() {
        let state = state_with_fleet();
        let definition = state.fleet("f").unwrap().definition.arc().clone();
        let device = Device {
            fleet: "f".to_owned(),
            id: "x".to_owned(),
            expires_at_ms: Some(9),
            not_before_ms: 2,
            sites: None,
            key_index: 0,
            definition,
        };
        assert_eq!(
            [1, 2, 9].map(|now_ms| state.check_device(&device, now_ms)),
            [
                Err(DeviceRejection::NotYetValid),
                Ok(()),
                Err(DeviceRejection::Expired)
            ]
        );
        for (commands, expected) in [
            (vec![put_fleet("f", &[2, 1], &["c/", "b/{id}/"])], Ok(())),
            (
                vec![put_fleet("f", &[2], &["b/{id}/"])],
                Err(DeviceRejection::FleetChanged),
            ),
            (
                vec![put_fleet("f", &[1], &["c/"])],
                Err(DeviceRejection::FleetChanged),
            ),
            (
                vec![block_device(), put_fleet("f", &[1, 2], &["b/{id}/"])],
                Err(DeviceRejection::Blocked),
            ),
            (
                vec![Command::Fleet(FleetCommand::Remove {
                    name: "f".to_owned(),
                })],
                Err(DeviceRejection::FleetChanged),
            ),
        ] {
            let mut state = state.clone();
            for command in commands {
                state.apply(command).unwrap();
            }
            assert_eq!(state.check_device(&device, 5), expected);
        }
    }

    #[test]
    fn patterns_are_refused_if_a_crafted_device_id_could_make_them_overlap() {
        let mut state = state_with_fleet();
        for overlapping_put in [
            put_fleet("g", &[1], &["b/site/{id}/"]),
            put_fleet("g", &[1], &["b/shared/"]),
            put_fleet("g", &[1], &["c/a{id}", "c/ab{id}"]),
        ] {
            assert!(
                state
                    .apply(overlapping_put)
                    .unwrap_err()
                    .to_string()
                    .contains("could reach")
            );
        }
        assert_eq!(state, state_with_fleet());
        assert_eq!(
            state.apply(put_fleet("g", &[1], &["b", "b/{id}"])),
            Ok(Applied::Created)
        );
    }

    #[test]
    fn a_recreated_fleet_gets_a_new_generation_that_matches_golden_bytes() {
        let recreate_fleet = |state: &mut State| {
            let name = "f".to_owned();
            state
                .apply(Command::Fleet(FleetCommand::Remove { name }))
                .unwrap();
            state.apply(put_fleet("f", &[1], &["b/{id}/"])).unwrap();
            state.fleet_generation("f")
        };

        // Below format level 4 removals are not counted, because the previous release could not
        // read the counter.
        let mut state = state_with_fleet();
        assert_eq!(recreate_fleet(&mut state), 0);

        state.sections.format = FormatLevel::FOUR.to_stored();
        assert_eq!(recreate_fleet(&mut state), 1);
        assert_eq!(recreate_fleet(&mut state), 2);

        assert_stored_bytes_end_with(&state, "20050201016602");
    }

    #[test]
    fn a_definition_and_its_volume_change_together_or_not_at_all() {
        let mut state = state_with_fleet();
        state.sections.format = FormatLevel::FOUR.to_stored();
        let with_volume = |bytes_per_hour| {
            let Command::Fleet(FleetCommand::Put { name, definition }) = put_fleet("f", &[2], &[])
            else {
                unreachable!();
            };
            Command::Fleet(FleetCommand::PutWithVolume {
                name,
                definition,
                bytes_per_hour,
            })
        };

        let before = state.clone();
        state.apply(with_volume(1)).unwrap_err();
        assert_eq!(state, before);

        assert_eq!(state.apply(with_volume(0)), Ok(Applied::Changed));
        assert_eq!(state.fleet_bytes_per_hour("f"), 0);
        assert_ne!(state.fleet("f"), before.fleet("f"));

        assert_eq!(with_volume(0).level(), FormatLevel::FOUR);
        assert_eq!(
            codec::hex(&with_volume(0).to_bytes()),
            "1f0501660100010200000900"
        );
    }

    #[test]
    fn fleets_and_their_commands_match_golden_bytes() {
        let mut state = state_with_fleet();
        state.apply(block_device()).unwrap();
        assert_stored_bytes_end_with(&state, "0b13010166010001010101620001012f0009010178");
        let hex = |command| codec::hex(&postcard::to_vec(&command).unwrap());
        assert_eq!(
            [hex(put_fleet("f", &[1], &["b/{id}/"])), hex(block_device())],
            ["1f000166010001010101620001012f0009", "1f020166010178"]
        );
    }
}
