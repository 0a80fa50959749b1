//! Lists a fleet's devices by presence (online status). This includes devices that never contact
//! the cluster themselves, because a gateway reports for them.
//!
//! Presence is reported under a *presence id*, which contains the device id. For example, the
//! access pattern `online/{id}/` lets device `d7` use the presence id `d7/door` in the bucket
//! `online`. A presence id that has gone offline has *departed*.

use std::collections::BTreeMap;

use crate::data;
use ringfort_base::time;
use ringfort_features::presence::departures::Departure;
use ringfort_features::presence::view::PresenceState;
use ringfort_features::presence::view::Present;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::fleet::{self, FleetDefinition, Pattern};
use ringfort_runtime::error::NodeError;

/// The maximum number of online presence ids to read for one page, over all access patterns.
const ONLINE_IDS_MAX: usize = 10_000;
/// The number of rows per page. More rows would push the page's next section, the blocked devices,
/// too far down.
const ROWS_MAX: usize = 25;

/// An access pattern with the `{id}` placeholder, split into the text before and after `{id}`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct IdPattern {
    pub bucket: String,
    before_id: String,
    after_id: String,
}

/// The status of a presence id. A device with several presence ids gets the highest status among
/// them; the variants are in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Departed,
    /// The machine that received this presence id's last report is unreachable.
    Unknown,
    Online,
}

/// The last known status of a presence id, with its time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastKnownStatus {
    pub standing: Standing,
    /// When the presence id came online. For a departed id, when it went offline.
    pub at: String,
    /// The time to live of the presence record, or empty for a departed id. The last report is at
    /// most this old. The page shows this bound because only the machine that holds the record
    /// knows the exact age.
    pub ttl: String,
}

#[derive(Default)]
pub struct PresenceFilter {
    /// Only device ids that start with this text are listed.
    pub prefix: String,
    /// The statuses to list: `online` (which includes `Unknown`), `departed`, or empty for all.
    pub only: String,
    /// The device id at which the page starts.
    pub from: String,
}

/// One page of a fleet's devices that have reported presence, with the counts by status.
#[derive(Default)]
pub struct PresenceDevices {
    pub rows: Vec<PresenceDeviceRow>,
    pub online_or_unknown_count: u64,
    /// Whether at least one device has the status [`Standing::Unknown`].
    has_unknown_status: bool,
    pub departed_count: u64,
    /// Whether some online presence ids were not read, because of `ONLINE_IDS_MAX`.
    pub is_partial: bool,
    /// The device id at which the next page starts.
    pub next: Option<String>,
}

pub struct PresenceDeviceRow {
    pub id: String,
    pub url: String,
    pub sighting: LastKnownStatus,
    pub is_blocked: bool,
}

pub fn device_url(fleet: &str, id: &str) -> String {
    format!(
        "{}/{fleet}/device?id={}",
        super::LIST_PATH,
        data::escape(id.as_bytes())
    )
}

impl IdPattern {
    pub fn all_in_fleet(definition: &FleetDefinition) -> Vec<Self> {
        let mut patterns: Vec<_> = definition.patterns().filter_map(Self::of).collect();
        patterns.sort();
        patterns.dedup();
        patterns
    }

    fn of(pattern: &Pattern) -> Option<Self> {
        let key_scope = pattern.area(fleet::ID);
        let (before_id, after_id) = key_scope.prefix.split_once(fleet::ID)?;
        Some(Self {
            before_id: before_id.to_owned(),
            after_id: after_id.to_owned(),
            bucket: key_scope.bucket,
        })
    }

    /// Extracts the device id from a presence id, or returns `None` if the presence id does not
    /// match this pattern.
    pub fn device_id<'i>(&self, presence_id: &'i str) -> Option<&'i str> {
        let after_prefix = presence_id.strip_prefix(&self.before_id)?;
        let (device_id, suffix) =
            after_prefix.split_at(after_prefix.find('/').unwrap_or(after_prefix.len()));
        let matches_suffix = if self.after_id.is_empty() {
            suffix.is_empty()
        } else {
            suffix.starts_with(&self.after_id)
        };
        (matches_suffix && fleet::check_id(device_id).is_ok()).then_some(device_id)
    }
}

impl Standing {
    /// Returns the status of a presence id that has not departed.
    pub fn of(state: &PresenceState) -> Self {
        if *state == PresenceState::Present {
            Self::Online
        } else {
            Self::Unknown
        }
    }
}

