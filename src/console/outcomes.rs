//! `/outcomes`: lists the lasting changes and all series. With the parameters `kind` and `object`,
//! it shows the charts and series of one resource.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::curves::{self, Charts, Curves, Select, Spark};
use crate::overview;
use crate::page::{self, Answer, Page, Section, Visit};
use ringfort_diagnostics::history::series::Range;
use ringfort_diagnostics::history::trends::view::{OutcomesView, SeriesView};
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_observe::outcomes::{Measure, Series};

/// Limits the size of the page. Failures are sorted first, so they are on the first page.
const ROWS_PER_PAGE: usize = 50;

#[derive(Template)]
#[template(path = "monitoring/outcomes.html")]
struct OutcomesPage {
    page: Page,
    /// The chosen resource, such as "server erp". Empty for all.
    subject: String,
    /// The page's URL, ending in `?` or `&` so that another parameter can be appended.
    url: String,
    range: Range,
    view: OutcomesView,
    charts: Charts,
    departed: Option<String>,
    rows: Vec<(SeriesView, Spark)>,
    first_url: Option<String>,
    next_url: Option<String>,
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["kind", "object", "range", "skip"])?;
    let chosen = query.text("kind")?.zip(query.text("object")?);
    let skip: usize = query.number("skip")?.unwrap_or(0);
    let range = overview::range(&query)?;

    let snapshot = node.trends.collect().await?;
    let curves = Curves::new(Some(Arc::clone(&snapshot)), range);
    let is_chosen = |series: &Series| {
        chosen.is_none_or(|(kind, object)| series.kind == kind && series.object == object)
    };
    let charts = match chosen {
        None => curves.charts("Requests", &[("All", &Series::is_request as Select<'_>)]),
        Some(("queue", name)) => curves.queue_charts(name),
        Some(("sink", name)) => curves.sink_charts(name),
        Some(_) => curves.charts("Calls", &[("All", &is_chosen as Select<'_>)]),
    };

    let mut view = snapshot.view.clone();
    view.changes.retain(|change| is_chosen(&change.series));
    view.series.retain(|row| is_chosen(&row.series));
    ringfort_base::sort::by_key(&mut view.series, |row| {
        (row.last_hour == 0.0, !row.series.is_failure())
    });

    let rows = view
        .series
        .iter()
        .skip(skip)
        .take(ROWS_PER_PAGE)
        .map(|row| {
            let select = |series: &Series| *series == row.series;
            let spark = if row.series.measure == Measure::Count {
                curves.spark(&select)
            } else {
                curves.level_spark(&select)
            };
            (row.clone(), spark)
        });

    let url = match chosen {
        Some((kind, object)) => curves::url(kind, object) + "&",
        None => "/outcomes?".to_owned(),
    };
    let page_url = |skip| format!("{url}range={}&skip={skip}", range.name());
    let next = skip.saturating_add(ROWS_PER_PAGE);

    page::render(&OutcomesPage {
        page: Page::new(&node, &visit, Section::Diagnostics, "Outcomes"),
        subject: chosen
            .map(|(kind, object)| format!("{kind} {object}"))
            .unwrap_or_default(),
        rows: rows.collect(),
        departed: crate::members::departed_note(&node, "share of these curves"),
        first_url: (skip > 0).then(|| page_url(0)),
        next_url: (next < view.series.len()).then(|| page_url(next)),
        url,
        range,
        view,
        charts,
    })
}
