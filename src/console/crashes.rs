//! `/crashes`: the cluster's crash reports grouped by cause, and a page for each report. All
//! filters are in the URL, and the list updates itself.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::filter_form::FilterForm;
use crate::logs;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{page, show};
use ringfort_base::time;
use ringfort_diagnostics::crashes::view::{CrashQuery, CrashView, CrashesView, SilentNode};
use ringfort_http::crashes;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_observe::crash::{Kind, Report};
use ringfort_observe::logline::text;

const REPORT_PARAM: Param = Param::from_pattern(REPORT_PATH);

/// The route of the list.
pub const LIST_PATH: &str = "/crashes";
/// The route of one report.
pub const REPORT_PATH: &str = "/crashes/{id}";

/// The maximum number of groups in the list. Together with [`GROUP_ROWS_MAX`], this limits the size
/// of the page's HTML.
const GROUPS_MAX: usize = 50;
/// The maximum number of reports shown in each group.
const GROUP_ROWS_MAX: usize = 5;
/// The maximum length of a crash reason in the list.
const REASON_CHARS_MAX: usize = 300;

#[derive(Template)]
#[template(path = "crashes/list.html")]
struct CrashListPage {
    page: Page,
    view: CrashListView,
}

/// The reports that match a filter, and that filter.
#[derive(Default)]
pub(super) struct CrashListView {
    /// The filter as the user entered it.
    pub(super) asked: FilterForm,
    pub(super) groups: Vec<CrashGroup>,
    /// The number of groups beyond [`GROUPS_MAX`], which are not shown.
    pub(super) more: usize,
    /// The machines that did not respond. Their reports may be missing.
    pub(super) unheard: Vec<SilentNode>,
    /// The report files on this machine that cannot be read.
    pub(super) damaged: Vec<String>,
    /// The error message for an invalid filter. Empty if the filter is valid.
    pub(super) refused: String,
}

#[derive(Template)]
#[template(path = "crashes/one.html")]
struct CrashReportPage {
    page: Page,
    report: Report,
    /// The heading and the lines of each section of the report.
    parts: Vec<(&'static str, Vec<String>)>,
}

/// The reports that share a cause, the newest first.
pub(super) struct CrashGroup {
    /// The reports' fingerprint, a hash that identifies the cause.
    pub(super) cause: String,
    /// The number of crashes. It includes the reports that are omitted from `rows`, and repeated
    /// crashes that have no report of their own.
    pub(super) count: u64,
    pub(super) rows: Vec<CrashView>,
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &crashes::PARAMETERS)?;
    let view = load_list_view(&node, &query).await?;

    let mut page = Page::live(&node, &context, Section::Diagnostics, "Crashes");
    page.is_live &= view.refused.is_empty();
    page::render(&CrashListPage { page, view })
}

/// Returns the matching reports, grouped by cause.
pub(super) async fn matching_groups(
    node: &Node,
    query: &Query,
) -> Result<Vec<CrashGroup>, Problem> {
    Ok(load_list_view(node, query).await?.groups)
}

async fn load_list_view(node: &Node, query: &Query) -> Result<CrashListView, Problem> {
    CrashListView::load(query, async |crash_query| {
        Ok(node.crash_reports.collect_matching(&crash_query).await)
    })
    .await
}