impl LastKnownStatus {
    pub fn of_present(present: &Present) -> Self {
        Self {
            standing: Standing::of(&present.state),
            at: present.since.clone(),
            ttl: present.ttl.clone(),
        }
    }

    pub fn of_departure(departure: &Departure) -> Self {
        Self {
            standing: Standing::Departed,
            at: time::rfc3339(departure.at_ms),
            ttl: String::new(),
        }
    }
}

impl PresenceFilter {
    pub fn of(query: &Query) -> Result<Self, Problem> {
        let parameter = |name| query.text_or_empty(name).map(str::to_owned);
        Ok(Self {
            prefix: parameter("prefix")?,
            only: parameter("only")?,
            from: parameter("from")?,
        })
    }

    fn accepts(&self, status: Standing) -> bool {
        self.only.is_empty() || (self.only == "departed") == (status == Standing::Departed)
    }
}

impl PresenceDevices {
    /// Returns the choices of the status filter, as (value of [`PresenceFilter::only`], label,
    /// device count).
    pub fn counts(&self) -> [(&'static str, &'static str, u64); 3] {
        [
            (
                "",
                "known",
                self.online_or_unknown_count + self.departed_count,
            ),
            (
                "online",
                if self.has_unknown_status {
                    "online or unknown"
                } else {
                    "online"
                },
                self.online_or_unknown_count,
            ),
            ("departed", "departed", self.departed_count),
        ]
    }

    pub async fn of(
        node: &Node,
        fleet_name: &str,
        filter: &PresenceFilter,
    ) -> Result<Self, NodeError> {
        let fleet = node.control.state().fleet(fleet_name)?.clone();
        let (statuses_by_device, is_partial) =
            load_statuses(node, &fleet.definition, &filter.prefix).await?;

        let departed_count = statuses_by_device
            .values()
            .filter(|sighting| sighting.standing == Standing::Departed)
            .count() as u64;
        let has_unknown_status = statuses_by_device
            .values()
            .any(|sighting| sighting.standing == Standing::Unknown);
        let mut devices = Self {
            online_or_unknown_count: statuses_by_device.len() as u64 - departed_count,
            has_unknown_status,
            departed_count,
            is_partial,
            ..Self::default()
        };

        for (id, sighting) in statuses_by_device
            .into_iter()
            .filter(|(id, sighting)| *id >= filter.from && filter.accepts(sighting.standing))
        {
            if devices.rows.len() == ROWS_MAX {
                devices.next = Some(id);
                break;
            }

            let is_blocked = fleet.blocked_ids.contains(id.as_str());
            let row = PresenceDeviceRow {
                url: device_url(fleet_name, &id),
                id: data::shown(id.as_bytes()),
                sighting,
                is_blocked,
            };
            devices.rows.push(row);
        }
        Ok(devices)
    }
}

/// Returns the highest status among each device's presence ids; on a tie, the latest wins. Also
/// returns whether some online presence ids were not read, because of [`ONLINE_IDS_MAX`].
async fn load_statuses(
    node: &Node,
    definition: &FleetDefinition,
    device_id_prefix: &str,
) -> Result<(BTreeMap<String, LastKnownStatus>, bool), NodeError> {
    let presence_buckets = node.presence.enabled_bucket_names();
    let mut patterns = IdPattern::all_in_fleet(definition);
    patterns.retain(|pattern| presence_buckets.contains(&pattern.bucket));

    let mut statuses_by_device = BTreeMap::<String, LastKnownStatus>::new();
    let mut is_partial = false;
    for pattern in &patterns {
        let presence_id_prefix = format!("{}{device_id_prefix}", pattern.before_id);
        let listing = node
            .presence
            .list(
                &pattern.bucket,
                &presence_id_prefix,
                "",
                ONLINE_IDS_MAX / patterns.len(),
            )
            .await?;
        let departures = node
            .presence
            .recent_departures(&pattern.bucket, &presence_id_prefix)
            .await?;
        is_partial |= listing.next.is_some();

        let present_statuses = listing
            .ids
            .iter()
            .map(|present| (present.id.as_str(), LastKnownStatus::of_present(present)));
        let departed_statuses = departures
            .iter()
            .map(|departure| (&*departure.id, LastKnownStatus::of_departure(departure)));
        for (presence_id, sighting) in present_statuses.chain(departed_statuses) {
            if let Some(device_id) = pattern.device_id(presence_id)
                && statuses_by_device.get(device_id) < Some(&sighting)
            {
                statuses_by_device.insert(device_id.to_owned(), sighting);
            }
        }
    }
    Ok((statuses_by_device, is_partial))
}
