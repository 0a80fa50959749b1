//! Lists devices. Each row shows a device's last request, its presence (whether it is online) and
//! its alarms. These alarms are raised by stored objects (persistent instances of the app's
//! classes) that have the same id as the device. A fleet is a named group of devices.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::objects::Objects;
use ringfort_base::api_enum;
use ringfort_base::{schema, time};
use ringfort_features::fleets::last_seen::table::{self, ACTIVE_WINDOW_S, Contact, DeviceRefusal};
use ringfort_features::fleets::last_seen::{self, DeviceCounts, LastSeen, SEARCH_RESULTS_MAX};
use ringfort_features::presence::Presence;
use ringfort_features::presence::view::PresenceState;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::diagnostics::diagnosis::DeviceSearch;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::privacy::mark_private;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

pub const PAGE_SIZE_MAX: usize = SEARCH_RESULTS_MAX;
/// The timeout for each of the two phases of building a page: the search for devices, and the
/// reading of their alarms and presence. A search that times out returns the devices found so far
/// and a cursor.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_READS_MAX: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Filter {
    #[default]
    All,
    Active,
    /// Devices that have sent no request recently.
    Quiet,
    /// Devices whose stored object has raised an alarm.
    Alarm,
    /// Devices whose last request was refused.
    Refused,
    Blocked,
}

#[derive(Debug, Clone, Default)]
pub struct DeviceQuery {
    pub fleet: Option<String>,
    /// The text that a device's id must contain, in any letter case.
    pub text: String,
    pub filter: Filter,
    /// How many seconds a device counts as active after a request. `None` means the default,
    /// [`ACTIVE_WINDOW_S`], which is also the minimum.
    pub active_window_s: Option<u32>,
    /// The paging cursor: the list starts after this device id.
    pub after_id: String,
    pub limit: usize,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DeviceList {
    /// Sorted by id, then by fleet.
    pub devices: Vec<DeviceRow>,
    /// The cursor to pass as `after` for the next page; null on the last page. A page may be short
    /// or empty even if it is not the last.
    pub next: Option<String>,
    /// Whether the list may be incomplete. The filter `alarm` finds at most 1,000 objects for each
    /// class and alarm.
    pub is_truncated: bool,
    /// The numbers of devices in the selected fleet, or in all fleets. The search text and the
    /// filter do not affect them.
    pub counts: DeviceCounts,
    /// The machines that did not respond. The list does not reflect the device requests that these
    /// machines received.
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DeviceRow {
    pub id: String,
    /// The device's fleet. Null if the id is known only from an alarm of one of the app's objects,
    /// and no device with this id has been seen.
    pub fleet: Option<String>,
    pub state: DeviceState,
    #[schemars(transform = schema::time)]
    pub last_contact: Option<String>,
    /// The alarms raised by the app's objects that have the device's id.
    pub alarms: Vec<String>,
    /// The reason why the device's alarms or presence could not be read.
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
                .count_devices(query.fleet.as_deref(), DIAGNOSIS_TIMEOUT)
        );
        let mut list = DeviceList { counts, ..list? };

        self.add_alarms_and_presence(&mut list.devices).await;
        Ok(list)
    }

    /// Adds the device's alarms and presence to each row. If they cannot be read, sets the row's
    /// `error`.
    pub async fn add_alarms_and_presence(&self, rows: &mut [DeviceRow]) {
        let deadline = (time::mono() + PAGE_TIMEOUT).into();
        for chunk in rows.chunks_mut(CONCURRENT_READS_MAX) {
            join_all(chunk.iter_mut().map(|row| async move {
                let result =
                    tokio::time::timeout_at(deadline, self.read_details_into_row(row)).await;
                row.error = match result {
                    Ok(Ok(())) => None,
                    Ok(Err(error)) => Some(error.to_string()),
                    Err(_elapsed) => Some("the read timed out".to_owned()),
                };
            }))
            .await;
        }
    }

    /// Returns one device's row, and the machines that did not respond. The row lacks the device's
    /// alarms and presence.
    pub async fn get_row(&self, fleet: &str, id: &str) -> (DeviceRow, Vec<Unanswered>) {
        let (contacts, unresponsive_machines) =
            self.last_seen.last_contacts(&[id.to_owned()]).await;
        let contact = contacts
            .get(id)
            .and_then(|contacts_by_fleet| contacts_by_fleet.get(fleet))
            .copied();
        (
            self.build_row(id, Some(fleet), contact, ACTIVE_WINDOW_S),
            unresponsive_machines,
        )
    }

