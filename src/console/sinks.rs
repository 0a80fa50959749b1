//! `/sinks`: lists and edits sinks. A sink sends each data change in its buckets to another system,
//! as an event.
//!
//! A sink's page shows hourly event counts (`hourly_balance`) and the *parked* events. Those are
//! the undeliverable events in the sink's dead-letter queue.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::State;
use axum::http::{StatusCode, Uri};

use crate::advice;
use crate::curves::{ChartBuilder, Charts};
use crate::definition::Rights;
use crate::form;
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{page, show};
use ringfort_base::time::WallTime;
use ringfort_base::units;
use ringfort_diagnostics::history::series::Range;
use ringfort_features::sinks::view::SinkState;
use ringfort_features::sinks::view::{Affected, HourView, ParkedView, SinkView};
use ringfort_features::sinks::{
    EventCommand, EventListKind, EventSelection, SinkAction, check_not_internal, may_define_sinks,
};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::sinks::{check_data_scope, parse_time_span, sink_name_from_path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::change_log::sink::{Document, PULL_TARGET};
use ringfort_proto::control::editable::Editable;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::secret::Secret;
use ringfort_runtime::caller::Caller;

const SINK_PARAM: Param = Param::from_pattern(DETAIL_PATH);
const ACTION_PARAM: Param = Param::from_pattern(ACTION_PATH);

pub const LIST_PATH: &str = "/sinks";
pub const DETAIL_PATH: &str = "/sinks/{name}";
pub const ACTION_PATH: &str = "/sinks/{name}/{action}";

const EVENTS_PER_PAGE: usize = 20;
/// The maximum number of buckets that get a checkbox in the form, in addition to the sink's current
/// buckets. The limit keeps the page small. The user can type the names of other buckets.
const BUCKETS_OFFERED_MAX: usize = 100;

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    (
        "create",
        "The sink is made. It first sends what its buckets hold.",
    ),
    ("change", "The sink is saved."),
    ("pause", "The sink is paused. Changes wait in the log."),
    ("resume", "The sink delivers again."),
    ("copy", "The sink sends all values of its buckets again."),
    ("resend", "Delivered events to send again:"),
    ("park", "Events parked:"),
    ("retry", "Parked events to send again:"),
    ("drop", "Parked events dropped:"),
    ("remove", "The sink is removed. Its buckets stay."),
];

fn trimmed_non_empty(text: &str) -> Option<&str> {
    Some(text.trim()).filter(|text| !text.is_empty())
}

fn supports_sinks(kind: Kind) -> bool {
    match kind {
        Kind::Lww | Kind::Siblings | Kind::Map | Kind::Strong => true,
        Kind::Register | Kind::File | Kind::Queue => false,
    }
}

fn parse_definition(form: &Form) -> Document {
    let field_value = |field| form.non_empty(field).map(str::to_owned);
    let bucket_names = form
        .values("buckets")
        .flat_map(|bucket_names| bucket_names.split([',', ' ']));
    Document {
        buckets: bucket_names
            .filter_map(trimmed_non_empty)
            .map(str::to_owned)
            .collect(),
        to: field_value("to").unwrap_or_default(),
        single: field_value("single").is_some(),
        keep: field_value("keep"),
        behind: field_value("behind"),
        secret: field_value("secret").map(Secret::new),
        authorization: field_value("authorization")
            .or_else(|| field_value("no_authorization").map(|_| String::new()))
            .map(Secret::new),
    }
}

#[derive(Template)]
#[template(path = "sinks/page.html")]
struct SinksPage {
    page: Page,
    success_message: String,
    /// The number of events that could not be resent, because the change log no longer has them.
    expired_event_count: u64,
    /// The secret that the cluster has just generated for the sink. It is shown only once.
    generated_secret: Option<String>,
    /// The rendered [`SinkList`] or [`SinkPanel`].
    content_html: String,
    rights: Rights,
    /// `None` on the page that lists all sinks.
    detail: Option<SinkDetails>,
    /// The initial values of the form that creates or edits a sink. The form never shows the sink's
    /// secret.
    definition: Document,
    /// The names of all buckets whose kind supports sinks.
    eligible_buckets: Vec<String>,
}

struct SinkDetails {
    sink: SinkView,
    /// The start of the time range for `hourly_balance`, as the user entered it.
    from_text: String,
    /// The end of the time range for `hourly_balance`, as the user entered it.
    to_text: String,
    /// The event counts per hour, newest first, or the error message if they could not be read.
    hourly_balance: Result<Vec<HourView>, String>,
    /// A page of parked events. `None` if there are none, or if the caller lacks the `data` scope.
    parked_events: Option<Result<Vec<ParkedView>, String>>,
    /// The oldest undelivered events. `None` if there are none, or if the caller lacks the `data`
    /// scope.
    waiting_events: Option<Result<Vec<ParkedView>, String>>,
}

