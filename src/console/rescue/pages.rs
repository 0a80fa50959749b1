//! The handlers of the rescue console, which is served when a node cannot start. The pages show the
//! failure, crash reports, the log and the state of the disk. The actions restart the node, or roll
//! it back to the previous release.

use askama::Template;
use axum::extract::State;
use axum::http::{Uri, header};
use axum::response::IntoResponse;

use crate::crashes::CrashListView;
use crate::filter_form::FilterForm;
use crate::logs::{LOGS_PATH, LogRow};
use crate::page::{HandlerResult, RequestContext};
use crate::rescue::{DISK_PATH, OVERVIEW_PATH, RescueFrame};
use crate::{crashes, logs, page};
use ringfort_base::limits::CONSOLE_LOG_ROWS_MAX;
use ringfort_diagnostics::bundle::BundleOptions;
use ringfort_diagnostics::log_search::LogPage;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_diagnostics::rescue::examine::ExaminationView;
use ringfort_diagnostics::rescue::summary::Overview;
use ringfort_http::logs::parse_filter_with_lookup;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_observe::crash::Report;
use ringfort_observe::logline::text;
use ringfort_proto::access::scope::Need;

const CRASH_ID_PARAM: Param = Param::from_pattern("/crashes/{id}");

#[derive(Template)]
#[template(path = "rescue/overview.html")]
struct OverviewPage {
    page: RescueFrame,
    status: Overview,
    may_start: bool,
    may_roll_back: bool,
}

pub async fn overview(State(rescue): State<Rescue>, context: RequestContext) -> HandlerResult {
    let status = rescue.overview().await?;
    let page = RescueFrame::new(&rescue, &context, OVERVIEW_PATH, "What happened");
    page::render(&OverviewPage {
        page,
        status,
        may_start: context.caller.may(Need::Operate),
        may_roll_back: context.caller.may(Need::Admin),
    })
}

#[derive(Template)]
#[template(path = "rescue/again.html")]
struct RestartPage {
    page: RescueFrame,
}

pub async fn retry_start(State(rescue): State<Rescue>, context: RequestContext) -> HandlerResult {
    rescue.restart_worker().await?;
    let page = RescueFrame::new(&rescue, &context, "", "Start again");
    page::render(&RestartPage { page })
}

pub async fn roll_back(State(rescue): State<Rescue>, context: RequestContext) -> HandlerResult {
    rescue.roll_back_release().await?;
    page::render(&RestartPage {
        page: RescueFrame::new(&rescue, &context, "", "Go back"),
    })
}

/// `POST /support`: downloads a support bundle of this machine.
pub async fn download_support_bundle(State(rescue): State<Rescue>) -> HandlerResult {
    let bundle = rescue.create_bundle(BundleOptions::default()).await?;
    let disposition = format!("attachment; filename=\"{}\"", bundle.file_name());
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
    ];
    Ok((headers, bundle.bytes.clone()).into_response())
}

#[derive(Template)]
#[template(path = "rescue/crashes.html")]
struct CrashesPage {
    page: RescueFrame,
    view: CrashListView,
}

pub async fn crashes(
    State(rescue): State<Rescue>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let query = Query::parse(&uri, &ringfort_http::crashes::PARAMETERS)?;
    let view =
        CrashListView::load(&query, async |filter| Ok(rescue.crashes(filter).await?)).await?;
    let page = RescueFrame::new(&rescue, &context, crashes::LIST_PATH, "Crashes");
    page::render(&CrashesPage { page, view })
}

