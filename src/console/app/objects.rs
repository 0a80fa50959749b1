//! `/application/objects`: shows one of the app's objects (class instances with stored state). The
//! user can call the object's methods, or trigger its timer early ("wake"). Without an object id,
//! the page lists the objects.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use serde_json::Value;

use crate::advice;
use crate::data;
use crate::form;
use crate::form::Form;
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use crate::show::{self, Prose};
use ringfort_apps::objects::alarms::RaisedAlarm;
use ringfort_apps::objects::list::{IdSearch, ListedObject};
use ringfort_apps::objects::view::ObjectView;
use ringfort_base::search::Phrase;
use ringfort_base::time;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::app::row::Json;
use ringfort_proto::app::turn::Trigger;
use ringfort_runtime::error::NodeError;

pub const PAGE_PATH: &str = "/application/objects";
const ROWS_PER_PAGE: usize = 30;

#[derive(Template)]
#[template(path = "app/objects.html")]
struct ObjectsPage {
    page: Page,
    form: Form,
    classes: Vec<String>,
    object: Option<ObjectView>,
    /// The app-defined alarms that objects have raised.
    raised_alarms: Vec<RaisedAlarm>,
    /// The class whose objects are listed.
    class: String,
    rows: Option<Vec<ListedObject>>,
    first_url: Option<String>,
    next_url: Option<String>,
    /// The URL that repeats the search as a substring search. Set only after a prefix search.
    substring_search_url: Option<String>,
    /// The JSON result of the method that was just called.
    result: Option<String>,
    /// Why the object or the list cannot be shown.
    failure: Option<String>,
}

/// Pretty-prints JSON. Returns the text unchanged if it cannot be parsed.
fn indented(json: &str) -> String {
    serde_json::from_str::<Value>(json).map_or_else(
        |_nesting_error| json.to_owned(),
        |value| format!("{value:#}"),
    )
}

/// Returns the URL of the page that shows one object.
fn link(class: &str, id: &str) -> String {
    format!("{PAGE_PATH}?class={class}&id={}", show::escaped(id))
}

impl ObjectsPage {
    /// `form` holds the class name, and either one object's id or an id prefix for the list.
    fn new(node: &Node, context: &RequestContext, form: Form) -> Self {
        Self {
            page: Page::new(node, context, Section::App, "Objects"),
            form,
            classes: node.objects.class_names(),
            object: None,
            raised_alarms: Vec::new(),
            class: String::new(),
            rows: None,
            first_url: None,
            next_url: None,
            substring_search_url: None,
            result: None,
            failure: None,
        }
    }

    async fn load_object_list(&mut self, node: &Node) -> Result<(), NodeError> {
        let [class, prefix, cursor] = ["class", "prefix", "after"].map(|name| self.form.text(name));
        let Some(first_class) = self.classes.first() else {
            return Ok(());
        };
        self.class = if class.is_empty() {
            first_class.clone()
        } else {
            class.to_owned()
        };

        let list_matching = async |search| {
            node.objects
                .list_objects_of_class(&self.class, (&search, cursor), ROWS_PER_PAGE)
                .await
        };
        let mut is_substring_search = self.form.has("scan");
        let (mut rows, mut next_cursor) = if is_substring_search {
            Default::default()
        } else {
            list_matching(IdSearch::Prefix(prefix)).await?
        };

        // If the prefix search finds nothing, fall back to a case-insensitive substring search.
        is_substring_search |=
            rows.is_empty() && next_cursor.is_none() && cursor.is_empty() && !prefix.is_empty();
        if is_substring_search {
            (rows, next_cursor) = list_matching(IdSearch::Phrase(Phrase::new(prefix))).await?;
        }

        let scan_parameter = if is_substring_search { "&scan=1" } else { "" };
        let list_url = format!(
            "{PAGE_PATH}?class={}&prefix={}{scan_parameter}",
            self.class,
            show::escaped(prefix)
        );
        self.rows = Some(rows);
        self.substring_search_url =
            (!is_substring_search && !prefix.is_empty()).then(|| format!("{list_url}&scan=1"));
        self.next_url =
            next_cursor.map(|cursor| format!("{list_url}&after={}", show::escaped(&cursor)));
        self.first_url = (!cursor.is_empty()).then_some(list_url);

        self.raised_alarms = node.objects.raised_alarms().await?;
        Ok(())
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let mut objects_page = ObjectsPage::new(
        &node,
        &context,
        Form::parse(uri.query().unwrap_or_default())?,
    );
    let load_result = match objects_page.form.text("id") {
        "" => objects_page.load_object_list(&node).await,
        id => node
            .objects
            .view(&context.caller, objects_page.form.text("class"), id)
            .await
            .map(|object| objects_page.object = Some(object)),
    };

    // Show the page with its forms even after an error. If the object does not exist yet, the user
    // can create it by calling a method.
    let Err(problem) = load_result.map_err(Problem::from) else {
        return page::render(&objects_page);
    };
    page::render_with_problem(
        &problem,
        &ObjectsPage {
            failure: Some(advice::problem_sentence(&problem)),
            ..objects_page
        },
    )
}

pub async fn call(State(node): State<Node>, context: RequestContext, form: Form) -> HandlerResult {
    let [class, id] = ["class", "id"].map(|name| form.text(name).to_owned());
    let result = node
        .objects
        .call(
            &context.caller,
            class.clone(),
            id.clone(),
            parse_trigger(&form)?,
        )
        .await?;

    // Ignore a failed lookup, because the call may have removed the object.
    let object = node.objects.view(&context.caller, &class, &id).await.ok();
    let objects_page = ObjectsPage {
        object,
        result: Some(result),
        ..ObjectsPage::new(&node, &context, form)
    };
    page::render_at_url(link(&class, &id), &objects_page)
}

fn parse_trigger(form: &Form) -> Result<Trigger, Problem> {
    if form.text("do") == "wake" {
        return Ok(Trigger::Wake);
    }

    let argument = form.non_empty("argument");
    if let Some(Err(error)) = argument.map(serde_json::from_str::<Json>) {
        return Err(form::field_error(
            "argument",
            format!("the argument is no JSON ({error})"),
        ));
    }
    Ok(Trigger::Call {
        method: form.text("method").trim().to_owned(),
        argument: argument.map(str::to_owned),
        once: None,
    })
}