#[derive(Template)]
#[template(path = "sinks/list.html")]
struct SinkList {
    sinks: Vec<SinkView>,
    rights: Rights,
}

#[derive(Template)]
#[template(path = "sinks/one.html")]
struct SinkPanel<'a> {
    sink: &'a SinkView,
    rights: Rights,
    charts: Charts,
}

impl<'a> SinkPanel<'a> {
    async fn load(node: &Node, sink: &'a SinkView, rights: Rights) -> Self {
        let charts = ChartBuilder::new(node.trends.recent_snapshot().await, Range::Day)
            .sink_charts(&sink.name);
        Self {
            sink,
            rights,
            charts,
        }
    }
}

impl SinkDetails {
    /// Loads the details of a sink. A failure to load the hourly counts or an event list is stored
    /// in that field, so that the rest of the page still works while machines are down.
    async fn load(
        node: &Node,
        caller: &Caller,
        name: &str,
        query: &Query,
    ) -> Result<Self, Problem> {
        let sink = node.sinks.view(name, may_define_sinks(caller)).await?;
        let from_text = query.text_or_empty("from")?;
        let to_text = query.text_or_empty("to")?;
        let describe_error = |problem: Problem| advice::problem_sentence(&problem);

        let (from_ms, to_ms) = parse_time_span(
            trimmed_non_empty(from_text),
            trimmed_non_empty(to_text),
            WallTime::now().as_millis(),
        )?;
        let hourly_balance = node.sinks.hourly_balance(name, from_ms, to_ms).await;
        let hourly_balance = hourly_balance
            .map(|hours| hours.into_iter().rev().collect())
            .map_err(|error| describe_error(error.into()));

        let mut parked_events = None;
        if sink.parked > 0 && caller.may(Need::Data) {
            let events = node
                .sinks
                .list_events(
                    name,
                    EventListKind::Parked,
                    query.text("after")?,
                    EVENTS_PER_PAGE,
                )
                .await;
            parked_events = Some(events.map_err(|error| describe_error(error.into())));
        }

        let mut waiting_events = None;
        if sink.waiting > 0 && caller.may(Need::Data) {
            let events = node
                .sinks
                .list_events(name, EventListKind::Waiting, None, EVENTS_PER_PAGE)
                .await;
            waiting_events = Some(events.map_err(|error| describe_error(error.into())));
        }

        Ok(Self {
            sink,
            from_text: from_text.to_owned(),
            to_text: to_text.to_owned(),
            hourly_balance,
            parked_events,
            waiting_events,
        })
    }
}

impl SinksPage {
    async fn load(
        node: &Node,
        context: &RequestContext,
        name: Option<&str>,
        query: &Query,
    ) -> Result<Self, Problem> {
        let rights = Rights::of(&context.caller, may_define_sinks);
        let (detail, content_html) = if let Some(name) = name {
            let detail = Box::pin(SinkDetails::load(node, &context.caller, name, query)).await?;
            let content_html = page::to_html(&SinkPanel::load(node, &detail.sink, rights).await)?;
            (Some(detail), content_html)
        } else {
            let sinks = node.sinks.views(rights.define).await;
            (None, page::to_html(&SinkList { sinks, rights })?)
        };

        let title = name.map_or_else(|| "Sinks".to_owned(), |name| format!("Sink {name}"));
        let buckets = node
            .control
            .buckets()
            .into_iter()
            .filter(|(_, bucket)| supports_sinks(bucket.definition.kind));

        Ok(Self {
            page: Page::live(node, context, Section::Data, title),
            success_message: String::new(),
            expired_event_count: 0,
            generated_secret: None,
            content_html,
            rights,
            definition: detail
                .as_ref()
                .map(|detail| detail.sink.definition.clone())
                .unwrap_or_default(),
            detail,
            eligible_buckets: buckets.map(|(name, _)| name).collect(),
        })
    }

    /// Returns the buckets that get a checkbox. The sink's current buckets are included even beyond
    /// `BUCKETS_OFFERED_MAX`, because saving the form removes any bucket that is not submitted.
    fn offered_buckets(&self) -> BTreeSet<&String> {
        self.eligible_buckets
            .iter()
            .take(BUCKETS_OFFERED_MAX)
            .chain(&self.definition.buckets)
            .collect()
    }
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(&uri, SUCCESS_MESSAGES)?.to_owned();
    page::render(&SinksPage {
        success_message,
        ..SinksPage::load(&node, &context, None, &Query::default()).await?
    })
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["done", "events", "gone", "from", "to", "after"])?;
    let event_count_text = query
        .number::<u64>("events")?
        .map(|count| format!(" {}.", units::count(count)));
    let success_message = page::success_message_from_query(&query, SUCCESS_MESSAGES)?.to_owned()
        + &event_count_text.unwrap_or_default();
    let expired_event_count = query.number("gone")?.unwrap_or_default();

    page::render(&SinksPage {
        success_message,
        expired_event_count,
        ..SinksPage::load(
            &node,
            &context,
            Some(&sink_name_from_path(&uri, SINK_PARAM)?),
            &query,
        )
        .await?
    })
}

pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let context = context.with_conflict_check(&node).await;
    let name = form.text("name").trim();
    check_not_internal(name).map_err(|error| Problem::from(error).with_field("name"))?;
    if node.sinks.view(name, false).await.is_ok() {
        return Err(form::name_taken_error("sink", name).into());
    }

    Box::pin(save_sink(&node, context, name, &form, "create")).await
}

pub async fn change(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = sink_name_from_path(&uri, SINK_PARAM)?;
    // Fail if the sink no longer exists. Otherwise saving would recreate a sink that somebody has
    // just removed.
    node.sinks.view(&name, false).await?;
    Box::pin(save_sink(&node, context, &name, &form, "change")).await
}

async fn save_sink(
    node: &Node,
    context: RequestContext,
    name: &str,
    form: &Form,
    success_message_key: &str,
) -> HandlerResult {
    let url = format!("{LIST_PATH}/{name}");
    let secret = node
        .sinks
        .put(&context.caller, name, parse_definition(form))
        .await?
        .secret;
    let Some(secret) = secret else {
        return Ok(page::redirect_with_success(&url, success_message_key));
    };

    let context = RequestContext {
        current_url: url,
        ..context
    };
    let sinks_page = SinksPage {
        generated_secret: Some(secret),
        ..SinksPage::load(node, &context, Some(name), &Query::default()).await?
    };
    page::render_at_url(context.current_url, &sinks_page)
}

pub async fn handle_action(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = sink_name_from_path(&uri, SINK_PARAM)?;
    let action = ACTION_PARAM.extract(&uri)?;
    let affected_events =
        Box::pin(apply_action(&node, &context.caller, &name, &action, &form)).await?;
    if action == "remove" {
        return Ok(page::redirect_with_success(LIST_PATH, "remove"));
    }

    let count_parameters =
        affected_events.map(|Affected { events, gone }| format!("&events={events}&gone={gone}"));
    Ok(page::see_other(&format!(
        "{LIST_PATH}/{name}?done={action}{}",
        count_parameters.unwrap_or_default()
    )))
}

async fn apply_action(
    node: &Node,
    caller: &Caller,
    name: &str,
    action: &str,
    form: &Form,
) -> Result<Option<Affected>, Problem> {
    if !["pause", "resume", "retry", "park"].contains(&action) {
        check_data_scope(node, caller, name).await?;
    }

    let run_action = async |action| {
        Ok(node
            .sinks
            .apply_action(caller, name, action)
            .await
            .map(|()| None)?)
    };
    let run_command = async |command, selection| {
        Ok(Some(
            node.sinks
                .apply_command(caller, name, command, selection)
                .await?,
        ))
    };
    let selected_events = || match form.text("id") {
        "all" => EventSelection::All,
        id => EventSelection::Ids(vec![id.to_owned()]),
    };

    match action {
        "pause" => run_action(SinkAction::Pause).await,
        "resume" => run_action(SinkAction::Resume).await,
        "copy" => run_action(SinkAction::StartFullCopy).await,
        "remove" => {
            run_action(SinkAction::Remove {
                accept_loss: form.non_empty("accept_loss").is_some(),
            })
            .await
        }
        "park" => {
            run_command(
                EventCommand::Park,
                EventSelection::Ids(vec![form.text("id").trim().to_owned()]),
            )
            .await
        }
        "retry" => run_command(EventCommand::Retry, selected_events()).await,
        "drop" => run_command(EventCommand::Drop, selected_events()).await,
        "resend" => {
            let (from_ms, to_ms) = parse_time_span(
                Some(form.text("from")),
                form.non_empty("to"),
                WallTime::now().as_millis(),
            )?;
            run_command(
                EventCommand::Resend,
                EventSelection::Between { from_ms, to_ms },
            )
            .await
        }
        _ => Err(Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_action",
            "a sink has no such action",
        )),
    }
}

/// Returns the icon and the label for the state of a sink.
fn state_indicator(sink: &SinkView) -> (&'static str, &'static str) {
    match sink.state {
        SinkState::Paused => ("pause", "Paused"),
        SinkState::Failing => ("bad", "Failing"),
        SinkState::Copying => ("play", "Copying"),
        SinkState::Sending if sink.definition.to == PULL_TARGET => {
            ("clock", "Waits for a consumer")
        }
        SinkState::Sending => ("play", "Sending"),
        _ if sink.parked > 0 => ("warn", "Has parked events"),
        SinkState::Idle | SinkState::Newer(_) => ("ok", "Up to date"),
    }
}

fn time_left(hours: &u64) -> String {
    match *hours {
        0 => "less than an hour".to_owned(),
        1..48 => show::plural(hours, "hour", "hours"),
        _ => show::plural(hours / 24, "day", "days"),
    }
}
