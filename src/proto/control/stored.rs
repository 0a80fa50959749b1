//! The on-disk encoding of the control state. It has up to four parts:
//!
//! ```text
//! [the base fields] [upgrade] [tasks] [sections: a list of (tag, bytes)]
//! ```
//!
//! The base fields are those that `State` encodes with serde's derive. The sections hold the state
//! that later releases added. Add new state only as a section.
//!
//! Unused sections and unused trailing parts are omitted, so an older release can read the state as
//! long as nothing newer is in use. Decoding fails on invalid bytes and on an unknown tag.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;

use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::fleets::{FleetGenerations, Fleets};
use super::schemas::Schemas;
use super::settings::Settings;
use crate::access::audit::AuditLog;
use crate::app::{App, AppStateV3, DeclaredBuckets, PackageId};
use crate::change_log::sink::AllSinks;
use crate::control::State;
use crate::control::chains::history::ChainHistory;
use crate::control::chains::{Chains, Destination};
use crate::control::copy::RestoredCopy;
use crate::control::history::History;
use crate::control::operations::AdminOperations;
use crate::control::trust::Trust;
use crate::control::update::Update;
use crate::documents::Documents;
use crate::hub::HubState;
use crate::kv::object::Stamp;
use crate::level::{FormatLevel, StoredLevel};
use crate::register::FenceFloors;
use crate::secret::Secret;
use crate::site::Site;
use crate::sources::definition::TableOptions;
use crate::sources::state::Sources;
use crate::standby::Standby;
use crate::tasks::lives::ProgramSessions;
use crate::tasks::state::Tasks;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_base::shared::Shared;

/// The first of the section tags, which follow below. Tags are stored on disk, so never change or
/// reuse one.
const FORMAT_LEVEL: u32 = 1;
const DOCUMENTS: u32 = 2;
const SOURCES: u32 = 3;
const SINKS: u32 = 4;
const SITE: u32 = 5;
const FENCE_FLOORS: u32 = 6;
/// The sessions of client programs ([`Tasks::sessions`]). They need their own section because the
/// stored form of the tasks cannot gain a field.
const PROGRAM_SESSIONS: u32 = 7;
const SCHEMAS: u32 = 8;
const SETTINGS: u32 = 9;
const REMOVED_TOKENS: u32 = 10;
const FLEETS: u32 = 11;
const LAST_FULL_RESTORE_MS: u32 = 12;
const FIRST_BUCKET_SCOPED_BY_NAME: u32 = 13;
/// The `map` buckets that must have no TTL, because they are shared with a second site. They need
/// their own section because the stored form of [`Site`] cannot gain a field.
const SITE_MAPS_WITHOUT_TTL: u32 = 14;
const FLEET_WRITE_LIMITS: u32 = 15;
const APP: u32 = 16;
const SINK_AUTHORIZATIONS: u32 = 17;
const TRUST: u32 = 18;
const SITE_APP_STATE: u32 = 19;
const TIMESTAMP_FLOORS: u32 = 20;
/// The machine-readable record of each entry in the main audit log and the access audit log. The
/// records need their own section because the stored form of an entry cannot gain a field.
const AUDIT_RECORDS: u32 = 21;
const APP_SECRETS: u32 = 22;
const USER_GROUPS: u32 = 23;
const HUB: u32 = 24;
const RESTORED_COPY: u32 = 25;
const APP_BUCKETS: u32 = 26;
const HISTORY: u32 = 27;
/// The section for [`Site::clock_offset_ms`].
const SITE_CLOCK_OFFSET: u32 = 28;
const SESSION_AUDIT: u32 = 29;
/// The [`TableOptions`] of sources (scheduled imports).
const SOURCE_TABLE_OPTIONS: u32 = 30;
const ROLLED_BACK_PACKAGE: u32 = 31;
const FLEET_GENERATIONS: u32 = 32;
const OPERATIONS: u32 = 33;
const BACKUP_CHAINS: u32 = 34;
const BACKUP_HISTORIES: u32 = 35;
const STANDBY: u32 = 36;

