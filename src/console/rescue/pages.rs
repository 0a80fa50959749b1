//! The pages of the rescue console: the failure, crash reports, the log and the disk, and the
//! actions that restart the node or roll back its release.

use askama::Template;
use axum::extract::State;
use axum::http::{Uri, header};
use axum::response::IntoResponse;

use crate::crashes::CrashListView;
use crate::filter_form::FilterForm;
use crate::logs::{LOGS, LogRow};
use crate::page::{Answer, Visit};
use crate::rescue::{DISK, OVERVIEW, RescueFrame};
use crate::{crashes, logs, page};
use ringfort_base::limits::LOG_ROWS_MAX;
use ringfort_diagnostics::bundle::BundleOptions;
use ringfort_diagnostics::log_search::LogPage;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_diagnostics::rescue::examine::ExaminingView;
use ringfort_diagnostics::rescue::summary::Overview;
use ringfort_http::logs::read_by;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_observe::crash::Report;
use ringfort_observe::logline::text;
use ringfort_proto::access::scope::Need;

const REPORT_PARAM: Param = Param::from_pattern("/crashes/{id}");

#[derive(Template)]
#[template(path = "rescue/overview.html")]
struct OverviewPage {
    page: RescueFrame,
    status: Overview,
    may_start: bool,
    may_go_back: bool,
}

pub async fn overview(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    let status = rescue.overview().await?;
    let page = RescueFrame::new(&rescue, &visit, OVERVIEW, "What happened");
    page::render(&OverviewPage {
        page,
        status,
        may_start: visit.caller.may(Need::Operate),
        may_go_back: visit.caller.may(Need::Admin),
    })
}

#[derive(Template)]
#[template(path = "rescue/again.html")]
struct RestartPage {
    page: RescueFrame,
}

pub async fn start_again(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    rescue.start_again().await?;
    let page = RescueFrame::new(&rescue, &visit, "", "Start again");
    page::render(&RestartPage { page })
}

pub async fn roll_back(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    rescue.go_back().await?;
    page::render(&RestartPage {
        page: RescueFrame::new(&rescue, &visit, "", "Go back"),
    })
}

/// `POST /support`: downloads a support bundle of this machine.
pub async fn support(State(rescue): State<Rescue>) -> Answer {
    let bundle = rescue.make_bundle(BundleOptions::default()).await?;
    let name = format!("attachment; filename=\"{}\"", bundle.name());
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_DISPOSITION, name),
    ];
    Ok((headers, bundle.bytes.clone()).into_response())
}

#[derive(Template)]
#[template(path = "rescue/crashes.html")]
struct CrashesPage {
    page: RescueFrame,
    view: CrashListView,
}

pub async fn crashes(State(rescue): State<Rescue>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &ringfort_http::crashes::PARAMETERS)?;
    let view = CrashListView::of(&query, async |filter| Ok(rescue.crashes(filter).await?)).await?;
    let page = RescueFrame::new(&rescue, &visit, crashes::LIST, "Crashes");
    page::render(&CrashesPage { page, view })
}

#[derive(Template)]
#[template(path = "rescue/crash.html")]
struct CrashPage {
    page: RescueFrame,
    report: Report,
    parts: Vec<(&'static str, Vec<String>)>,
}

pub async fn crash(State(rescue): State<Rescue>, visit: Visit, uri: Uri) -> Answer {
    let report = rescue.crash(&REPORT_PARAM.extract(&uri)?).await?;
    let page = RescueFrame::new(&rescue, &visit, crashes::LIST, "Crash report");
    let parts = crashes::parts(&report);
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
    given: FilterForm,
    rows: Vec<LogRow>,
    earlier: String,
    is_newest: bool,
    refused: String,
    damaged: u64,
}

pub async fn logs(State(rescue): State<Rescue>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &logs::parameter_names())?;
    let given = FilterForm::of(&query, &logs::FILTERS)?;
    let is_newest = query.text("before")?.is_none_or(str::is_empty);

    let empty = LogPage {
        lines: Vec::new(),
        next: None,
        newest: None,
        silent: Vec::new(),
        damaged: 0,
    };
    let (found, refused) = match search_log(&rescue, &query, Some(LOG_ROWS_MAX)).await {
        Ok(found) => (found, String::new()),
        // Show the error on the page, so that the user can correct the filters.
        Err(problem) => (empty, problem.detail),
    };

    let filters = given.query();
    let before = |next| format!("{LOGS}?{filters}&before={next}").replace("?&", "?");
    let earlier = found.next.map(before).unwrap_or_default();
    let rows = found.lines.into_iter().rev().map(logs::row).collect();

    let page = RescueFrame::new(&rescue, &visit, LOGS, "Log");
    let refused = text::one_line(&refused);
    page::render(&LogsPage {
        page,
        given,
        rows,
        earlier,
        is_newest,
        refused,
        damaged: found.damaged,
    })
}

pub async fn download(State(rescue): State<Rescue>, uri: Uri) -> Answer {
    logs::check_download_name(&uri)?;
    let query = Query::parse(&uri, &[&logs::parameter_names()[..], &["limit"]].concat())?;
    Ok(logs::download_response(
        &search_log(&rescue, &query, None).await?,
    ))
}

/// Searches this machine's log. A filter by machine is ignored, because no other machine is
/// reachable.
async fn search_log(
    rescue: &Rescue,
    query: &Query,
    lines_max: Option<usize>,
) -> Result<LogPage, Problem> {
    let mut log_query = read_by(query, |_named| Ok(None))?;
    log_query.lines_max = lines_max.unwrap_or(log_query.lines_max);
    Ok(rescue.log_page(log_query).await?)
}

#[derive(Template)]
#[template(path = "rescue/disk.html")]
struct DiskPage {
    page: RescueFrame,
    status: Overview,
    examined: Option<ExaminingView>,
    is_running: bool,
    may_examine: bool,
}

pub async fn disk(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    let status = rescue.overview().await?;
    let examined = rescue.examination();
    let is_running = examined.as_ref().is_some_and(|view| view.running);
    let page = RescueFrame::new(&rescue, &visit, DISK, "Disk");
    page::render(&DiskPage {
        page,
        status,
        examined,
        is_running,
        may_examine: visit.caller.may(Need::Operate),
    })
}

pub async fn examine(State(rescue): State<Rescue>) -> Answer {
    rescue.start_examination();
    Ok(page::see_other(DISK))
}
