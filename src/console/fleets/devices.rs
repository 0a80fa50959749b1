//! The ids that presence knows within a fleet's patterns. A gateway may report them, so they need
//! not be in the list of devices.

use std::collections::BTreeMap;

use crate::data;
use ringfort_base::time;
use ringfort_features::presence::departures::Departure;
use ringfort_features::presence::view::Present;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::fleet::{self, Definition, Pattern};
use ringfort_runtime::error::NodeError;

/// Present ids that one page reads, over all patterns.
const PRESENT_MAX: usize = 10_000;
/// Few enough to keep the blocked devices below them in reach.
const ROWS_MAX: usize = 25;

/// A pattern with an id, split there.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub bucket: String,
    head: String,
    tail: String,
}

/// Ordered so that the greatest of a device's ids speaks for the device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Departed,
    Unknown,
    Online,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sighting {
    pub standing: Standing,
    /// Of its arrival or departure.
    pub at: String,
    /// Only its own machine knows its last renewal; the others know that it was within this time.
    pub ttl: String,
}

#[derive(Default)]
pub struct Choice {
    pub prefix: String,
    /// `online`, `departed`, or empty for all.
    pub only: String,
    /// The first id of the page.
    pub from: String,
}

#[derive(Default)]
pub struct Devices {
    pub rows: Vec<Row>,
    pub online: u64,
    /// Some of `online` are at a machine that is away.
    has_unknown: bool,
    pub departed: u64,
    /// More ids are present than were read.
    pub is_partial: bool,
    /// The first id of the next page.
    pub next: Option<String>,
}

pub struct Row {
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

impl Place {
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

    /// The device that reaches this id of presence.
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
    /// Of an id that has not departed.
    pub fn of(state: &str) -> Self {
        if state == "present" {
            Self::Online
        } else {
            Self::Unknown
        }
    }
}

impl Sighting {
    pub fn of_present(it: &Present) -> Self {
        Self {
            standing: Standing::of(&it.state),
            at: it.since.clone(),
            ttl: it.ttl.clone(),
        }
    }

    pub fn of_departure(it: &Departure) -> Self {
        Self {
            standing: Standing::Departed,
            at: time::rfc3339(it.at_ms),
            ttl: String::new(),
        }
    }
}

impl Choice {
    pub fn of(query: &Query) -> Result<Self, Problem> {
        let text = |name| {
            query
                .text(name)
                .map(|text| text.unwrap_or_default().to_owned())
        };
        Ok(Self {
            prefix: text("prefix")?,
            only: text("only")?,
            from: text("from")?,
        })
    }

    fn takes(&self, standing: Standing) -> bool {
        self.only.is_empty() || (self.only == "departed") == (standing == Standing::Departed)
    }
}

impl Devices {
    /// Each value of [`Choice::only`], with its word and its count.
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

    pub async fn of(node: &Node, name: &str, choice: &Choice) -> Result<Self, NodeError> {
        let fleet = node.control.state().fleet(name)?.clone();
        let (seen, is_partial) = sightings(node, &fleet.definition, &choice.prefix).await?;
        let departed = seen
            .values()
            .filter(|it| it.standing == Standing::Departed)
            .count() as u64;
        let has_unknown = seen.values().any(|it| it.standing == Standing::Unknown);
        let mut devices = Self {
            online: seen.len() as u64 - departed,
            has_unknown,
            departed,
            is_partial,
            ..Self::default()
        };
        for (id, sighting) in seen
            .into_iter()
            .filter(|(id, it)| *id >= choice.from && choice.takes(it.standing))
        {
            if devices.rows.len() == ROWS_MAX {
                devices.next = Some(id);
                break;
            }
            let is_blocked = fleet.blocked.contains(id.as_str());
            let row = Row {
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

/// By device, and whether present ids were left unread.
async fn sightings(
    node: &Node,
    definition: &Definition,
    prefix: &str,
) -> Result<(BTreeMap<String, Sighting>, bool), NodeError> {
    let buckets = node.presence.bucket_names();
    let mut places = Place::all_of(definition);
    places.retain(|place| buckets.contains(&place.bucket));
    let mut seen = BTreeMap::<String, Sighting>::new();
    let mut is_partial = false;
    for place in &places {
        let prefix = format!("{}{prefix}", place.head);
        let listing = node
            .presence
            .list(&place.bucket, &prefix, "", PRESENT_MAX / places.len())
            .await?;
        let departed = node.presence.departed(&place.bucket, &prefix).await?;
        is_partial |= listing.next.is_some();
        let present = listing
            .ids
            .iter()
            .map(|it| (it.id.as_str(), Sighting::of_present(it)));
        let departed = departed
            .iter()
            .map(|it| (&*it.id, Sighting::of_departure(it)));
        for (id, sighting) in present.chain(departed) {
            if let Some(device) = place
                .device(id)
                .filter(|device| seen.get(*device) < Some(&sighting))
            {
                seen.insert(device.to_owned(), sighting);
            }
        }
    }
    Ok((seen, is_partial))
}