/// The parts of the state that are stored as tagged sections.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sections {
    /// The cluster's format level. `None` means level 0.
    pub format: Option<StoredLevel>,
    pub documents: Shared<Documents>,
    pub sources: Shared<Sources>,
    pub sinks: Shared<AllSinks>,
    /// The replication link to a second site (another cluster), and any pending invite to create
    /// that link.
    pub site: Shared<Site>,
    /// The lower bounds for the fencing tokens of registers (named sets of locks).
    pub fence_floors: Shared<FenceFloors>,
    pub schemas: Shared<Schemas>,
    pub settings: Shared<Settings>,
    /// The hashes and names of removed tokens, most recently removed first. They grant no access,
    /// and only serve to name a removed token that a client still presents.
    pub removed_tokens: Shared<Vec<([u8; 32], String)>>,
    pub fleets: Shared<Fleets>,
    /// When a full backup was last restored into this cluster, or 0. New fencing tokens and
    /// document version numbers start above a bound derived from this time. They thus cannot repeat
    /// those that the original cluster issued after the backup.
    pub last_full_restore_ms: u64,
    /// In buckets with this id or a higher one, idempotency keys are scoped by bucket name. In
    /// older buckets, they are scoped by bucket id.
    pub first_bucket_scoped_by_name: Option<BucketId>,
    /// The hourly write limit in bytes for each device of a fleet, by fleet name. 0 means no limit.
    pub fleet_write_limits: Shared<BTreeMap<String, u64>>,
    pub app: Shared<App>,
    /// The credentials of sinks, by sink name. They are stored here because the stored form of a
    /// sink cannot gain a field.
    pub sink_authorizations: Shared<BTreeMap<String, Secret>>,
    /// The members' pinned public keys, and the progress of replacing the certificate authority.
    pub trust: Shared<Trust>,
    /// Whether the app is suspended, and other app state that is specific to this cluster.
    pub site_app_state: Shared<AppStateV3>,
    /// For some restored buckets: the hybrid logical clock timestamp that new writes to the bucket
    /// must exceed.
    pub timestamp_floors: Shared<BTreeMap<BucketId, Stamp>>,
    /// The secrets that the app reads with `ctx.secret`, by name.
    pub app_secrets: Shared<BTreeMap<String, Secret>>,
    /// The groups of each user, by user name. Only the deployed app interprets them.
    pub user_groups: Shared<BTreeMap<String, BTreeSet<String>>>,
    /// The state of the connection to the hub, the vendor's cluster that offers software upgrades.
    pub hub: Shared<HubState>,
    /// Marks this cluster as a copy restored from a full backup. Cleared when an admin promotes the
    /// copy to a normal cluster.
    pub restored_copy: Option<RestoredCopy>,
    /// The buckets that each app package declares.
    pub app_buckets: Shared<BTreeMap<PackageId, DeclaredBuckets>>,
    /// Identifies the Raft log that produced this state, so that diverged logs can be detected.
    pub history: Shared<History>,
    /// The audit log for sign-ins, sign-outs and the actions of read-only users.
    pub session_audit: AuditLog,
    /// The most recently deployed app package, if it has since been rolled back or removed. The
    /// resources that the package defined still exist.
    pub rolled_back_package: Option<PackageId>,
    pub fleet_generations: Shared<FleetGenerations>,
    pub operations: Shared<AdminOperations>,
    pub backup_chains: Shared<Chains>,
    pub backup_histories: Shared<BTreeMap<Destination, ChainHistory>>,
    pub standby: Shared<Standby>,
}

