//! The ids that presence knows within a fleet's patterns. A gateway may report them, so they need
//! not be in the list of devices.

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

/// The most present ids that one page reads, over all patterns.
const PRESENT_MAX: usize = 10_000;
/// The rows of one page, few enough to keep the blocked devices below them in reach.
const ROWS_MAX: usize = 25;

/// A pattern that contains the device's id, split into the parts before and after the id.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct IdPattern {
    pub bucket: String,
    head: String,
    tail: String,
}

/// The presence of an id. A device with several ids has the greatest of their states.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Departed,
    Unknown,
    Online,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sighting {
    pub standing: Standing,
    /// The time of the id's arrival or departure.
    pub at: String,
    /// The id was renewed within this time. Only the machine that holds it knows exactly when.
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
    /// Some of the devices in `online` are at a machine that is unreachable.
    has_unknown: bool,
    pub departed: u64,
    /// More ids are present than were read.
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
        let mut all: Vec<_> = definition.patterns().filter_map(Self::of).collect();
        all.sort();
        all.dedup();
        all
    }

    fn of(pattern: &Pattern) -> Option<Self> {
        let area = pattern.area(fleet::ID);
        let (head, tail) = area.prefix.split_once(fleet::ID)?;
        Some(Self {
            head: head.to_owned(),
            tail: tail.to_owned(),
            bucket: area.bucket,
        })
    }

    /// Returns the device to which this pattern grants an id of presence.
    pub fn device<'i>(&self, id: &'i str) -> Option<&'i str> {
        let rest = id.strip_prefix(&self.head)?;
        let (device, tail) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let fits = if self.tail.is_empty() {
            tail.is_empty()
        } else {
            tail.starts_with(&self.tail)
        };
        (fits && fleet::check_id(device).is_ok()).then_some(device)
    }
}

impl Standing {
    /// The standing of an id that has not departed.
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

    pub async fn of(node: &Node, name: &str, choice: &PresenceFilter) -> Result<Self, NodeError> {
        let fleet = node.control.state().fleet(name)?.clone();
        let (by_device, is_partial) = sightings(node, &fleet.definition, &choice.prefix).await?;

        let departed = by_device
            .values()
            .filter(|it| it.standing == Standing::Departed)
            .count() as u64;
        let has_unknown = by_device
            .values()
            .any(|it| it.standing == Standing::Unknown);
        let mut devices = Self {
            online: by_device.len() as u64 - departed,
            has_unknown,
            departed,
            is_partial,
            ..Self::default()
        };

        for (id, sighting) in by_device
            .into_iter()
            .filter(|(id, sighting)| *id >= choice.from && choice.accepts(sighting.standing))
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

/// Returns the greatest sighting of each device, and whether some present ids were not read.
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
        let prefix = format!("{}{prefix}", pattern.head);
        let listing = node
            .presence
            .list(&pattern.bucket, &prefix, "", PRESENT_MAX / patterns.len())
            .await?;
        let departed = node.presence.departed(&pattern.bucket, &prefix).await?;
        is_partial |= listing.next.is_some();

        let present = listing
            .ids
            .iter()
            .map(|it| (it.id.as_str(), Sighting::of_present(it)));
        let departed = departed
            .iter()
            .map(|it| (&*it.id, Sighting::of_departure(it)));
        for (id, sighting) in present.chain(departed) {
            if let Some(device) = pattern.device(id)
                && by_device.get(device) < Some(&sighting)
            {
                by_device.insert(device.to_owned(), sighting);
            }
        }
    }
    Ok((by_device, is_partial))
}