impl CrashListView {
    /// Parses the filter in `query`, and calls `find_reports` to fetch the matching reports.
    pub(super) async fn load(
        query: &Query,
        find_reports: impl AsyncFnOnce(CrashQuery) -> Result<CrashesView, Problem>,
    ) -> Result<Self, Problem> {
        let filter = FilterForm::of(query, &crashes::PARAMETERS)?.trimmed();
        let matching_reports = match crashes::parse_filter(query) {
            Ok(crash_query) => find_reports(crash_query).await?,
            // An invalid filter is explained on the page, beside its form.
            Err(problem) => {
                return Ok(Self {
                    asked: filter,
                    refused: text::escape_single_line(&problem.detail),
                    ..Self::default()
                });
            }
        };

        let mut groups = group_by_cause(matching_reports.crashes);
        let hidden_group_count = groups.len().saturating_sub(GROUPS_MAX);
        groups.truncate(GROUPS_MAX);

        Ok(Self {
            asked: filter,
            groups,
            more: hidden_group_count,
            unheard: matching_reports.unheard,
            damaged: matching_reports.damaged,
            refused: String::new(),
        })
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let report = node
        .crash_reports
        .fetch_report(&REPORT_PARAM.extract(&uri)?)
        .await
        .map_err(Problem::from)?;

    let parts = report_sections(&report);
    page::render(&CrashReportPage {
        page: Page::new(&node, &context, Section::Diagnostics, "Crash report"),
        report,
        parts,
    })
}

impl CrashReportPage {
    /// The URL of the machine's log around the time of the crash. The report has only the log lines
    /// of the crashed process. The full log adds the lines of the supervisor, the parent process
    /// that restarts the node.
    fn logs_url(&self) -> String {
        const MINUTE_MS: u64 = 60_000;

        let since = time::rfc3339(self.report.at_ms.saturating_sub(5 * MINUTE_MS));
        let until = time::rfc3339(self.report.at_ms + MINUTE_MS);
        format!(
            "{}?node={}&since={since}&until={until}",
            logs::LOGS_PATH,
            self.report.node
        )
    }
}

/// Returns the heading and the lines of each non-empty section of a report, in reading order.
pub(super) fn report_sections(report: &Report) -> Vec<(&'static str, Vec<String>)> {
    let sections = [
        ("Backtrace, innermost first", &report.backtrace),
        ("Threads", &report.threads),
        ("What the kernel says", &report.kernel_log),
        ("Machines as it saw them", &report.members),
        ("Last events", &report.events),
        ("Last lines of its log", &report.log),
        ("Cut, so that the report fits", &report.truncation_notes),
    ];
    sections
        .into_iter()
        .filter(|(_, lines)| !lines.is_empty())
        .map(|(heading, lines)| (heading, lines.clone()))
        .collect()
}

/// Groups reports by cause. The most recent cause comes first.
fn group_by_cause(reports: Vec<CrashView>) -> Vec<CrashGroup> {
    let mut groups: Vec<CrashGroup> = Vec::new();
    for report in reports {
        let count = 1 + report.crash.repeats;
        match groups
            .iter_mut()
            .find(|group| group.cause == report.crash.fingerprint)
        {
            Some(group) => {
                group.count += count;
                if group.rows.len() < GROUP_ROWS_MAX {
                    group.rows.push(report);
                }
            }
            None => groups.push(CrashGroup {
                cause: report.crash.fingerprint.clone(),
                count,
                rows: vec![report],
            }),
        }
    }
    groups
}

/// Cuts a crash reason after `REASON_CHARS_MAX` characters, and marks the cut with an ellipsis.
pub fn begin(reason: &str) -> String {
    show::truncate_with_ellipsis(reason, REASON_CHARS_MAX)
}

/// The first clause of a crash reason, for use as the heading of its group.
pub fn headline(reason: &str) -> String {
    let clause = reason.split([';', '\n']).next().unwrap_or_default();
    show::sentence(&begin(clause))
        .trim_end_matches('.')
        .to_owned()
}

/// The rest of a reason after its [`headline`].
pub fn details(reason: &str) -> Option<String> {
    let (_, rest) = reason.split_once([';', '\n'])?;
    Some(show::sentence(&begin(rest.trim())))
}

/// Returns the label for a kind of crash.
pub fn words(kind: &Kind) -> &'static str {
    match kind {
        Kind::Panic => "error in the program",
        Kind::Signal => "crashed or was killed",
        Kind::Oom => "killed for lack of memory",
        Kind::Watchdog => "hung and was restarted",
        Kind::Exit => "ended with an error",
        Kind::Power => "lost power or was killed",
        Kind::App => "error in the app",
    }
}

#[cfg(test)]
mod tests {
    use askama::Template;

    use super::{CrashListPage, CrashListView, Page, Section, SilentNode};
    use ringfort_base::id::NodeId;

    #[test]
    fn the_page_omits_the_no_crashes_message_while_a_machine_is_unresponsive() {
        let render_page = |silent_nodes| {
            CrashListPage {
                page: Page::for_test(Section::Diagnostics),
                view: CrashListView {
                    unheard: silent_nodes,
                    ..CrashListView::default()
                },
            }
            .render()
            .unwrap()
        };
        assert!(render_page(Vec::new()).contains("nothing has crashed"));
        let html = render_page(vec![SilentNode {
            node: NodeId(3),
            reason: "there is no connection to it".to_owned(),
        }]);
        assert!(!html.contains("nothing has crashed"), "{html}");
        assert!(html.contains("when it starts again"), "{html}");
    }
}