impl Sections {
    /// Encodes the sections that are in use, in ascending order of tags.
    #[expect(clippy::too_many_lines, reason = "a table with a row for each section")]
    fn encode(
        state: &State,
    ) -> Result<Vec<(u32, Blob)>, postcard::SerializerError<Infallible, Infallible>> {
        let Self {
            format,
            documents,
            sources,
            sinks,
            site,
            fence_floors,
            schemas,
            settings,
            removed_tokens,
            fleets,
            last_full_restore_ms,
            first_bucket_scoped_by_name,
            fleet_write_limits,
            app,
            sink_authorizations,
            trust,
            site_app_state,
            timestamp_floors,
            app_secrets,
            user_groups,
            hub,
            restored_copy,
            app_buckets,
            history,
            session_audit,
            rolled_back_package,
            fleet_generations,
            operations,
            backup_chains,
            backup_histories,
            standby,
        } = &state.sections;
        let program_sessions = &*state.tasks.sessions;
        let maps_without_ttl = &site.buckets_without_ttl;
        let session_audit_with_records = (session_audit, session_audit.records());
        let table_options = Self::custom_table_options(sources);
        let audit_records = [state.audit.records(), state.access_audit.records()];

        let encoded_sections = [
            format
                .as_ref()
                .map(|format| (FORMAT_LEVEL, postcard::to_vec(format))),
            documents
                .has_documents()
                .then(|| (DOCUMENTS, postcard::to_vec(documents))),
            (!sources.is_empty()).then(|| (SOURCES, postcard::to_vec(sources))),
            (sinks.last_feed_id > 0).then(|| (SINKS, postcard::to_vec(sinks))),
            (**site != Site::default()).then(|| (SITE, postcard::to_vec(site))),
            (**fence_floors != FenceFloors::default())
                .then(|| (FENCE_FLOORS, postcard::to_vec(fence_floors))),
            (*program_sessions != ProgramSessions::default())
                .then(|| (PROGRAM_SESSIONS, postcard::to_vec(program_sessions))),
            (!schemas.is_empty()).then(|| (SCHEMAS, postcard::to_vec(schemas))),
            (!settings.is_empty()).then(|| (SETTINGS, postcard::to_vec(settings))),
            (!removed_tokens.is_empty())
                .then(|| (REMOVED_TOKENS, postcard::to_vec(removed_tokens))),
            (!fleets.is_empty()).then(|| (FLEETS, postcard::to_vec(fleets))),
            (*last_full_restore_ms > 0)
                .then(|| (LAST_FULL_RESTORE_MS, postcard::to_vec(last_full_restore_ms))),
            first_bucket_scoped_by_name
                .map(|first_id| (FIRST_BUCKET_SCOPED_BY_NAME, postcard::to_vec(&first_id))),
            (!maps_without_ttl.is_empty())
                .then(|| (SITE_MAPS_WITHOUT_TTL, postcard::to_vec(maps_without_ttl))),
            (!fleet_write_limits.is_empty())
                .then(|| (FLEET_WRITE_LIMITS, postcard::to_vec(fleet_write_limits))),
            (app.revision > 0).then(|| (APP, postcard::to_vec(app))),
            (!sink_authorizations.is_empty())
                .then(|| (SINK_AUTHORIZATIONS, postcard::to_vec(sink_authorizations))),
            (**trust != Trust::default()).then(|| (TRUST, postcard::to_vec(trust))),
            (**site_app_state != AppStateV3::default())
                .then(|| (SITE_APP_STATE, postcard::to_vec(site_app_state))),
            (!timestamp_floors.is_empty())
                .then(|| (TIMESTAMP_FLOORS, postcard::to_vec(timestamp_floors))),
            audit_records
                .iter()
                .any(|log_records| !log_records.is_empty())
                .then(|| (AUDIT_RECORDS, postcard::to_vec(&audit_records))),
            (!app_secrets.is_empty()).then(|| (APP_SECRETS, postcard::to_vec(app_secrets))),
            (!user_groups.is_empty()).then(|| (USER_GROUPS, postcard::to_vec(user_groups))),
            (**hub != HubState::default()).then(|| (HUB, postcard::to_vec(hub))),
            restored_copy
                .as_ref()
                .map(|copy| (RESTORED_COPY, postcard::to_vec(copy))),
            (!app_buckets.is_empty()).then(|| (APP_BUCKETS, postcard::to_vec(app_buckets))),
            (!history.is_empty()).then(|| (HISTORY, postcard::to_vec(history))),
            (site.clock_offset_ms != 0)
                .then(|| (SITE_CLOCK_OFFSET, postcard::to_vec(&site.clock_offset_ms))),
            (session_audit.head().seq > 0)
                .then(|| (SESSION_AUDIT, postcard::to_vec(&session_audit_with_records))),
            (!table_options.is_empty())
                .then(|| (SOURCE_TABLE_OPTIONS, postcard::to_vec(&table_options))),
            rolled_back_package.map(|package| (ROLLED_BACK_PACKAGE, postcard::to_vec(&package))),
            (fleet_generations.removal_count > 0)
                .then(|| (FLEET_GENERATIONS, postcard::to_vec(fleet_generations))),
            (state.level() >= FormatLevel::FOUR && **operations != AdminOperations::default())
                .then(|| (OPERATIONS, postcard::to_vec(operations))),
            (**backup_chains != Chains::default())
                .then(|| (BACKUP_CHAINS, postcard::to_vec(backup_chains))),
            (!backup_histories.is_empty())
                .then(|| (BACKUP_HISTORIES, postcard::to_vec(backup_histories))),
            (**standby != Standby::default()).then(|| (STANDBY, postcard::to_vec(standby))),
        ];
        let sections_in_use = encoded_sections.into_iter().flatten();
        Result::from_iter(sections_in_use.map(|(tag, bytes)| Ok((tag, Blob(bytes?.into())))))
    }

