//! `/sinks`: all sinks with the form for a new one, and one sink with its parked events, its
//! balance and its form.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::State;
use axum::http::{StatusCode, Uri};

use crate::advice;
use crate::curves::{Charts, Curves};
use crate::form;
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_base::time::WallTime;
use ringfort_base::units;
use ringfort_diagnostics::series::Range;
use ringfort_features::sinks::view::{Affected, HourView, ParkedView, SinkView};
use ringfort_features::sinks::{Listing, Order, Selection, SinkAction, check_name, may_define};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::sinks::{check_data, name, span};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::change_log::sink::{Document, PULL};
use ringfort_proto::control::secret::Secret;
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::caller::Caller;

const SINK_PARAM: Param = Param::from_pattern(ONE);
const ACTION_PARAM: Param = Param::from_pattern(ACTION);

pub const LIST: &str = "/sinks";
pub const ONE: &str = "/sinks/{name}";
pub const ACTION: &str = "/sinks/{name}/{action}";

const PARKED_PAGE: usize = 20;
/// Buckets with a box in the form. More would make the page heavy, so their names are typed.
const BUCKETS_OFFERED: usize = 100;

const DONE: &[(&str, &str)] = &[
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

/// What a visitor may do with sinks.
#[derive(Clone, Copy)]
struct Rights {
    operate: bool,
    define: bool,
    read: bool,
}

impl Rights {
    fn of(caller: &Caller) -> Self {
        Self {
            operate: caller.may(Need::Operate),
            define: may_define(caller),
            read: caller.may(Need::ReadData),
        }
    }
}

fn given(text: &str) -> Option<&str> {
    Some(text.trim()).filter(|text| !text.is_empty())
}

fn can_send(kind: Kind) -> bool {
    match kind {
        Kind::Lww | Kind::Siblings | Kind::Map | Kind::Strong => true,
        Kind::Register | Kind::File | Kind::Queue => false,
    }
}

fn document(form: &Form) -> Document {
    let text = |field| given(form.text(field)).map(str::to_owned);
    let names = form
        .all("buckets")
        .flat_map(|names| names.split([',', ' ']));
    Document {
        buckets: names.filter_map(given).map(str::to_owned).collect(),
        to: text("to").unwrap_or_default(),
        single: text("single").is_some(),
        keep: text("keep"),
        behind: text("behind"),
        secret: text("secret").map(Secret::new),
        authorization: text("authorization")
            .or_else(|| text("no_authorization").map(|_| String::new()))
            .map(Secret::new),
    }
}

#[derive(Template)]
#[template(path = "sinks/page.html")]
struct Frame {
    page: Page,
    done: String,
    /// Delivered events that a resend could not send.
    gone: u64,
    /// Shown once, after the cluster has made it.
    secret: Option<String>,
    /// The rendered [`List`] or [`One`].
    content: String,
    rights: Rights,
    /// None on the list.
    detail: Option<Detail>,
    /// What the form shows. It never shows the secret.
    fields: Document,
    /// The buckets that a sink can send.
    buckets: Vec<String>,
}

struct Detail {
    sink: SinkView,
    from: String,
    to: String,
    /// The latest first, or why there are none.
    hours: Result<Vec<HourView>, String>,
    /// None for a visitor who may not see the data.
    parked: Option<Result<Vec<ParkedView>, String>>,
    /// The oldest ones. None also if nothing waits.
    waiting: Option<Result<Vec<ParkedView>, String>>,
}

#[derive(Template)]
#[template(path = "sinks/list.html")]
struct List {
    sinks: Vec<SinkView>,
    rights: Rights,
}

#[derive(Template)]
#[template(path = "sinks/one.html")]
struct One<'a> {
    sink: &'a SinkView,
    rights: Rights,
    charts: Charts,
}

impl<'a> One<'a> {
    async fn of(node: &Node, sink: &'a SinkView, rights: Rights) -> Self {
        let charts = Curves::new(node.trends.snapshot().await, Range::Day).sink_charts(&sink.name);
        Self {
            sink,
            rights,
            charts,
        }
    }
}

