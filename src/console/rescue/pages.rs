//! The pages of a rescue console: what happened, reports, log, disk, and the button that has the
//! node tried again.

use askama::Template;
use axum::extract::State;
use axum::http::{Uri, header};
use axum::response::IntoResponse;

use crate::crashes::View;
use crate::logs::{FilterForm, LOGS, Row};
use crate::page::{Answer, Visit};
use crate::rescue::{DISK, Frame, OVERVIEW};
use crate::{crashes, logs, page};
use ringfort_base::limits::LOG_ROWS_MAX;
use ringfort_diagnostics::bundle::BundleOptions;
use ringfort_diagnostics::logs::merged::LogPage;
use ringfort_diagnostics::rescue::Rescue;
use ringfort_diagnostics::rescue::examine::ExaminingView;
use ringfort_diagnostics::rescue::look::Overview;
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
    page: Frame,
    seen: Overview,
    may_start: bool,
    may_go_back: bool,
}

pub async fn overview(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    let seen = rescue.overview().await?;
    let page = Frame::new(&rescue, &visit, OVERVIEW, "What happened");
    page::render(&OverviewPage {
        page,
        seen,
        may_start: visit.caller.may(Need::Operate),
        may_go_back: visit.caller.may(Need::Admin),
    })
}

#[derive(Template)]
#[template(path = "rescue/again.html")]
struct AgainPage {
    page: Frame,
}

pub async fn again(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    rescue.start_again().await?;
    let page = Frame::new(&rescue, &visit, "", "Start again");
    page::render(&AgainPage { page })
}

pub async fn back(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    rescue.go_back().await?;
    page::render(&AgainPage {
        page: Frame::new(&rescue, &visit, "", "Go back"),
    })
}

/// `POST /support`: all that this machine tells, in one file.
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
    page: Frame,
    view: View,
}

pub async fn crashes(State(rescue): State<Rescue>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &ringfort_http::crashes::PARAMETERS)?;
    let view = View::of(&query, async |meant| Ok(rescue.crashes(meant).await?)).await?;
    let page = Frame::new(&rescue, &visit, crashes::LIST, "Crashes");
    page::render(&CrashesPage { page, view })
}

#[derive(Template)]
#[template(path = "rescue/crash.html")]
struct CrashPage {
    page: Frame,
    report: Report,
    parts: Vec<(&'static str, Vec<String>)>,
}

pub async fn crash(State(rescue): State<Rescue>, visit: Visit, uri: Uri) -> Answer {
    let report = rescue.crash(&REPORT_PARAM.extract(&uri)?).await?;
    let page = Frame::new(&rescue, &visit, crashes::LIST, "Crash report");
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
    page: Frame,
    given: FilterForm,
    rows: Vec<Row>,
    earlier: String,
    is_newest: bool,
    refused: String,
    damaged: u64,
}

pub async fn logs(State(rescue): State<Rescue>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &logs::parameter_names())?;
    let given = FilterForm::from_query(&query)?;
    let is_newest = query.text("before")?.is_none_or(str::is_empty);
    let empty = LogPage {
        lines: Vec::new(),
        next: None,
        newest: None,
        silent: Vec::new(),
        damaged: 0,
    };
    let (found, refused) = match lines(&rescue, &query, Some(LOG_ROWS_MAX)).await {
        Ok(found) => (found, String::new()),
        // What was typed into the form is said on the page.
        Err(problem) => (empty, problem.detail),
    };
    let filters = given.query();
    let before = |next| format!("{LOGS}?{filters}&before={next}").replace("?&", "?");
    let earlier = found.next.map(before).unwrap_or_default();
    let rows = found.lines.into_iter().rev().map(logs::row).collect();
    let page = Frame::new(&rescue, &visit, LOGS, "Log");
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
        &lines(&rescue, &query, None).await?,
    ))
}

/// Lines of this machine, whichever is named: there is no other here.
async fn lines(rescue: &Rescue, query: &Query, rows: Option<usize>) -> Result<LogPage, Problem> {
    let mut asked = read_by(query, |_named| Ok(None))?;
    asked.lines_max = rows.unwrap_or(asked.lines_max);
    Ok(rescue.log_page(asked).await?)
}

#[derive(Template)]
#[template(path = "rescue/disk.html")]
struct DiskPage {
    page: Frame,
    seen: Overview,
    examined: Option<ExaminingView>,
    is_running: bool,
    may_examine: bool,
}

pub async fn disk(State(rescue): State<Rescue>, visit: Visit) -> Answer {
    let seen = rescue.overview().await?;
    let examined = rescue.examined();
    let is_running = examined.as_ref().is_some_and(|view| view.running);
    let page = Frame::new(&rescue, &visit, DISK, "Disk");
    page::render(&DiskPage {
        page,
        seen,
        examined,
        is_running,
        may_examine: visit.caller.may(Need::Operate),
    })
}

pub async fn examine(State(rescue): State<Rescue>) -> Answer {
    rescue.begin_examining();
    std::future::ready(Ok(page::see_other(DISK))).await
}
