//! The devices of a fleet that have reported presence (online status). A gateway may report on
//! their behalf, so they may be missing from the list of devices that have contacted the cluster.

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

/// The most online ids that are read for one page, summed over all access patterns.
const ONLINE_IDS_MAX: usize = 10_000;
/// The rows per page. The list of blocked devices follows below, and more rows would push it too
/// far down.
const ROWS_MAX: usize = 25;

/// An access pattern that contains the `{id}` placeholder, split into the text before and after the
/// placeholder.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct IdPattern {
    pub bucket: String,
    before_id: String,
    after_id: String,
}

/// The online status of an id. The variants are in ascending order, and a device with several ids
/// gets the highest status among them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Departed,
    /// The id last reported to a machine that is now unreachable.
    Unknown,
    Online,
}

/// The last known presence of an id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sighting {
    pub standing: Standing,
    /// When the id came online or, if it has departed, went offline.
    pub at: String,
    /// The time to live of the presence record. The page shows it as an upper bound on the time
    /// since the last renewal, because only the machine that holds the record knows that time.
    pub ttl: String,
}

#[derive(Default)]
pub struct PresenceFilter {
    pub prefix: String,
    /// The status to list: `online`, `departed`, or empty for all.
    pub only: String,
    /// The first id of the page.
    pub from: String,
}

/// One page of a fleet's devices that have reported presence, with the counts by status.
#[derive(Default)]
pub struct Devices {
    pub rows: Vec<PresenceDeviceRow>,
    /// The number of devices that are online, or whose status is unknown.
    pub online: u64,
    /// Whether some of the devices counted in `online` last reported to a machine that is
    /// unreachable.
    has_unknown_status: bool,
    pub departed: u64,
    /// Whether more ids are online than were read.
    pub is_partial: bool,
    /// The first id of the next page.
    pub next: Option<String>,
}

pub struct PresenceDeviceRow {
    pub id: String,
    pub url: String,
    pub sighting: Sighting,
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
        let area = pattern.area(fleet::ID);
        let (before_id, after_id) = area.prefix.split_once(fleet::ID)?;
        Some(Self {
            before_id: before_id.to_owned(),
            after_id: after_id.to_owned(),
            bucket: area.bucket,
        })
    }

    /// Extracts the device id from a presence id, or returns `None` if the presence id does not
    /// match this pattern.
    pub fn device_id<'i>(&self, id: &'i str) -> Option<&'i str> {
        let rest = id.strip_prefix(&self.before_id)?;
        let (device, remainder) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let matches_suffix = if self.after_id.is_empty() {
            remainder.is_empty()
        } else {
            remainder.starts_with(&self.after_id)
        };
        (matches_suffix && fleet::check_id(device).is_ok()).then_some(device)
    }
}

impl Standing {
    /// Returns the status of an id that has not departed.
    pub fn of(state: &PresenceState) -> Self {
        if *state == PresenceState::Present {
            Self::Online
        } else {
            Self::Unknown
        }
    }
}

impl Sighting {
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
        let text = |name| query.text_or_empty(name).map(str::to_owned);
        Ok(Self {
            prefix: text("prefix")?,
            only: text("only")?,
            from: text("from")?,
        })
    }

    fn accepts(&self, standing: Standing) -> bool {
        self.only.is_empty() || (self.only == "departed") == (standing == Standing::Departed)
    }
}

impl Devices {
    /// Returns each value of [`PresenceFilter::only`] with its label and its count.
    pub fn counts(&self) -> [(&'static str, &'static str, u64); 3] {
        [
            ("", "known", self.online + self.departed),
            (
                "online",
                if self.has_unknown_status {
                    "online or unknown"
                } else {
                    "online"
                },
                self.online,
            ),
            ("departed", "departed", self.departed),
        ]
    }

    pub async fn of(
        node: &Node,
        fleet_name: &str,
        filter: &PresenceFilter,
    ) -> Result<Self, NodeError> {
        let fleet = node.control.state().fleet(fleet_name)?.clone();
        let (sightings_by_id, is_partial) =
            load_sightings(node, &fleet.definition, &filter.prefix).await?;

        let departed = sightings_by_id
            .values()
            .filter(|sighting| sighting.standing == Standing::Departed)
            .count() as u64;
        let has_unknown_status = sightings_by_id
            .values()
            .any(|sighting| sighting.standing == Standing::Unknown);
        let mut devices = Self {
            online: sightings_by_id.len() as u64 - departed,
            has_unknown_status,
            departed,
            is_partial,
            ..Self::default()
        };

        for (id, sighting) in sightings_by_id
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

/// Returns one sighting per device, preferring the highest status and then the latest time. Also
/// returns whether the limit left some online ids unread.
async fn load_sightings(
    node: &Node,
    definition: &FleetDefinition,
    prefix: &str,
) -> Result<(BTreeMap<String, Sighting>, bool), NodeError> {
    let presence_buckets = node.presence.enabled_bucket_names();
    let mut patterns = IdPattern::all_in_fleet(definition);
    patterns.retain(|pattern| presence_buckets.contains(&pattern.bucket));

    let mut sightings_by_id = BTreeMap::<String, Sighting>::new();
    let mut is_partial = false;
    for pattern in &patterns {
        let prefix = format!("{}{prefix}", pattern.before_id);
        let listing = node
            .presence
            .list(
                &pattern.bucket,
                &prefix,
                "",
                ONLINE_IDS_MAX / patterns.len(),
            )
            .await?;
        let departed = node
            .presence
            .recent_departures(&pattern.bucket, &prefix)
            .await?;
        is_partial |= listing.next.is_some();

        let present = listing
            .ids
            .iter()
            .map(|present| (present.id.as_str(), Sighting::of_present(present)));
        let departed = departed
            .iter()
            .map(|departure| (&*departure.id, Sighting::of_departure(departure)));
        for (id, sighting) in present.chain(departed) {
            if let Some(device) = pattern.device_id(id)
                && sightings_by_id.get(device) < Some(&sighting)
            {
                sightings_by_id.insert(device.to_owned(), sighting);
            }
        }
    }
    Ok((sightings_by_id, is_partial))
}
