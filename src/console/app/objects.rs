//! `/application/objects`: shows, calls and wakes a stored object. Without an id, the page lists the objects.

use askama::Template;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use serde_json::Value;

use crate::data;
use crate::form::Form;
use crate::page::{self, Answer, Page, Section, Visit};
use crate::show::{self, Prose};
use ringfort_apps::objects::CALL_BYTES_MAX;
use ringfort_apps::objects::alarms::RaisedAlarm;
use ringfort_apps::objects::list::ListedObject;
use ringfort_apps::objects::view::ObjectView;
use ringfort_base::time;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::app::row::Json;
use ringfort_proto::app::turn::Trigger;
use ringfort_runtime::error::NodeError;

pub const PAGE: &str = "/application/objects";
const ROWS_PER_PAGE: usize = 30;

#[derive(Template)]
#[template(path = "app/objects.html")]
struct ObjectsPage {
    page: Page,
    form: Form,
    classes: Vec<String>,
    object: Option<ObjectView>,
    raised: Vec<RaisedAlarm>,
    /// The listed class.
    class: String,
    rows: Option<Vec<ListedObject>>,
    first_url: Option<String>,
    next_url: Option<String>,
    result: Option<String>,
    wrong: String,
}

fn indented(json: &str) -> String {
    serde_json::from_str::<Value>(json).map_or_else(|_too_deep| json.to_owned(), |value| format!("{value:#}"))
}

fn link(class: &str, id: &str) -> String {
    format!("{PAGE}?class={class}&id={}", show::escaped(id))
}

impl ObjectsPage {
    async fn add_list(&mut self, node: &Node) -> Result<(), NodeError> {
        let [class, prefix, after] = ["class", "prefix", "after"].map(|name| self.form.text(name));
        let Some(first_class) = self.classes.first() else { return Ok(()) };
        self.class = if class.is_empty() { first_class.clone() } else { class.to_owned() };

        let (rows, next) = node.objects.list_class(&self.class, (prefix, after), ROWS_PER_PAGE).await?;
        let url = format!("{PAGE}?class={}&prefix={}", self.class, show::escaped(prefix));
        self.rows = Some(rows);
        self.next_url = next.map(|after| format!("{url}&after={}", show::escaped(&after)));
        self.first_url = (!after.is_empty()).then_some(url);

        self.raised = node.objects.raised_alarms().await?;
        Ok(())
    }
}

async fn render(node: &Node, visit: &Visit, form: Form, called: Result<Option<String>, NodeError>) -> Answer {
    let page = Page::new(node, visit, Section::App, "Objects");
    let mut shown = ObjectsPage {
        page,
        form,
        classes: node.objects.classes(),
        object: None,
        raised: Vec::new(),
        class: String::new(),
        rows: None,
        first_url: None,
        next_url: None,
        result: None,
        wrong: String::new(),
    };

    let found = match shown.form.text("id") {
        "" => shown.add_list(node).await,
        id => node.objects.view(&visit.caller, shown.form.text("class"), id).await.map(|it| shown.object = Some(it)),
    };

    let problem = match called {
        // Ignore a failed lookup, because the call may have removed the object.
        Ok(Some(result)) => {
            shown.result = Some(result);
            None
        }
        Ok(None) => found.err().map(Problem::from),
        Err(error) => Some(error.into()),
    };
    shown.wrong = problem.as_ref().map(|problem| show::sentence(&problem.detail)).unwrap_or_default();
    page::render_or_refuse(problem.as_ref(), &shown)
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    render(&node, &visit, Form::parse(uri.query().unwrap_or_default())?, Ok(None)).await
}

pub async fn call(State(node): State<Node>, visit: Visit, headers: HeaderMap, body: Body) -> Answer {
    let form = Form::read(&node, &headers, body, CALL_BYTES_MAX).await?;
    let [class, id] = ["class", "id"].map(|name| form.text(name).to_owned());
    let called = async { node.objects.call(&visit.caller, class, id, parse_trigger(&form)?).await }.await;
    render(&node, &visit, form, called.map(Some)).await
}

fn parse_trigger(form: &Form) -> Result<Trigger, NodeError> {
    if form.text("do") == "wake" {
        return Ok(Trigger::Wake);
    }

    let argument = Some(form.text("argument").trim()).filter(|text| !text.is_empty());
    if let Some(Err(error)) = argument.map(serde_json::from_str::<Json>) {
        return Err(NodeError::Unsuitable(format!("the argument is no JSON ({error}); nothing was changed")));
    }
    Ok(Trigger::Call {
        method: form.text("method").trim().to_owned(),
        argument: argument.map(str::to_owned),
        once: None,
    })
}