    /// Returns the table options of each source whose options differ from the defaults.
    fn custom_table_options(sources: &Sources) -> BTreeMap<&String, &TableOptions> {
        sources
            .iter()
            .map(|(name, source)| (name, &source.definition.table_options))
            .filter(|(_, options)| **options != TableOptions::default())
            .collect()
    }

    fn decode(encoded_sections: &[(u32, Blob)], state: &mut State) -> Option<Self> {
        let mut sections = Self::default();
        for (tag, Blob(bytes)) in encoded_sections {
            match *tag {
                FORMAT_LEVEL => sections.format = Some(decode_exact(bytes)?),
                DOCUMENTS => sections.documents = decode_exact(bytes)?,
                SOURCES => sections.sources = decode_exact(bytes)?,
                SINKS => sections.sinks = decode_exact(bytes)?,
                SITE => sections.site = decode_exact(bytes)?,
                FENCE_FLOORS => sections.fence_floors = decode_exact(bytes)?,
                PROGRAM_SESSIONS => state.tasks.sessions = decode_exact(bytes)?,
                SCHEMAS => sections.schemas = decode_exact(bytes)?,
                SETTINGS => sections.settings = decode_exact(bytes)?,
                REMOVED_TOKENS => sections.removed_tokens = decode_exact(bytes)?,
                FLEETS => sections.fleets = decode_exact(bytes)?,
                LAST_FULL_RESTORE_MS => sections.last_full_restore_ms = decode_exact(bytes)?,
                FIRST_BUCKET_SCOPED_BY_NAME => {
                    sections.first_bucket_scoped_by_name = Some(decode_exact(bytes)?)
                }
                SITE_MAPS_WITHOUT_TTL => sections.site.buckets_without_ttl = decode_exact(bytes)?,
                FLEET_WRITE_LIMITS => sections.fleet_write_limits = decode_exact(bytes)?,
                APP => sections.app = decode_exact(bytes)?,
                SINK_AUTHORIZATIONS => sections.sink_authorizations = decode_exact(bytes)?,
                TRUST => sections.trust = decode_exact(bytes)?,
                SITE_APP_STATE => sections.site_app_state = decode_exact(bytes)?,
                TIMESTAMP_FLOORS => sections.timestamp_floors = decode_exact(bytes)?,
                APP_SECRETS => sections.app_secrets = decode_exact(bytes)?,
                USER_GROUPS => sections.user_groups = decode_exact(bytes)?,
                HUB => sections.hub = decode_exact(bytes)?,
                RESTORED_COPY => sections.restored_copy = Some(decode_exact(bytes)?),
                APP_BUCKETS => sections.app_buckets = decode_exact(bytes)?,
                HISTORY => sections.history = decode_exact(bytes)?,
                SITE_CLOCK_OFFSET => sections.site.clock_offset_ms = decode_exact(bytes)?,
                ROLLED_BACK_PACKAGE => sections.rolled_back_package = Some(decode_exact(bytes)?),
                FLEET_GENERATIONS => sections.fleet_generations = decode_exact(bytes)?,
                OPERATIONS => sections.operations = decode_exact(bytes)?,
                BACKUP_CHAINS => sections.backup_chains = decode_exact(bytes)?,
                BACKUP_HISTORIES => sections.backup_histories = decode_exact(bytes)?,
                STANDBY => sections.standby = decode_exact(bytes)?,
                SESSION_AUDIT => {
                    let records;
                    (sections.session_audit, records) = decode_exact(bytes)?;
                    sections.session_audit.attach_records(records);
                }
                SOURCE_TABLE_OPTIONS => {
                    for (name, options) in decode_exact::<BTreeMap<String, TableOptions>>(bytes)? {
                        sections.sources.get_mut(&name)?.definition.table_options = options;
                    }
                }
                AUDIT_RECORDS => {
                    let (main_records, access_records) = decode_exact(bytes)?;
                    state.audit.attach_records(main_records);
                    state.access_audit.attach_records(access_records);
                }
                _ => return None,
            }
        }

        encoded_sections
            .is_sorted_by(|left, right| left.0 < right.0)
            .then_some(sections)
    }
}