#[derive(Template)]
#[template(path = "rescue/crash.html")]
struct CrashPage {
    page: RescueFrame,
    report: Report,
    /// The sections of the report, each as a heading and its lines.
    parts: Vec<(&'static str, Vec<String>)>,
}

pub async fn crash(
    State(rescue): State<Rescue>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let report = rescue.crash_report(&CRASH_ID_PARAM.extract(&uri)?).await?;
    let page = RescueFrame::new(&rescue, &context, crashes::LIST_PATH, "Crash report");
    let parts = crashes::report_sections(&report);
    page::render(&CrashPage {
        page,
        report,
        parts,
    })
}

#[derive(Template)]
#[template(path = "rescue/logs.html")]
struct LogsPage {
    page: RescueFrame,
    filter_form: FilterForm,
    rows: Vec<LogRow>,
    earlier_page_url: String,
    is_newest_page: bool,
    search_error: String,
    damaged_line_count: u64,
}

pub async fn logs(
    State(rescue): State<Rescue>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let query = Query::parse(&uri, &logs::parameter_names())?;
    let filter_form = FilterForm::of(&query, &logs::FILTER_PARAMETERS)?;
    let is_newest_page = query.text("before")?.is_none_or(str::is_empty);

    let empty_page = LogPage {
        lines: Vec::new(),
        next_cursor: None,
        newest_cursor: None,
        unresponsive_nodes: Vec::new(),
        damaged_lines: 0,
    };
    let (log_page, search_error) =
        match search_log(&rescue, &query, Some(CONSOLE_LOG_ROWS_MAX)).await {
            Ok(log_page) => (log_page, String::new()),
            // Show the error on the page, so that the user can correct the filters.
            Err(problem) => (empty_page, problem.detail),
        };

    let query_string = filter_form.query();
    let url_before_cursor =
        |cursor| format!("{LOGS_PATH}?{query_string}&before={cursor}").replace("?&", "?");
    let earlier_page_url = log_page
        .next_cursor
        .map(url_before_cursor)
        .unwrap_or_default();
    let rows = log_page.lines.into_iter().rev().map(logs::to_row).collect();

    let page = RescueFrame::new(&rescue, &context, LOGS_PATH, "Log");
    let search_error = text::escape_single_line(&search_error);
    page::render(&LogsPage {
        page,
        filter_form,
        rows,
        earlier_page_url,
        is_newest_page,
        search_error,
        damaged_line_count: log_page.damaged_lines,
    })
}

pub async fn download_log(State(rescue): State<Rescue>, uri: Uri) -> HandlerResult {
    logs::check_download_name(&uri)?;
    let query = Query::parse(&uri, &[&logs::parameter_names()[..], &["limit"]].concat())?;
    Ok(logs::download_response(
        &search_log(&rescue, &query, None).await?,
    ))
}

/// Searches this machine's log. Ignores any machine filter in `query`, because no other machine is
/// reachable.
async fn search_log(
    rescue: &Rescue,
    query: &Query,
    lines_max: Option<usize>,
) -> Result<LogPage, Problem> {
    let mut log_query = parse_filter_with_lookup(query, |_node_name| Ok(None))?;
    log_query.lines_max = lines_max.unwrap_or(log_query.lines_max);
    Ok(rescue.log_page(log_query).await?)
}

#[derive(Template)]
#[template(path = "rescue/disk.html")]
struct DiskPage {
    page: RescueFrame,
    status: Overview,
    /// The progress or result of the full check, which verifies all stored data. `None` if no full
    /// check was started.
    full_check: Option<ExaminationView>,
    is_check_running: bool,
    /// Whether the caller may start the full check.
    may_start_check: bool,
}

pub async fn disk(State(rescue): State<Rescue>, context: RequestContext) -> HandlerResult {
    let status = rescue.overview().await?;
    let full_check = rescue.examination();
    let is_check_running = full_check.as_ref().is_some_and(|view| view.running);
    let page = RescueFrame::new(&rescue, &context, DISK_PATH, "Disk");
    page::render(&DiskPage {
        page,
        status,
        full_check,
        is_check_running,
        may_start_check: context.caller.may(Need::Operate),
    })
}

pub async fn start_full_check(State(rescue): State<Rescue>) -> HandlerResult {
    rescue.start_examination();
    Ok(page::see_other(DISK_PATH))
}
