//! `/sources`: manages sources. A source imports a URL or file into a bucket on a schedule. The
//! list page shows all sources, and has a form to create one. Each source's page shows its runs,
//! and has a form to edit its definition.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::definition::{FieldNames, Fields, Rights};
use crate::form;
use crate::form::Form;
use crate::page::Refused;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{page, show};
use ringfort_features::sources::may_define;
use ringfort_features::sources::view::SourceOutcome;
use ringfort_features::sources::view::{SourceRunView, SourceView};
use ringfort_features::task_action::TaskAction;
use ringfort_features::task_view::TaskState;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::secret::Secret;
use ringfort_proto::sources::definition::{Document, Mode};

const SOURCE_PARAM: Param = Param::from_pattern(DETAIL_PATH);
const ACTION_PARAM: Param = Param::from_pattern(ACTION_PATH);

pub const LIST_PATH: &str = "/sources";
pub const DETAIL_PATH: &str = "/sources/{name}";
pub const ACTION_PATH: &str = "/sources/{name}/{action}";

const FORM_FIELDS: FieldNames = FieldNames {
    text_fields: &[
        "from",
        "bucket",
        "key",
        "every",
        "cron",
        "zone",
        "mode",
        "format",
        "encoding",
        "separator",
        "sheet",
        "no_header",
    ],
    number_fields: &["skip_lines", "skip_footer", "max_removed"],
};

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    (
        "create",
        "The source is made, and its first run starts now.",
    ),
    (
        "change",
        "The source is saved. Its next run uses these settings.",
    ),
    ("run", "A run was requested."),
    ("pause", "The source is paused."),
    ("resume", "The source runs by its schedule again."),
    ("approve", "The file is approved, and a run was requested."),
    ("remove", "The source is removed. Its bucket stays."),
];

/// Builds a source's definition from the submitted form. `stored_fields` holds the form values of
/// the current definition, and is empty for a new source.
fn definition_from_form(form: &Form, stored_fields: &Fields) -> Result<Document, Problem> {
    let definition: Document = FORM_FIELDS.parse_edited_form(form, stored_fields)?;

    // An empty secret field keeps the stored secret, unless the checkbox `no_secret` is ticked.
    let entered_secret = form.text("secret").trim();
    let keeps_secret = entered_secret.is_empty() && form.text("no_secret").is_empty();
    let secret = if keeps_secret {
        None
    } else {
        Some(Secret::new(entered_secret.to_owned()))
    };
    Ok(Document {
        secret,
        ..definition
    })
}

#[derive(Template)]
#[template(path = "sources/page.html")]
struct SourcesPage {
    page: Page,
    success_message: &'static str,
    /// The rendered [`SourceList`] or [`SourcePanel`].
    content_html: String,
    rights: Rights,
    /// `None` on the page that lists all sources.
    source: Option<SourceView>,
    /// The initial values of the form that creates or edits a source.
    form_values: Fields,
}

#[derive(Template)]
#[template(path = "sources/list.html")]
struct SourceList {
    sources: Vec<SourceView>,
    /// The names of the target buckets that exist. A source's target bucket may be missing until
    /// the first run creates it.
    existing_buckets: BTreeSet<String>,
    rights: Rights,
}

#[derive(Template)]
#[template(path = "sources/one.html")]
struct SourcePanel {
    source: SourceView,
    /// Whether the source's bucket exists. The first run creates it.
    has_bucket: bool,
    rights: Rights,
}

fn bucket_exists(node: &Node, bucket_name: &str) -> bool {
    node.control.view().bucket_of_any_kind(bucket_name).is_ok()
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let rights = Rights::of(&context.caller, may_define);
    let sources = node.sources.views(1, rights.define);
    let existing_buckets = sources
        .iter()
        .map(|source| source.definition.bucket.clone())
        .filter(|name| bucket_exists(&node, name))
        .collect();

    page::render(&SourcesPage {
        page: Page::live(&node, &context, Section::Data, "Sources"),
        success_message: page::success_message(&uri, SUCCESS_MESSAGES)?,
        content_html: page::to_html(&SourceList {
            sources,
            existing_buckets,
            rights,
        })?,
        rights,
        source: None,
        form_values: Fields::default(),
    })
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let name = SOURCE_PARAM.extract(&uri)?;
    let rights = Rights::of(&context.caller, may_define);
    let source = node.sources.view(&name, rights.define).await?;
    let panel = SourcePanel {
        has_bucket: bucket_exists(&node, &source.definition.bucket),
        source,
        rights,
    };

    page::render(&SourcesPage {
        page: Page::live(&node, &context, Section::Data, format!("Source {name}")),
        success_message: page::success_message(&uri, SUCCESS_MESSAGES)?,
        content_html: page::to_html(&panel)?,
        rights,
        form_values: FORM_FIELDS.fields_from_stored(&panel.source.definition),
        source: Some(panel.source),
    })
}

pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let context = context.with_conflict_check(&node).await;
    let name = form.text("name").trim();
    if node.control.state().source(name).is_ok() {
        return Err(form::name_taken_error("source", name).into());
    }

    node.sources
        .put(
            &context.caller,
            name,
            definition_from_form(&form, &Fields::default())?,
        )
        .await?;
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        "create",
    ))
}

pub async fn change(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = SOURCE_PARAM.extract(&uri)?;
    let source = node
        .sources
        .view(&name, may_define(&context.caller))
        .await?;
    let stored_fields = FORM_FIELDS.fields_from_stored(&source.definition);

    node.sources
        .put(
            &context.caller,
            &name,
            definition_from_form(&form, &stored_fields)?,
        )
        .await?;
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        "change",
    ))
}

pub async fn apply_action(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Result<Form, Refused>,
) -> HandlerResult {
    let name = SOURCE_PARAM.extract(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;

    match action.as_str() {
        "approve" => {
            node.sources
                .approve_file(&context.caller, &name, form?.text("sha256"))
                .await?
        }
        "remove" => {
            node.sources
                .apply_action(&context.caller, &name, TaskAction::Remove)
                .await?;
            return Ok(page::redirect_with_success(LIST_PATH, "remove"));
        }
        action_name => {
            node.sources
                .apply_action(
                    &context.caller,
                    &name,
                    TaskAction::from_path_segment(action_name)?,
                )
                .await?
        }
    }
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        &action,
    ))
}

/// Returns the icon and the label for the state of a source.
fn state_icon_and_label(source: &SourceView) -> (&'static str, &'static str) {
    match source.state {
        TaskState::Running => ("play", "Running"),
        TaskState::Paused => ("pause", "Paused"),
        _ if source.held.is_some() => ("warn", "Holds a file back"),
        _ if source.failure.is_some() => ("bad", "Failing"),
        TaskState::Retrying => ("warn", "Waits for another try"),
        TaskState::Due => ("clock", "Due"),
        TaskState::Idle | TaskState::Newer(_) => ("clock", "Scheduled"),
    }
}

fn outcome_icon(run: &SourceRunView) -> &'static str {
    match run.outcome {
        SourceOutcome::Ok => "ok",
        SourceOutcome::Failed => "bad",
        SourceOutcome::Missed | SourceOutcome::Newer(_) => "warn",
    }
}
