//! The list of devices: each one's last request, joined with its presence and with the app's
//! objects of the same id.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::objects::Objects;
use ringfort_base::api_enum;
use ringfort_base::{schema, time};
use ringfort_features::fleets::last_seen::table::{self, ACTIVE_S, Contact, Refusal};
use ringfort_features::fleets::last_seen::{self, DeviceCounts, FOUND_MAX, LastSeen};
use ringfort_features::presence::Presence;
use ringfort_features::presence::view::PresenceState;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::diagnostics::diagnosis::DeviceSearch;
use ringfort_proto::level::Level;
use ringfort_proto::privacy::private;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

pub const PAGE_SIZE_MAX: usize = FOUND_MAX;
/// A search that has not filled its page within this time returns what it has found, and where to
/// continue. Reading the objects of a page has the same limit.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_READS: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Filter {
    #[default]
    All,
    Active,
    Quiet,
    Alarm,
    Refused,
    Blocked,
}

#[derive(Debug, Clone, Default)]
pub struct DeviceQuery {
    pub fleet: Option<String>,
    /// The text that a device's id must contain, in any letter case.
    pub text: String,
    pub filter: Filter,
    /// How long a device counts as active after a request. `None` means the default, and a value is
    /// never shorter than the default.
    pub active_s: Option<u32>,
    pub after: String,
    pub limit: usize,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DeviceList {
    /// Sorted by id, then by fleet.
    pub devices: Vec<DeviceRow>,
    /// The `after` of the next page; null at the end. A page may be short or empty before that.
    pub next: Option<String>,
    /// With the filter `alarm`: an alarm has more than 1,000 objects, and only the first were
    /// searched.
    pub is_truncated: bool,
    /// The devices of the fleet or of all fleets, whatever the search.
    pub counts: DeviceCounts,
    /// Machines whose contacts are missing.
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DeviceRow {
    pub id: String,
    /// Null for an object with an alarm whose id no fleet has seen.
    pub fleet: Option<String>,
    pub state: DeviceState,
    #[schemars(transform = schema::time)]
    pub last_contact: Option<String>,
    /// The alarms of the app's objects with this id.
    pub alarms: Vec<String>,
    /// Why its alarms or its presence are unknown.
    pub error: Option<String>,
}

api_enum! {
    pub enum DeviceState {
        Online = "online",
        Active = "active",
        Quiet = "quiet",
        Blocked = "blocked",
        TokenRefused = "token_refused",
        RateLimited = "rate_limited",
        NotSeen = "not_seen",
    }
}

pub struct Devices {
    control: Arc<Control>,
    last_seen: Arc<LastSeen>,
    presence: Arc<Presence>,
    objects: Arc<Objects>,
}

impl Filter {
    pub const ALL: [Self; 6] = [
        Self::All,
        Self::Active,
        Self::Quiet,
        Self::Alarm,
        Self::Refused,
        Self::Blocked,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Active => "active",
            Self::Quiet => "quiet",
            Self::Alarm => "alarm",
            Self::Refused => "refused",
            Self::Blocked => "blocked",
        }
    }
}

impl Devices {
    pub fn new(
        runtime: &Runtime,
        last_seen: Arc<LastSeen>,
        presence: Arc<Presence>,
        objects: Arc<Objects>,
    ) -> Self {
        Self {
            control: runtime.control.clone(),
            last_seen,
            presence,
            objects,
        }
    }

    pub async fn list(&self, query: &DeviceQuery) -> Result<DeviceList, NodeError> {
        if let Some(fleet) = &query.fleet {
            self.control.state().fleet(fleet)?;
        }

        let (list, counts) = tokio::join!(
            self.search(query),
            self.last_seen
                .count(query.fleet.as_deref(), DIAGNOSIS_TIMEOUT)
        );
        let mut list = DeviceList { counts, ..list? };

        self.complete(&mut list.devices).await;
        Ok(list)
    }

    /// Adds the alarms and the presence to each row, or the reason why they are unknown.
    pub async fn complete(&self, rows: &mut [DeviceRow]) {
        let deadline = (time::mono() + PAGE_TIMEOUT).into();
        for rows in rows.chunks_mut(CONCURRENT_READS) {
            join_all(rows.iter_mut().map(|row| async move {
                let read = tokio::time::timeout_at(deadline, self.add_details(row)).await;
                row.error = match read {
                    Ok(Ok(())) => None,
                    Ok(Err(error)) => Some(error.to_string()),
                    Err(_elapsed) => Some("the read timed out".to_owned()),
                };
            }))
            .await;
        }
    }

