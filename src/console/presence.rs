//! `/presence`: the online status that devices report for their ids in a bucket. The page lists the
//! online ids with the machines that they report to, and the ids that have departed (gone offline).

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::fleets::devices::{self, IdPattern, Standing};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_base::limits::PAGE_ROWS_MAX;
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
    buckets: Vec<String>,
    /// The selected bucket, or empty if no bucket has presence.
    bucket: String,
    prefix: String,
    listing: Listing,
    shows_departed: bool,
    /// One page of the departed ids.
    departed: Vec<Departure>,
    departed_count: u64,
    /// The access patterns that cover this bucket, each with the name of its fleet. Empty unless
    /// the visitor may see fleets.
    fleet_patterns: Vec<(String, IdPattern)>,
    /// The URL of this page with the bucket and the prefix.
    url: String,
    first_page_url: Option<String>,
    next_page_url: Option<String>,
}

impl PresencePage {
    /// Returns each fleet (group of devices) whose access patterns cover `id`, with the URL of the
    /// device's page.
    fn devices(&self, id: &str) -> Vec<(&str, String)> {
        let fleet_patterns = self.fleet_patterns.iter();
        let mut device_links: Vec<_> = fleet_patterns
            .filter_map(|(fleet, pattern)| {
                Some((
                    fleet.as_str(),
                    devices::device_url(fleet, pattern.device_id(id)?),
                ))
            })
            .collect();
        device_links.dedup();
        device_links
    }

    /// Whether some ids report their presence to several machines, so that the counts per machine
    /// add up to more than the total.
    fn has_overlap(&self) -> bool {
        self.listing
            .machines
            .iter()
            .map(|machine| machine.count)
            .sum::<u64>()
            > self.listing.count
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
    let buckets = node.presence.enabled_bucket_names();
    let bucket = query
        .text("bucket")?
        .or(buckets.first().map(String::as_str))
        .unwrap_or_default()
        .to_owned();
    let prefix = query.text_or_empty("prefix")?;
    let after = query.text_or_empty("after")?;
    let shows_departed = query.text("only")? == Some("departed");
    let skip = query.number::<usize>("skip")?.unwrap_or(0);

    let (listing, mut departed) = if bucket.is_empty() {
        Default::default()
    } else {
        (
            node.presence
                .list(&bucket, prefix, after, PAGE_ROWS_MAX)
                .await?,
            node.presence.recent_departures(&bucket, prefix).await?,
        )
    };

    // Drop the departures of ids that `listing` shows as online, because those ids have come back
    // since.
    departed.retain(|departure| {
        listing
            .ids
            .binary_search_by(|present| present.id.as_str().cmp(&departure.id))
            .is_err()
    });

    let url = format!(
        "{PATH}?bucket={}&prefix={}",
        show::escaped(&bucket),
        show::escaped(prefix)
    );
    let first_page_url = if shows_departed {
        format!("{url}&only=departed")
    } else {
        url.clone()
    };
    let next_page_url = if shows_departed {
        let end = skip.saturating_add(PAGE_ROWS_MAX);
        (end < departed.len()).then(|| format!("{first_page_url}&skip={end}"))
    } else {
        listing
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
        buckets,
        bucket,
        prefix: prefix.to_owned(),
        listing,
        shows_departed,
        departed_count: departed.len() as u64,
        departed: departed
            .into_iter()
            .skip(skip)
            .take(PAGE_ROWS_MAX)
            .collect(),
        url,
        first_page_url: (!after.is_empty() || skip > 0).then_some(first_page_url),
        next_page_url,
    })
}