impl Detail {
    /// A part that fails says why, so that the rest of the page still works while machines are
    /// down.
    async fn of(node: &Node, caller: &Caller, name: &str, query: &Query) -> Result<Self, Problem> {
        let sink = node.sinks.view(name, may_define(caller)).await?;
        let from = query.text("from")?.unwrap_or_default();
        let to = query.text("to")?.unwrap_or_default();
        let why = |problem: Problem| advice::of_problem(&problem);

        let (from_ms, to_ms) = span(given(from), given(to), WallTime::now().as_millis())?;
        let hours = node.sinks.balance(name, from_ms, to_ms).await;
        let hours = hours
            .map(|hours| hours.into_iter().rev().collect())
            .map_err(|error| why(error.into()));

        let mut parked = None;
        if sink.parked > 0 && caller.may(Need::Data) {
            let page = node
                .sinks
                .list(name, Listing::Parked, query.text("after")?, PARKED_PAGE)
                .await;
            parked = Some(page.map_err(|error| why(error.into())));
        }
        let mut waiting = None;
        if sink.waiting > 0 && caller.may(Need::Data) {
            let page = node
                .sinks
                .list(name, Listing::Waiting, None, PARKED_PAGE)
                .await;
            waiting = Some(page.map_err(|error| why(error.into())));
        }
        Ok(Self {
            sink,
            from: from.to_owned(),
            to: to.to_owned(),
            hours,
            parked,
            waiting,
        })
    }
}

impl Frame {
    async fn of(
        node: &Node,
        visit: &Visit,
        name: Option<&str>,
        query: &Query,
    ) -> Result<Self, Problem> {
        let rights = Rights::of(&visit.caller);
        let (detail, content) = if let Some(name) = name {
            let detail = Box::pin(Detail::of(node, &visit.caller, name, query)).await?;
            let content = page::to_html(&One::of(node, &detail.sink, rights).await)?;
            (Some(detail), content)
        } else {
            (
                None,
                page::to_html(&List {
                    sinks: node.sinks.views(rights.define).await,
                    rights,
                })?,
            )
        };

        let title = name.map_or_else(|| "Sinks".to_owned(), |name| format!("Sink {name}"));
        let buckets = node
            .control
            .buckets()
            .into_iter()
            .filter(|(_, bucket)| can_send(bucket.definition.kind));
        Ok(Self {
            page: Page::live(node, visit, Section::Data, title),
            done: String::new(),
            gone: 0,
            secret: None,
            content,
            rights,
            fields: detail
                .as_ref()
                .map(|detail| detail.sink.definition.clone())
                .unwrap_or_default(),
            detail,
            buckets: buckets.map(|(name, _)| name).collect(),
        })
    }

    /// The chosen buckets are always among them, so that saving drops none.
    fn offered(&self) -> BTreeSet<&String> {
        self.buckets
            .iter()
            .take(BUCKETS_OFFERED)
            .chain(&self.fields.buckets)
            .collect()
    }
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(&uri, DONE)?.to_owned();
    page::render(&Frame {
        done,
        ..Frame::of(&node, &visit, None, &Query::default()).await?
    })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["done", "events", "gone", "from", "to", "after"])?;
    let events = query
        .number::<u64>("events")?
        .map(|events| format!(" {}.", units::count(events)));
    let done = page::done_of(&query, DONE)?.to_owned() + &events.unwrap_or_default();
    let gone = query.number("gone")?.unwrap_or_default();
    page::render(&Frame {
        done,
        gone,
        ..Frame::of(&node, &visit, Some(&name(&uri, SINK_PARAM)?), &query).await?
    })
}