    /// One device without its alarms and presence, and the machines that did not respond.
    pub async fn get(&self, fleet: &str, id: &str) -> (DeviceRow, Vec<Unanswered>) {
        let (contacts, unanswered) = self.last_seen.lookup(&[id.to_owned()]).await;
        let contact = contacts.get(id).and_then(|it| it.get(fleet)).copied();
        (self.row(id, Some(fleet), contact, ACTIVE_S), unanswered)
    }

    /// Removes a device from the list until its next request. Its data and its token are kept, and
    /// a blocked device stays blocked.
    pub async fn forget(&self, caller: &Caller, fleet: &str, id: &str) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        self.control.state().fleet(fleet)?;

        let (row, unanswered) = self.get(fleet, id).await;
        // A machine that is down would list the device again when it returns.
        require_all_responses(&unanswered)?;
        if row.last_contact.is_none() {
            return Err(NodeError::not_found("listed device", id));
        }

        let text = format!(
            "removes device {} of fleet `{fleet}` from the list",
            private(id)
        );
        self.control.require_level(caller, Level::FOUR).await?;
        let unanswered = self.last_seen.forget(fleet, id).await?;

        // The device may be off the list even if a machine has failed.
        self.control
            .record_audit(
                caller,
                AuditAction::DeleteData.on(ResourceKind::Fleet, fleet),
                text,
            )
            .await?;
        require_all_responses(&unanswered)
    }

    async fn search(&self, query: &DeviceQuery) -> Result<DeviceList, NodeError> {
        let began = time::mono();
        let mut search = DeviceSearch {
            fleet: query.fleet.clone(),
            text: query.text.clone(),
            after: query.after.clone(),
            // The nodes know only the default period. Their candidates must include all matches of
            // a longer one.
            is_active: match query.filter {
                Filter::Quiet => Some(false),
                Filter::Active if query.active_s.is_none() => Some(true),
                Filter::All
                | Filter::Active
                | Filter::Alarm
                | Filter::Refused
                | Filter::Blocked => None,
            },
            only_refused: query.filter == Filter::Refused,
        };

        let mut list = DeviceList::default();
        loop {
            let ids = self.candidates(query.filter, &search, &mut list).await?;
            let (mut contacts, unanswered) = self.last_seen.lookup(&ids).await;
            list.add_unanswered(unanswered);

            for id in &ids {
                let rows = self.matching_rows(query, id, &contacts.remove(id).unwrap_or_default());
                if !rows.is_empty() && list.devices.len() >= query.limit {
                    return Ok(DeviceList {
                        next: Some(search.after),
                        ..list
                    });
                }
                list.devices.extend(rows);
                search.after.clone_from(id);
            }

            if ids.len() < FOUND_MAX {
                return Ok(list);
            }
            if began.elapsed() >= PAGE_TIMEOUT {
                return Ok(DeviceList {
                    next: Some(search.after),
                    ..list
                });
            }
        }
    }

    /// Returns the next ids that may match, in order. A result with fewer than [`FOUND_MAX`] ids is
    /// the last one.
    async fn candidates(
        &self,
        filter: Filter,
        search: &DeviceSearch,
        list: &mut DeviceList,
    ) -> Result<Vec<String>, NodeError> {
        let next_ids_in = |ids: &BTreeSet<String>| -> Vec<String> {
            let later =
                ids.range::<str, _>((Bound::Excluded(search.after.as_str()), Bound::Unbounded));
            later
                .filter(|id| last_seen::id_matches(search, id))
                .take(FOUND_MAX)
                .cloned()
                .collect()
        };

        match filter {
            Filter::Alarm => {
                let ids;
                (ids, list.is_truncated) = self.objects.alarmed_ids().await?;
                Ok(next_ids_in(&ids))
            }
            Filter::Blocked => {
                let state = self.control.state();
                let fleets = state.sections.fleets.values();
                let blocked = fleets
                    .flat_map(|fleet| next_ids_in(&fleet.blocked))
                    .collect();
                Ok(next_ids_in(&blocked))
            }
            Filter::All | Filter::Active | Filter::Quiet | Filter::Refused => {
                let (ids, unanswered) = self.last_seen.find(search).await?;
                list.add_unanswered(unanswered);
                Ok(ids)
            }
        }
    }

