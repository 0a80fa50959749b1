//! `/outcomes`: lists the time series that count requests by result, and any sustained rises and
//! drops in them.
//!
//! The query parameters `kind` and `object` restrict the page to one resource, such as a queue.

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

/// The number of series per page.
const ROWS_PER_PAGE: usize = 50;

#[derive(Template)]
#[template(path = "monitoring/outcomes.html")]
struct OutcomesPage {
    page: Page,
    /// The kind and name of the selected resource, as in "queue orders", or empty if all resources
    /// are shown.
    resource_label: String,
    /// The page's URL, ending in `?` or `&` so that another parameter can be appended.
    base_url: String,
    range: Range,
    view: OutcomesView,
    charts: Charts,
    /// A note that the charts lack the data of machines that were removed from the cluster.
    removed_machines_note: Option<String>,
    /// The series on this page, each with its sparkline.
    rows: Vec<(SeriesView, Sparkline)>,
    first_page_url: Option<String>,
    next_page_url: Option<String>,
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["kind", "object", "range", "skip"])?;
    let selected_resource = query
        .text("kind")?
        .map(SeriesKind::from_name)
        .zip(query.text("object")?);
    let skip_count: usize = query.number("skip")?.unwrap_or(0);
    let range = overview::parse_range(&query)?;

    let snapshot = node.trends.collect_snapshot().await?;
    let chart_builder = ChartBuilder::new(Some(Arc::clone(&snapshot)), range);
    let is_selected = |series: &Series| {
        selected_resource
            .is_none_or(|(kind, object)| series.kind == kind && series.object == object)
    };
    let charts = match selected_resource {
        None => chart_builder.charts(
            "Requests",
            &[("All", &Series::is_client_request as SeriesFilter<'_>)],
        ),
        Some((SeriesKind::Queue, name)) => chart_builder.queue_charts(name),
        Some((SeriesKind::Sink, name)) => chart_builder.sink_charts(name),
        Some(_) => chart_builder.charts("Calls", &[("All", &is_selected as SeriesFilter<'_>)]),
    };

    let mut view = snapshot.view.clone();
    view.changes.retain(|change| is_selected(&change.series));
    view.series.retain(|row| is_selected(&row.series));
    // List the series that were active in the last hour first. Among both the active and the
    // inactive series, those that count failures come first.
    ringfort_base::sort::by_key(&mut view.series, |row| {
        (row.last_hour == 0.0, !row.series.is_failure())
    });

    let rows = view
        .series
        .iter()
        .skip(skip_count)
        .take(ROWS_PER_PAGE)
        .map(|row| {
            let is_row_series = |series: &Series| *series == row.series;
            let sparkline = if row.series.measure == Measure::Count {
                chart_builder.rate_sparkline(&is_row_series)
            } else {
                chart_builder.gauge_sparkline(&is_row_series)
            };
            (row.clone(), sparkline)
        });

    let base_url = match selected_resource {
        Some((kind, object)) => curves::url(kind, object) + "&",
        None => "/outcomes?".to_owned(),
    };
    let page_url = |skip_count| format!("{base_url}range={}&skip={skip_count}", range.name());
    let next_skip_count = skip_count.saturating_add(ROWS_PER_PAGE);

    page::render(&OutcomesPage {
        page: Page::new(&node, &context, Section::Diagnostics, "Outcomes"),
        resource_label: selected_resource
            .map(|(kind, object)| format!("{kind} {object}"))
            .unwrap_or_default(),
        rows: rows.collect(),
        removed_machines_note: crate::members::removed_machines_note(
            &node,
            "share of these curves",
        ),
        first_page_url: (skip_count > 0).then(|| page_url(0)),
        next_page_url: (next_skip_count < view.series.len()).then(|| page_url(next_skip_count)),
        base_url,
        range,
        view,
        charts,
    })
}
