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
use ringfort_proto::access::fleet::{self, Definition, Pattern};
use ringfort_runtime::error::NodeError;

/// The most online ids that one page reads, summed over all access patterns.
const PRESENT_MAX: usize = 10_000;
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

/// The presence status of an id. A device with several ids gets the highest status, in the order of
/// these variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Departed,
    Unknown,
    Online,
}

/// The last known presence of an id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sighting {
    pub standing: Standing,
    /// The time of the id's arrival or departure.
    pub at: String,
    /// The time to live of the presence record, so the id was renewed at most this long ago. Only
    /// the machine that holds the record knows the exact time.
    pub ttl: String,
}

#[derive(Default)]
pub struct PresenceFilter {
    pub prefix: String,
    /// `online`, `departed`, or empty for all.
    pub only: String,
    /// The first id of the page.
    pub from: String,
}

#[derive(Default)]
pub struct Devices {
    pub rows: Vec<PresenceDeviceRow>,
    pub online: u64,
    /// Whether some of the devices counted in `online` last reported to a machine that is
    /// unreachable.
    has_unknown: bool,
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

pub fn url(fleet: &str, id: &str) -> String {
    format!(
        "{}/{fleet}/device?id={}",
        super::LIST,
        data::escape(id.as_bytes())
    )
}

impl IdPattern {
    pub fn all_of(definition: &Definition) -> Vec<Self> {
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
        let is_match = if self.after_id.is_empty() {
            remainder.is_empty()
        } else {
            remainder.starts_with(&self.after_id)
        };
        (is_match && fleet::check_id(device).is_ok()).then_some(device)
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
                if self.has_unknown {
                    "online or unknown"
                } else {
                    "online"
                },
                self.online,
            ),
            ("departed", "departed", self.departed),
        ]
    }

    pub async fn of(node: &Node, name: &str, filter: &PresenceFilter) -> Result<Self, NodeError> {
        let fleet = node.control.state().fleet(name)?.clone();
        let (by_device, is_partial) = sightings(node, &fleet.definition, &filter.prefix).await?;

        let departed = by_device
            .values()
            .filter(|sighting| sighting.standing == Standing::Departed)
            .count() as u64;
        let has_unknown = by_device
            .values()
            .any(|sighting| sighting.standing == Standing::Unknown);
        let mut devices = Self {
            online: by_device.len() as u64 - departed,
            has_unknown,
            departed,
            is_partial,
            ..Self::default()
        };

        for (id, sighting) in by_device
            .into_iter()
            .filter(|(id, sighting)| *id >= filter.from && filter.accepts(sighting.standing))
        {
            if devices.rows.len() == ROWS_MAX {
                devices.next = Some(id);
                break;
            }

            let is_blocked = fleet.blocked.contains(id.as_str());
            let row = PresenceDeviceRow {
                url: url(name, &id),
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
async fn sightings(
    node: &Node,
    definition: &Definition,
    prefix: &str,
) -> Result<(BTreeMap<String, Sighting>, bool), NodeError> {
    let buckets = node.presence.bucket_names();
    let mut patterns = IdPattern::all_of(definition);
    patterns.retain(|pattern| buckets.contains(&pattern.bucket));

    let mut by_device = BTreeMap::<String, Sighting>::new();
    let mut is_partial = false;
    for pattern in &patterns {
        let prefix = format!("{}{prefix}", pattern.before_id);
        let listing = node
            .presence
            .list(&pattern.bucket, &prefix, "", PRESENT_MAX / patterns.len())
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
                && by_device.get(device) < Some(&sighting)
            {
                by_device.insert(device.to_owned(), sighting);
            }
        }
    }
    Ok((by_device, is_partial))
}