    fn matching_rows(
        &self,
        query: &DeviceQuery,
        id: &str,
        by_fleet: &BTreeMap<String, Contact>,
    ) -> Vec<DeviceRow> {
        let active_s = query.active_s.unwrap_or(ACTIVE_S);
        if query.filter == Filter::Alarm && by_fleet.is_empty() && query.fleet.is_none() {
            return vec![self.row(id, None, None, active_s)];
        }

        let now_s = self.last_seen.now_s();
        let mut rows = Vec::new();
        for (name, fleet) in self.control.state().sections.fleets.iter() {
            let contact = by_fleet.get(name).copied();
            let matches = match (query.filter, contact) {
                (Filter::Blocked, _) => fleet.blocked.contains(id),
                (_, None) => false,
                (Filter::All | Filter::Alarm, Some(_)) => true,
                (Filter::Active, Some(contact)) => {
                    table::is_within(active_s, contact.admitted_at_s(), now_s)
                }
                (Filter::Quiet, Some(contact)) => !table::is_within(active_s, contact.at_s, now_s),
                (Filter::Refused, Some(contact)) => contact.refusal.is_some(),
            };
            if matches && query.fleet.as_ref().is_none_or(|only| only == name) {
                rows.push(self.row(id, Some(name), contact, active_s));
            }
        }
        rows
    }

    fn row(
        &self,
        id: &str,
        fleet: Option<&str>,
        contact: Option<Contact>,
        active_s: u32,
    ) -> DeviceRow {
        let is_blocked = fleet.is_some_and(|name| {
            self.control
                .state()
                .fleet(name)
                .is_ok_and(|it| it.blocked.contains(id))
        });
        let state = match contact {
            _ if is_blocked => DeviceState::Blocked,
            None => DeviceState::NotSeen,
            Some(Contact {
                refusal: Some(Refusal::Token),
                ..
            }) => DeviceState::TokenRefused,
            Some(Contact { at_s, .. })
                if !table::is_within(active_s, at_s, self.last_seen.now_s()) =>
            {
                DeviceState::Quiet
            }
            // The device was unblocked after this contact, and has not sent a request since.
            Some(Contact {
                refusal: Some(Refusal::Blocked),
                ..
            }) => DeviceState::Quiet,
            Some(Contact {
                refusal: Some(Refusal::RateLimit),
                ..
            }) => DeviceState::RateLimited,
            Some(_) => DeviceState::Active,
        };

        DeviceRow {
            id: id.to_owned(),
            fleet: fleet.map(str::to_owned),
            state,
            last_contact: contact.map(|it| time::rfc3339(u64::from(it.at_s) * 1000)),
            alarms: Vec::new(),
            error: None,
        }
    }

    async fn add_details(&self, row: &mut DeviceRow) -> Result<(), NodeError> {
        // Nothing ties a class to a fleet, so look for the id in each.
        for class in self.objects.classes() {
            row.alarms
                .extend(self.objects.stored_row(&class, &row.id).await?.alarms);
        }

        let Some(fleet) = &row.fleet else {
            return Ok(());
        };
        if !matches!(row.state, DeviceState::Active | DeviceState::Quiet) {
            return Ok(());
        }

        let definition = self.control.state().fleet(fleet)?.definition.clone();
        let buckets = self.presence.bucket_names();
        for pattern in &definition.write {
            let area = pattern.area(&row.id);
            if pattern.has_id()
                && pattern.is_one_key()
                && buckets.contains(&area.bucket)
                && self
                    .presence
                    .get(&area.bucket, &area.prefix)
                    .await?
                    .is_some_and(|it| it.state == PresenceState::Present)
            {
                row.state = DeviceState::Online;
            }
        }
        Ok(())
    }
}

fn require_all_responses(unanswered: &[Unanswered]) -> Result<(), NodeError> {
    let Some(missing) = unanswered.first() else {
        return Ok(());
    };
    let machine = format!("machine `{}`", missing.machine);
    Err(NodeError::PeerUnavailable {
        machine,
        why: "it may list the device too; it must be up and have free disk space",
    })
}

impl DeviceList {
    fn add_unanswered(&mut self, mut machines: Vec<Unanswered>) {
        machines.retain(|added| {
            self.unanswered
                .iter()
                .all(|known| known.machine != added.machine)
        });
        self.unanswered.extend(machines);
    }
}