pub async fn create(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let visit = visit.for_creation(&node).await;
    let name = form.text("name").trim();
    check_name(name).map_err(|refused| Problem::from(refused).in_field("name"))?;
    if node.sinks.view(name, false).await.is_ok() {
        return Err(form::name_is_taken("sink", name).into());
    }
    Box::pin(define(&node, visit, name, &form, "create")).await
}

pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = name(&uri, SINK_PARAM)?;
    // A change must not create a sink that somebody has just removed.
    node.sinks.view(&name, false).await?;
    Box::pin(define(&node, visit, &name, &form, "change")).await
}

async fn define(node: &Node, visit: Visit, name: &str, form: &Form, done: &str) -> Answer {
    let url = format!("{LIST}/{name}");
    let Some(secret) = node
        .sinks
        .put(&visit.caller, name, document(form))
        .await?
        .secret
    else {
        return Ok(page::see_other(&format!("{url}?done={done}")));
    };

    let visit = Visit { here: url, ..visit };
    let frame = Frame {
        secret: Some(secret),
        ..Frame::of(node, &visit, Some(name), &Query::default()).await?
    };
    page::render_at(visit.here, &frame)
}

pub async fn act(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = name(&uri, SINK_PARAM)?;
    let action = ACTION_PARAM.extract(&uri)?;
    let affected = Box::pin(carry_out(&node, &visit.caller, &name, &action, &form)).await?;
    if action == "remove" {
        return Ok(page::see_other(&format!("{LIST}?done=remove")));
    }

    let counts = affected.map(|Affected { events, gone }| format!("&events={events}&gone={gone}"));
    Ok(page::see_other(&format!(
        "{LIST}/{name}?done={action}{}",
        counts.unwrap_or_default()
    )))
}

async fn carry_out(
    node: &Node,
    caller: &Caller,
    name: &str,
    action: &str,
    form: &Form,
) -> Result<Option<Affected>, Problem> {
    if !["pause", "resume", "retry", "park"].contains(&action) {
        check_data(node, caller, name).await?;
    }
    let act = async |action| Ok(node.sinks.act(caller, name, action).await.map(|()| None)?);
    let order = async |order, selection| {
        Ok(Some(
            node.sinks.order(caller, name, order, selection).await?,
        ))
    };
    let parked = || match form.text("id") {
        "all" => Selection::All,
        id => Selection::Ids(vec![id.to_owned()]),
    };
    match action {
        "pause" => act(SinkAction::Pause).await,
        "resume" => act(SinkAction::Resume).await,
        "copy" => act(SinkAction::Copy).await,
        "remove" => {
            act(SinkAction::Remove {
                accept_loss: given(form.text("accept_loss")).is_some(),
            })
            .await
        }
        "park" => {
            order(
                Order::Park,
                Selection::Ids(vec![form.text("id").trim().to_owned()]),
            )
            .await
        }
        "retry" => order(Order::Retry, parked()).await,
        "drop" => order(Order::Drop, parked()).await,
        "resend" => {
            let (from_ms, to_ms) = span(
                Some(form.text("from")),
                given(form.text("to")),
                WallTime::now().as_millis(),
            )?;
            order(Order::Resend, Selection::Between { from_ms, to_ms }).await
        }
        _ => Err(Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_action",
            "a sink has no such action",
        )),
    }
}

/// The icon and the words for the state of a sink.
fn state(sink: &SinkView) -> (&'static str, &'static str) {
    match sink.state.as_str() {
        "paused" => ("pause", "Paused"),
        "failing" => ("bad", "Failing"),
        "copying" => ("play", "Copying"),
        "sending" if sink.definition.to == PULL => ("clock", "Waits for a consumer"),
        "sending" => ("play", "Sending"),
        _ if sink.parked > 0 => ("warn", "Has parked events"),
        _ => ("ok", "Up to date"),
    }
}

fn time_left(hours: &u64) -> String {
    match *hours {
        0 => "less than an hour".to_owned(),
        1..48 => show::plural(hours, "hour", "hours"),
        _ => show::plural(hours / 24, "day", "days"),
    }
}