    /// Removes a device from the list until its next request. Its data and its token are kept, and
    /// a blocked device stays blocked.
    pub async fn remove_from_list(
        &self,
        caller: &Caller,
        fleet: &str,
        id: &str,
    ) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        self.control.state().fleet(fleet)?;

        let (row, unresponsive_machines) = self.get_row(fleet, id).await;
        // Require all machines to respond, because a machine that is down would miss the removal
        // and list the device again after its restart.
        require_all_responses(&unresponsive_machines)?;
        if row.last_contact.is_none() {
            return Err(NodeError::not_found("listed device", id));
        }

        let audit_text = format!(
            "removes device {} of fleet `{fleet}` from the list",
            mark_private(id)
        );
        self.control
            .ensure_format_level(caller, FormatLevel::FOUR)
            .await?;
        let unresponsive_machines = self.last_seen.remove_device(fleet, id).await?;

        // Write the audit record before checking the responses, because some machines may have
        // removed the device even if others did not respond.
        self.control
            .record_audit(
                caller,
                AuditAction::DeleteData.on_resource(ResourceKind::Fleet, fleet),
                audit_text,
            )
            .await?;
        require_all_responses(&unresponsive_machines)
    }

    async fn search(&self, query: &DeviceQuery) -> Result<DeviceList, NodeError> {
        let started_at = time::mono();
        let mut search = DeviceSearch {
            fleet: query.fleet.clone(),
            id_substring: query.text.clone(),
            after_id: query.after_id.clone(),
            // The nodes filter only by the default activity window. If the query has its own
            // window, which may be longer, that filter would omit active devices. In that case,
            // leave the filtering to `matching_rows`.
            is_active: match query.filter {
                Filter::Quiet => Some(false),
                Filter::Active if query.active_window_s.is_none() => Some(true),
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
            let ids = self
                .next_candidate_ids(query.filter, &search, &mut list)
                .await?;
            let (mut contacts, unresponsive_machines) = self.last_seen.last_contacts(&ids).await;
            list.add_unresponsive_machines(unresponsive_machines);

            for id in &ids {
                let rows = self.matching_rows(query, id, &contacts.remove(id).unwrap_or_default());
                if !rows.is_empty() && list.devices.len() >= query.limit {
                    return Ok(DeviceList {
                        next: Some(search.after_id),
                        ..list
                    });
                }
                list.devices.extend(rows);
                search.after_id.clone_from(id);
            }

            if ids.len() < SEARCH_RESULTS_MAX {
                return Ok(list);
            }
            if started_at.elapsed() >= PAGE_TIMEOUT {
                return Ok(DeviceList {
                    next: Some(search.after_id),
                    ..list
                });
            }
        }
    }

    /// Returns the next batch of ids that may match, in order. A batch with fewer than
    /// [`SEARCH_RESULTS_MAX`] ids is the last.
    async fn next_candidate_ids(
        &self,
        filter: Filter,
        search: &DeviceSearch,
        device_list: &mut DeviceList,
    ) -> Result<Vec<String>, NodeError> {
        let next_batch_of = |ids: &BTreeSet<String>| -> Vec<String> {
            let ids_after_cursor =
                ids.range::<str, _>((Bound::Excluded(search.after_id.as_str()), Bound::Unbounded));
            ids_after_cursor
                .filter(|id| last_seen::id_matches(search, id))
                .take(SEARCH_RESULTS_MAX)
                .cloned()
                .collect()
        };

        match filter {
            Filter::Alarm => {
                let ids;
                (ids, device_list.is_truncated) = self.objects.ids_with_alarms().await?;
                Ok(next_batch_of(&ids))
            }
            Filter::Blocked => {
                let state = self.control.state();
                let fleets = state.sections.fleets.values();
                let blocked_ids = fleets
                    .flat_map(|fleet| next_batch_of(&fleet.blocked_ids))
                    .collect();
                Ok(next_batch_of(&blocked_ids))
            }
            Filter::All | Filter::Active | Filter::Quiet | Filter::Refused => {
                let (ids, unresponsive_machines) = self.last_seen.find_device_ids(search).await?;
                device_list.add_unresponsive_machines(unresponsive_machines);
                Ok(ids)
            }
        }
    }

    fn matching_rows(
        &self,
        query: &DeviceQuery,
        id: &str,
        contacts_by_fleet: &BTreeMap<String, Contact>,
    ) -> Vec<DeviceRow> {
        let active_window_s = query.active_window_s.unwrap_or(ACTIVE_WINDOW_S);
        if query.filter == Filter::Alarm && contacts_by_fleet.is_empty() && query.fleet.is_none() {
            return vec![self.build_row(id, None, None, active_window_s)];
        }

        let now_s = self.last_seen.now_s();
        let mut rows = Vec::new();
        for (fleet_name, fleet) in self.control.state().sections.fleets.iter() {
            let contact = contacts_by_fleet.get(fleet_name).copied();
            let is_match = match (query.filter, contact) {
                (Filter::Blocked, _) => fleet.blocked_ids.contains(id),
                (_, None) => false,
                (Filter::All | Filter::Alarm, Some(_)) => true,
                (Filter::Active, Some(contact)) => {
                    table::is_within_period(active_window_s, contact.admitted_at_s(), now_s)
                }
                (Filter::Quiet, Some(contact)) => {
                    !table::is_within_period(active_window_s, contact.at_s, now_s)
                }
                (Filter::Refused, Some(contact)) => contact.refusal.is_some(),
            };
            if is_match
                && query
                    .fleet
                    .as_ref()
                    .is_none_or(|selected_fleet| selected_fleet == fleet_name)
            {
                rows.push(self.build_row(id, Some(fleet_name), contact, active_window_s));
            }
        }
        rows
    }

    fn build_row(
        &self,
        id: &str,
        fleet: Option<&str>,
        contact: Option<Contact>,
        active_window_s: u32,
    ) -> DeviceRow {
        let is_blocked = fleet.is_some_and(|fleet_name| {
            self.control
                .state()
                .fleet(fleet_name)
                .is_ok_and(|fleet| fleet.blocked_ids.contains(id))
        });
        let state = match contact {
            _ if is_blocked => DeviceState::Blocked,
            None => DeviceState::NotSeen,
            Some(Contact {
                refusal: Some(DeviceRefusal::Token),
                ..
            }) => DeviceState::TokenRefused,
            Some(Contact { at_s, .. })
                if !table::is_within_period(active_window_s, at_s, self.last_seen.now_s()) =>
            {
                DeviceState::Quiet
            }
            // The device was blocked at the time of its last request, and has been unblocked since.
            Some(Contact {
                refusal: Some(DeviceRefusal::Blocked),
                ..
            }) => DeviceState::Quiet,
            Some(Contact {
                refusal: Some(DeviceRefusal::RateLimit),
                ..
            }) => DeviceState::RateLimited,
            Some(_) => DeviceState::Active,
        };

        DeviceRow {
            id: id.to_owned(),
            fleet: fleet.map(str::to_owned),
            state,
            last_contact: contact.map(|contact| time::rfc3339(u64::from(contact.at_s) * 1000)),
            alarms: Vec::new(),
            error: None,
        }
    }

    async fn read_details_into_row(&self, row: &mut DeviceRow) -> Result<(), NodeError> {
        // A fleet is not tied to a class of stored objects, so search every class for the device's
        // id.
        for class in self.objects.class_names() {
            row.alarms
                .extend(self.objects.read_stored_row(&class, &row.id).await?.alarms);
        }

        let Some(fleet) = &row.fleet else {
            return Ok(());
        };
        if !matches!(row.state, DeviceState::Active | DeviceState::Quiet) {
            return Ok(());
        }

        let fleet_definition = self.control.state().fleet(fleet)?.definition.clone();
        let presence_buckets = self.presence.enabled_bucket_names();
        for write_pattern in &fleet_definition.write_patterns {
            let writable_keys = write_pattern.area(&row.id);
            if write_pattern.has_id()
                && write_pattern.is_one_key()
                && presence_buckets.contains(&writable_keys.bucket)
                && self
                    .presence
                    .get(&writable_keys.bucket, &writable_keys.prefix)
                    .await?
                    .is_some_and(|presence| presence.state == PresenceState::Present)
            {
                row.state = DeviceState::Online;
            }
        }
        Ok(())
    }
}

fn require_all_responses(unresponsive_machines: &[Unanswered]) -> Result<(), NodeError> {
    let Some(first_unresponsive) = unresponsive_machines.first() else {
        return Ok(());
    };
    let machine = format!("machine `{}`", first_unresponsive.machine);
    Err(NodeError::PeerUnavailable {
        machine,
        why: "it may list the device too; it must be up and have free disk space",
    })
}

impl DeviceList {
    fn add_unresponsive_machines(&mut self, mut machines: Vec<Unanswered>) {
        machines.retain(|new_entry| {
            self.unanswered
                .iter()
                .all(|existing_entry| existing_entry.machine != new_entry.machine)
        });
        self.unanswered.extend(machines);
    }
}
