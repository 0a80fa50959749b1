//! `/outcomes`: lists the time series that count requests by their result, and the sustained rises
//! and drops detected in those series. With the parameters `kind` and `object`, the page shows the
//! charts and series of one resource.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::curves::{self, ChartBuilder, Charts, SeriesFilter, Sparkline};
use crate::overview;
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_diagnostics::history::series::Range;
use ringfort_diagnostics::history::trends::view::{OutcomesView, SeriesView};
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_observe::outcomes::{Measure, Series, SeriesKind};

/// Limits the size of the page. Failures are sorted first, so they are on the first page.
const ROWS_PER_PAGE: usize = 50;

#[derive(Template)]
#[template(path = "monitoring/outcomes.html")]
struct OutcomesPage {
    page: Page,
    /// The kind and name of the selected resource, as in "queue orders", or empty if all resources
    /// are shown.
    subject: String,
    /// The page's URL, ending in `?` or `&` so that another parameter can be appended.
    url: String,
    range: Range,
    view: OutcomesView,
    charts: Charts,
    /// A note that the counts of removed machines are missing.
    departed_note: Option<String>,
    /// The series on this page, each with its sparkline.
    rows: Vec<(SeriesView, Sparkline)>,
    first_url: Option<String>,
    next_url: Option<String>,
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["kind", "object", "range", "skip"])?;
    let selected_resource = query
        .text("kind")?
        .map(SeriesKind::from_name)
        .zip(query.text("object")?);
    let skip: usize = query.number("skip")?.unwrap_or(0);
    let range = overview::parse_range(&query)?;

    let snapshot = node.trends.collect().await?;
    let time_series = ChartBuilder::new(Some(Arc::clone(&snapshot)), range);
    let is_selected = |series: &Series| {
        selected_resource
            .is_none_or(|(kind, object)| series.kind == kind && series.object == object)
    };
    let charts = match selected_resource {
        None => time_series.charts(
            "Requests",
            &[("All", &Series::is_client_request as SeriesFilter<'_>)],
        ),
        Some((SeriesKind::Queue, name)) => time_series.queue_charts(name),
        Some((SeriesKind::Sink, name)) => time_series.sink_charts(name),
        Some(_) => time_series.charts("Calls", &[("All", &is_selected as SeriesFilter<'_>)]),
    };

    let mut view = snapshot.view.clone();
    view.changes.retain(|change| is_selected(&change.series));
    view.series.retain(|row| is_selected(&row.series));
    ringfort_base::sort::by_key(&mut view.series, |row| {
        (row.last_hour == 0.0, !row.series.is_failure())
    });

    let rows = view
        .series
        .iter()
        .skip(skip)
        .take(ROWS_PER_PAGE)
        .map(|row| {
            let is_row_series = |series: &Series| *series == row.series;
            let sparkline = if row.series.measure == Measure::Count {
                time_series.rate_sparkline(&is_row_series)
            } else {
                time_series.gauge_sparkline(&is_row_series)
            };
            (row.clone(), sparkline)
        });

    let url = match selected_resource {
        Some((kind, object)) => curves::url(kind, object) + "&",
        None => "/outcomes?".to_owned(),
    };
    let page_url = |skip| format!("{url}range={}&skip={skip}", range.name());
    let next_skip = skip.saturating_add(ROWS_PER_PAGE);

    page::render(&OutcomesPage {
        page: Page::new(&node, &context, Section::Diagnostics, "Outcomes"),
        subject: selected_resource
            .map(|(kind, object)| format!("{kind} {object}"))
            .unwrap_or_default(),
        rows: rows.collect(),
        departed_note: crate::members::removed_machines_note(&node, "share of these curves"),
        first_url: (skip > 0).then(|| page_url(0)),
        next_url: (next_skip < view.series.len()).then(|| page_url(next_skip)),
        url,
        range,
        view,
        charts,
    })
}