/// Decodes a value, and rejects trailing bytes.
fn decode_exact<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(value)
}

/// Encodes and decodes only the base fields, with the code that serde derives for [`State`].
struct BaseFields<S>(S);

impl Serialize for BaseFields<&State> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        State::serialize(self.0, serializer)
    }
}

impl<'de> Deserialize<'de> for BaseFields<State> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        State::deserialize(deserializer).map(Self)
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let sections = Sections::encode(self).map_err(serde::ser::Error::custom)?;
        let empty_tasks = Tasks::default();
        let tasks = if self.tasks.was_ever_used() {
            &*self.tasks
        } else {
            &empty_tasks
        };

        if !sections.is_empty() {
            (BaseFields(self), &self.upgrade, tasks, sections).serialize(serializer)
        } else if tasks.was_ever_used() {
            (BaseFields(self), &self.upgrade, tasks).serialize(serializer)
        } else if self.upgrade != Update::default() {
            (BaseFields(self), &self.upgrade).serialize(serializer)
        } else {
            BaseFields(self).serialize(serializer)
        }
    }
}

/// Decoding reads to the end of the input, so a [`State`] must be the last field of any enclosing
/// type.
impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(usize::MAX, StateVisitor)
    }
}

struct StateVisitor;

impl<'de> Visitor<'de> for StateVisitor {
    type Value = State;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the control state")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<State, A::Error> {
        let BaseFields(state) = parts
            .next_element()?
            .ok_or_else(|| A::Error::custom("no state"))?;
        // `next_element` fails both for a missing trailing part, which is valid, and for a corrupt
        // one. So collect the remaining input as raw bytes, and let `decode_tail` tell the two
        // apart.
        let tail: Vec<u8> = std::iter::from_fn(|| parts.next_element().ok().flatten()).collect();
        decode_tail(state, &tail)
            .ok_or_else(|| A::Error::custom("the end of the control state does not decode"))
    }
}

fn decode_tail(mut state: State, mut tail: &[u8]) -> Option<State> {
    state.upgrade = decode_next(&mut tail)?;
    state.tasks = decode_next::<Tasks>(&mut tail)?.into();
    state.sections = Sections::decode(&decode_next::<Vec<_>>(&mut tail)?, &mut state)?;
    // If no admin operations were stored, derive them from the audit logs. They are never stored
    // below format level 4.
    if *state.sections.operations == AdminOperations::default() {
        state.derive_operations();
    }
    tail.is_empty().then_some(state)
}

/// Decodes the next part, or returns its default if the input has ended.
fn decode_next<T: DeserializeOwned + Default>(bytes: &mut &[u8]) -> Option<T> {
    if bytes.is_empty() {
        return Some(T::default());
    }
    let (part, rest) = postcard::take_from_bytes(bytes).ok()?;
    *bytes = rest;
    Some(part)
}
