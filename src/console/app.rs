//! `/application`: shows the versions and health of the app (the JavaScript program that the
//! cluster hosts), and deploys its packages. The shorter path `/app/` is reserved for the app's own
//! HTTP handlers.

use std::collections::BTreeMap;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::advice;
use crate::app::servers::ServerForm;
use crate::curves::{self, ChartBuilder, Charts, SeriesFilter, TrafficTable};
use crate::form::Form;
use crate::overview;
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use crate::show::{self, Prose};
use crate::upload::Upload;
use ringfort_apps::deploy::{ApplyOptions, Plan};
use ringfort_apps::view::AppStatus;
use ringfort_apps::{package, secrets};
use ringfort_base::{sort, units};
use ringfort_diagnostics::history::series::Range;
use ringfort_diagnostics::history::trends::view::LastingChange;
use ringfort_http::query::Query;
use ringfort_hub::view::PendingDecisions;
use ringfort_node::Node;
use ringfort_observe::outcomes::{APP_CALLS, HTTP_HANDLER_EXPORT, SeriesKind};
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::PACKAGE_BYTES_MAX;
use ringfort_proto::hub::OfferKind;
use ringfort_proto::resource::Resource;
use ringfort_proto::secret::Secret;
use ringfort_runtime::error::NodeError;

pub mod log;
pub mod objects;
mod servers;

pub const SERVER_PATH: &str = "/application/server";
pub const SECRET_PATH: &str = "/application/secret";
pub const PAGE_PATH: &str = "/application";
pub const PLAN_PATH: &str = "/application/plan";
pub const LOG_PATH: &str = "/application/log";
const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("server", "The server is saved."),
    (
        "server-removed",
        "The server's address and secret are removed.",
    ),
    ("secret", "The secret is saved."),
    ("secret-removed", "The secret is removed."),
    ("unchanged", "Nothing was changed."),
    ("start", "The app is started."),
    ("rollback", "The app is rolled back."),
    ("remove", "The app is removed. Its data and set-up stay."),
];

