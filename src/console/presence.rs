//! `/presence`: shows which devices are online. A device reports that it is online under a
//! *presence id*, a name within a bucket.
//!
//! The page lists either the online ids, with the machines that receive their reports, or the
//! *departures*: ids that have gone offline.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::fleets::devices::{self, IdPattern, Standing};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_base::limits::CONSOLE_PAGE_ROWS_MAX;
use ringfort_base::{time, units};
use ringfort_features::presence::departures::Departure;
use ringfort_features::presence::view::Listing;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub const PATH: &str = "/presence";

#[derive(Template)]
#[template(path = "presence.html")]
struct PresencePage {
    page: Page,
    bucket_names: Vec<String>,
    /// The selected bucket, or empty if presence is not enabled in any bucket.
    bucket: String,
    prefix: String,
    online_listing: Listing,
    shows_departed: bool,
    /// One page of the recent departures.
    departures: Vec<Departure>,
    departure_count: u64,
    /// The access patterns for this bucket, such as `online/{id}/`, each with the name of its fleet
    /// of devices. They map presence ids to device ids. Empty if the caller may not see fleets.
    fleet_patterns: Vec<(String, IdPattern)>,
    /// The URL of this page, with only the parameters `bucket` and `prefix`.
    base_url: String,
    first_page_url: Option<String>,
    next_page_url: Option<String>,
}

impl PresencePage {
    /// Returns a (fleet name, device page URL) pair for each device that matches the presence id.
    fn device_links(&self, presence_id: &str) -> Vec<(&str, String)> {
        let fleet_patterns = self.fleet_patterns.iter();
        let mut device_links: Vec<_> = fleet_patterns
            .filter_map(|(fleet, pattern)| {
                Some((
                    fleet.as_str(),
                    devices::device_url(fleet, pattern.device_id(presence_id)?),
                ))
            })
            .collect();
        device_links.dedup();
        device_links
    }

    /// Whether the per-machine counts add up to more than the total. This happens if the same
    /// presence id is reported to several machines.
    fn machine_counts_overlap(&self) -> bool {
        self.online_listing
            .machines
            .iter()
            .map(|machine| machine.count)
            .sum::<u64>()
            > self.online_listing.count
    }
}

fn fleet_patterns(node: &Node, bucket: &str) -> Vec<(String, IdPattern)> {
    let state = node.control.state();
    let mut fleet_patterns = Vec::new();
    for (name, fleet) in state.sections.fleets.iter() {
        let bucket_patterns = IdPattern::all_in_fleet(&fleet.definition)
            .into_iter()
            .filter(|pattern| pattern.bucket == bucket);
        fleet_patterns.extend(bucket_patterns.map(|pattern| (name.clone(), pattern)));
    }
    fleet_patterns
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["bucket", "prefix", "after", "only", "skip"])?;
    let bucket_names = node.presence.enabled_bucket_names();
    let bucket = query
        .text("bucket")?
        .or(bucket_names.first().map(String::as_str))
        .unwrap_or_default()
        .to_owned();
    let prefix = query.text_or_empty("prefix")?;
    let after_id = query.text_or_empty("after")?;
    let shows_departed = query.text("only")? == Some("departed");
    let skip_count = query.number::<usize>("skip")?.unwrap_or(0);

    let (online_listing, mut departures) = if bucket.is_empty() {
        Default::default()
    } else {
        (
            node.presence
                .list(&bucket, prefix, after_id, CONSOLE_PAGE_ROWS_MAX)
                .await?,
            node.presence.recent_departures(&bucket, prefix).await?,
        )
    };

    // Drop the departures of ids that are online again. Only the ids on the current page of
    // `online_listing` are checked.
    departures.retain(|departure| {
        online_listing
            .ids
            .binary_search_by(|online_entry| online_entry.id.as_str().cmp(&departure.id))
            .is_err()
    });

    let base_url = format!(
        "{PATH}?bucket={}&prefix={}",
        show::escaped(&bucket),
        show::escaped(prefix)
    );
    let first_page_url = if shows_departed {
        format!("{base_url}&only=departed")
    } else {
        base_url.clone()
    };
    let next_page_url = if shows_departed {
        let end_index = skip_count.saturating_add(CONSOLE_PAGE_ROWS_MAX);
        (end_index < departures.len()).then(|| format!("{first_page_url}&skip={end_index}"))
    } else {
        online_listing
            .next
            .as_ref()
            .map(|next_id| format!("{first_page_url}&after={}", show::escaped(next_id)))
    };

    page::render(&PresencePage {
        page: Page::new(&node, &context, Section::Devices, "Presence"),
        fleet_patterns: if context.caller.may(Need::Admin) {
            fleet_patterns(&node, &bucket)
        } else {
            Vec::new()
        },
        bucket_names,
        bucket,
        prefix: prefix.to_owned(),
        online_listing,
        shows_departed,
        departure_count: departures.len() as u64,
        departures: departures
            .into_iter()
            .skip(skip_count)
            .take(CONSOLE_PAGE_ROWS_MAX)
            .collect(),
        base_url,
        first_page_url: (!after_id.is_empty() || skip_count > 0).then_some(first_page_url),
        next_page_url,
    })
}
