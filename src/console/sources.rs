//! `/sources`: lists all sources with the form for a new one, and shows one source with its runs
//! and its form.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::definition::{Fields, Names, Rights};
use crate::form;
use crate::form::Form;
use crate::page::Refused;
use crate::page::{Answer, Page, Section, Visit};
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

const SOURCE_PARAM: Param = Param::from_pattern(ONE);
const ACTION_PARAM: Param = Param::from_pattern(ACTION);

pub const LIST: &str = "/sources";
pub const ONE: &str = "/sources/{name}";
pub const ACTION: &str = "/sources/{name}/{action}";

const FIELDS: Names = Names {
    texts: &[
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
    numbers: &["skip_lines", "skip_footer", "max_removed"],
};

const DONE: &[(&str, &str)] = &[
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

fn document(form: &Form, stored: &Fields) -> Result<Document, Problem> {
    let document: Document = FIELDS.edited(form, stored)?;

    // An empty field keeps the stored secret, unless the box that removes it is ticked.
    let typed = form.text("secret").trim();
    let keeps_secret = typed.is_empty() && form.text("no_secret").is_empty();
    let secret = if keeps_secret {
        None
    } else {
        Some(Secret::new(typed.to_owned()))
    };
    Ok(Document { secret, ..document })
}

#[derive(Template)]
#[template(path = "sources/page.html")]
struct SourcesPage {
    page: Page,
    done: &'static str,
    /// The rendered [`SourceList`] or [`SourcePanel`].
    content: String,
    rights: Rights,
    /// `None` on the page that lists all sources.
    source: Option<SourceView>,
    fields: Fields,
}

#[derive(Template)]
#[template(path = "sources/list.html")]
struct SourceList {
    sources: Vec<SourceView>,
    /// The buckets of the sources that exist already. A source creates its bucket in its first run.
    buckets: BTreeSet<String>,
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

fn bucket_exists(node: &Node, bucket: &str) -> bool {
    node.control.view().of_any_kind(bucket).is_ok()
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let rights = Rights::of(&visit.caller, may_define);
    let sources = node.sources.views(1, rights.define);
    let buckets = sources
        .iter()
        .map(|source| source.definition.bucket.clone())
        .filter(|name| bucket_exists(&node, name))
        .collect();

    page::render(&SourcesPage {
        page: Page::live(&node, &visit, Section::Data, "Sources"),
        done: page::done(&uri, DONE)?,
        content: page::to_html(&SourceList {
            sources,
            buckets,
            rights,
        })?,
        rights,
        source: None,
        fields: Fields::default(),
    })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let name = SOURCE_PARAM.extract(&uri)?;
    let rights = Rights::of(&visit.caller, may_define);
    let source = node.sources.view(&name, rights.define).await?;
    let panel = SourcePanel {
        has_bucket: bucket_exists(&node, &source.definition.bucket),
        source,
        rights,
    };

    page::render(&SourcesPage {
        page: Page::live(&node, &visit, Section::Data, format!("Source {name}")),
        done: page::done(&uri, DONE)?,
        content: page::to_html(&panel)?,
        rights,
        fields: FIELDS.stored(&panel.source.definition),
        source: Some(panel.source),
    })
}

pub async fn create(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let visit = visit.conditional(&node).await;
    let name = form.text("name").trim();
    if node.control.state().source(name).is_ok() {
        return Err(form::name_is_taken("source", name).into());
    }

    node.sources
        .put(&visit.caller, name, document(&form, &Fields::default())?)
        .await?;
    Ok(page::see_done(&format!("{LIST}/{name}"), "create"))
}

pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = SOURCE_PARAM.extract(&uri)?;
    let source = node.sources.view(&name, may_define(&visit.caller)).await?;
    let stored = FIELDS.stored(&source.definition);

    node.sources
        .put(&visit.caller, &name, document(&form, &stored)?)
        .await?;
    Ok(page::see_done(&format!("{LIST}/{name}"), "change"))
}

pub async fn act(
    State(node): State<Node>,
    visit: Visit,
    uri: Uri,
    form: Result<Form, Refused>,
) -> Answer {
    let name = SOURCE_PARAM.extract(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;

    match action.as_str() {
        "approve" => {
            node.sources
                .approve(&visit.caller, &name, form?.text("sha256"))
                .await?
        }
        "remove" => {
            node.sources
                .act(&visit.caller, &name, TaskAction::Remove)
                .await?;
            return Ok(page::see_done(LIST, "remove"));
        }
        other => {
            node.sources
                .act(&visit.caller, &name, TaskAction::named(other)?)
                .await?
        }
    }
    Ok(page::see_done(&format!("{LIST}/{name}"), &action))
}

/// Returns the icon and the label for the state of a source.
fn state(source: &SourceView) -> (&'static str, &'static str) {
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

fn icon(run: &SourceRunView) -> &'static str {
    match run.outcome {
        SourceOutcome::Ok => "ok",
        SourceOutcome::Failed => "bad",
        SourceOutcome::Missed | SourceOutcome::Newer(_) => "warn",
    }
}
