//! `/presence`: lists the ids that are online with their machines, and the ids that have departed.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::fleets::devices::{self, IdPattern, Standing};
use crate::page::{Answer, Page, Section, Visit};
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
    /// The patterns of fleets in this bucket, if the visitor may see fleets.
    places: Vec<(String, IdPattern)>,
    /// The URL of this page with the bucket and the prefix.
    url: String,
    first: Option<String>,
    next: Option<String>,
}

impl PresencePage {
    /// Returns each fleet whose patterns cover `id`, with the URL of the device's page.
    fn devices(&self, id: &str) -> Vec<(&str, String)> {
        let places = self.places.iter();
        let mut found: Vec<_> = places
            .filter_map(|(fleet, place)| {
                Some((fleet.as_str(), devices::url(fleet, place.device(id)?)))
            })
            .collect();
        found.dedup();
        found
    }

    /// Whether some ids renew at several machines, so that the machines' counts exceed the total.
    fn has_overlap(&self) -> bool {
        self.listing
            .machines
            .iter()
            .map(|machine| machine.count)
            .sum::<u64>()
            > self.listing.count
    }
}

fn places(node: &Node, bucket: &str) -> Vec<(String, IdPattern)> {
    let state = node.control.state();
    let mut places = Vec::new();
    for (name, fleet) in state.sections.fleets.iter() {
        let in_bucket = IdPattern::all_of(&fleet.definition)
            .into_iter()
            .filter(|place| place.bucket == bucket);
        places.extend(in_bucket.map(|place| (name.clone(), place)));
    }
    places
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["bucket", "prefix", "after", "only", "skip"])?;
    let buckets = node.presence.bucket_names();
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
            node.presence.departed(&bucket, prefix).await?,
        )
    };

    // An id that is online again is no longer departed, because the listing is newer than the
    // departures.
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
    let first = if shows_departed {
        format!("{url}&only=departed")
    } else {
        url.clone()
    };
    let next = if shows_departed {
        let end = skip.saturating_add(PAGE_ROWS_MAX);
        (end < departed.len()).then(|| format!("{first}&skip={end}"))
    } else {
        listing
            .next
            .as_ref()
            .map(|next| format!("{first}&after={}", show::escaped(next)))
    };

    page::render(&PresencePage {
        page: Page::new(&node, &visit, Section::Devices, "Presence"),
        places: if visit.caller.may(Need::Admin) {
            places(&node, &bucket)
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
        first: (!after.is_empty() || skip > 0).then_some(first),
        next,
    })
}