#[derive(Template)]
#[template(path = "app/page.html")]
struct AppPage {
    page: Page,
    /// The upgrade offers and diagnostics requests that the app's vendor has sent, and that await
    /// an admin's decision.
    pending_decisions: PendingDecisions,
    status: AppStatus,
    range: Range,
    /// The CSS class and the text of the message about the last action.
    notice: Option<(&'static str, String)>,
    /// The lasting changes (not brief spikes) in the metrics that concern the app.
    lasting_changes: Vec<LastingChange>,
    /// A bucket in which starting the app could overwrite newer values on a linked cluster. The
    /// risk arises after a restore from a backup, because the app then writes from an older state.
    endangered_bucket: Option<String>,
    charts: Charts,
    /// The calls to each function that the app exports.
    export_calls: TrafficTable,
    /// The app's calls to each external server.
    server_calls: TrafficTable,
    /// One form for each external server in `status.servers`.
    forms: Vec<ServerForm>,
}

#[derive(Template)]
#[template(path = "app/plan.html")]
struct PlanPage {
    page: Page,
    plan: Plan,
    is_applied: bool,
    /// The package's digest, if the package was offered by the hub (the vendor's server). Before
    /// the deployment, the hub must confirm that it still offers the package.
    offered_sha256: Option<String>,
}

impl PlanPage {
    fn new(node: &Node, context: &RequestContext, plan: Plan) -> Self {
        Self {
            page: Page::new(node, context, Section::App, "Plan"),
            plan,
            is_applied: false,
            offered_sha256: None,
        }
    }
}

/// Formats a message as a sentence for display.
fn prose(text: &str) -> Prose {
    Prose::of(&advice::sentence(text))
}

impl AppPage {
    async fn new(node: &Node, context: &RequestContext, range: Range) -> Self {
        let (status, snapshot) = tokio::join!(node.app.status(), node.trends.recent_snapshot());
        let mut lasting_changes = snapshot
            .as_ref()
            .map(|snapshot| snapshot.view.changes.clone())
            .unwrap_or_default();
        lasting_changes.retain(|change| change.resources.contains(&Resource::APP));

        let chart_builder = ChartBuilder::new(snapshot, range);
        let traffic_row = |kind: SeriesKind, name: &str| {
            chart_builder.traffic_row(name, Some(curves::url(kind, name)), &|series| {
                series.kind == kind && series.object == name
            })
        };
        let export_rows = status
            .total_export_stats()
            .iter()
            .map(|export| traffic_row(SeriesKind::Export, &export.name))
            .collect();
        let server_rows = status
            .servers
            .iter()
            .map(|server| traffic_row(SeriesKind::Server, &server.name))
            .collect();
        let chart_lines: [(_, SeriesFilter<'_>); 3] = [
            ("Requests", &|series| series.activity == APP_CALLS),
            ("Methods", &|series| {
                series.kind == SeriesKind::Export && series.object.contains('.')
            }),
            ("Jobs", &|series| {
                series.kind == SeriesKind::Export
                    && series.object != HTTP_HANDLER_EXPORT
                    && !series.object.contains('.')
            }),
        ];

        Self {
            page: Page::live(node, context, Section::App, "App"),
            pending_decisions: node.vendor_hub.pending_decisions(),
            range,
            notice: None,
            lasting_changes,
            endangered_bucket: node.deployments.bucket_at_risk_of_overwrite(),
            charts: chart_builder.charts("Calls", &chart_lines),
            export_calls: TrafficTable {
                id: "exports",
                title: "Exports",
                rows: export_rows,
            },
            server_calls: TrafficTable {
                id: "server-calls",
                title: "Calls to servers",
                rows: server_rows,
            },
            forms: status
                .servers
                .iter()
                .map(|server| ServerForm::from_stored(node, &server.name))
                .collect(),
            status,
        }
    }

    /// Returns each distinct error with its count over all machines, the most frequent first.
    fn errors(&self) -> Vec<(&str, u64)> {
        let mut count_by_reason = BTreeMap::<&str, u64>::new();
        for cause in self
            .status
            .machines
            .iter()
            .flat_map(|machine| &machine.causes)
        {
            *count_by_reason.entry(&cause.reason).or_default() += cause.count;
        }

        let mut errors = Vec::from_iter(count_by_reason);
        sort::by_key(&mut errors, |(_, count)| std::cmp::Reverse(*count));
        errors
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["done", "range"])?;
    let success_message = page::success_message_from_query(&query, SUCCESS_MESSAGES)?;
    let notice = (!success_message.is_empty()).then(|| ("ok", success_message.to_owned()));
    page::render(&AppPage {
        notice,
        ..AppPage::new(&node, &context, overview::parse_range(&query)?).await
    })
}

pub async fn plan(
    State(node): State<Node>,
    context: RequestContext,
    upload: Upload,
) -> HandlerResult {
    let plan = node
        .deployments
        .plan(receive_package(upload).await?.into())
        .await?;
    page::render(&PlanPage::new(&node, &context, plan))
}

/// Renders the deployment plan for a package that the vendor's hub offers, for an admin to confirm.
pub(crate) fn show_offered_plan(
    node: &Node,
    context: &RequestContext,
    plan: Plan,
    offered_sha256: Option<String>,
) -> HandlerResult {
    page::render_at_url(
        PAGE_PATH.to_owned(),
        &PlanPage {
            offered_sha256,
            ..PlanPage::new(node, context, plan)
        },
    )
}

async fn receive_package(upload: Upload) -> Result<Vec<u8>, NodeError> {
    let mut chunks = upload.stream_file();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        bytes.extend_from_slice(
            &chunk.map_err(|error| NodeError::UploadIncomplete(error.to_string()))?,
        );
        if bytes.len() > PACKAGE_BYTES_MAX {
            return Err(NodeError::Unprocessable(
                package::TOO_LARGE_MESSAGE.to_owned(),
            ));
        }
    }
    Ok(bytes)
}

pub async fn submit_action(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let Some(plan) = Box::pin(execute_action(&node, &context, &form)).await? else {
        return Ok(page::redirect_with_success(PAGE_PATH, form.text("do")));
    };

    // Render the result instead of redirecting. The result may contain the secret of a sink (an
    // outgoing change feed), and that secret is shown only once.
    let page = Page::new(&node, &context, Section::App, "Deployment");
    page::render_at_url(
        PAGE_PATH.to_owned(),
        &PlanPage {
            page,
            plan,
            is_applied: true,
            offered_sha256: None,
        },
    )
}

/// Runs the action in the form field `do`. Returns the applied plan after a deployment, and `None`
/// after other actions.
async fn execute_action(
    node: &Node,
    context: &RequestContext,
    form: &Form,
) -> Result<Option<Plan>, NodeError> {
    let deployments = &node.deployments;
    let stale_form_error = |_parse_error| {
        NodeError::Unprocessable("load the page again; nothing was changed".to_owned())
    };
    let revision_result = form
        .text("revision")
        .parse()
        .map(Some)
        .map_err(stale_form_error);
    let is_removal_confirmed = node
        .control
        .state()
        .active_app_version()
        .is_ok_and(|app| app.name == form.text("confirm").trim());

    match form.text("do") {
        "apply" => {
            if let Some((version, sha256)) = form.text("offer").split_once(' ') {
                Box::pin(
                    node.vendor_hub
                        .confirm_offer(OfferKind::App, version, sha256),
                )
                .await?;
            }

            let options = ApplyOptions {
                expected_revision: revision_result?,
                rolls_back_on_failure: form.text("no_rollback").is_empty(),
            };
            let package = deployments.planned_package(form.text("sha256")).await?;
            deployments
                .apply(&context.caller, package, options)
                .await
                .map(Some)
        }
        "start" => deployments
            .start(&context.caller, !form.text("accept_overwrite").is_empty())
            .await
            .map(|_| None),
        "rollback" => deployments
            .roll_back(&context.caller, revision_result?)
            .await
            .map(|_| None),
        "remove" if is_removal_confirmed => {
            deployments.remove(&context.caller).await.map(|()| None)
        }
        _ => Err(NodeError::Unprocessable(
            "type the app's name to remove it; nothing was changed".to_owned(),
        )),
    }
}

pub async fn submit_server(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let name = form.text("name");
    let message_key_result = match form.text("do") {
        "test" => {
            let test_result = servers::send_test_request(&node, &context.caller, name).await;
            let notice = Some(
                test_result.unwrap_or_else(|error| ("bad", format!("The test failed: {error}."))),
            );
            return page::render(&AppPage {
                notice,
                ..AppPage::new(&node, &context, Range::FifteenMinutes).await
            });
        }
        "remove" => node
            .external_servers
            .set_address(&context.caller, name, None)
            .await
            .map(|()| "server-removed"),
        _ => servers::save(&node, &context.caller, &form)
            .await
            .map(|has_changed| if has_changed { "server" } else { "unchanged" }),
    };

    Ok(page::redirect_with_success(PAGE_PATH, message_key_result?))
}

pub async fn submit_secret(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let (value, message_key) = match (
        form.text("do"),
        secrets::normalize_input(form.text("value")),
    ) {
        ("remove", _) => (None, "secret-removed"),
        (_, value) if value.is_empty() => {
            return Ok(page::redirect_with_success(PAGE_PATH, "unchanged"));
        }
        (_, value) => (Some(Secret::new(value)), "secret"),
    };

    secrets::set(&node.control, &context.caller, form.text("name"), value).await?;
    Ok(page::redirect_with_success(PAGE_PATH, message_key))
}
