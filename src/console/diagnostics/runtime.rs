//! `/runtime`: what runs inside a machine: its process, its threads, its tasks, how busy each was,
//! how often it failed and was begun again. And `/members/{id}/inside`: what that process uses, the
//! configuration in force, where its black box is, and its last minutes when it is gone. Of any
//! machine, from any.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::diagnostics::last;
use crate::diagnostics::last::Last;
use crate::page::{Answer, Page, Refused, Section, Visit};
use crate::{page, show};
use ringfort_base::id::NodeId;
use ringfort_base::units;
use ringfort_diagnostics::blackbox::last_minutes::Around;
use ringfort_diagnostics::inside::{Inside, TaskView};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::control::members::MemberState;
use ringfort_runtime::error::NodeError;

const MEMBER_PARAM: Param = Param::from_pattern("/members/{id}");

/// The tree of what runs.
pub const RUNTIME: &str = "/runtime";
/// One machine from inside.
pub const INSIDE: &str = "/members/{id}/inside";

/// What is shown, or why it is not.
pub struct View {
    id: u64,
    name: String,
    inside: Option<Arc<Inside>>,
    why: Option<&'static str>,
    around: Arc<Around>,
}

#[derive(Template)]
#[template(path = "diagnostics/runtime.html")]
struct Runtime {
    page: Page,
    view: View,
    /// Every machine, to choose from.
    machines: Vec<(u64, String)>,
}

#[derive(Template)]
#[template(path = "members/inside.html")]
struct Within {
    page: Page,
    view: View,
}

impl View {
    /// A sentence on how it runs, and how good that is.
    fn verdict(&self) -> (&'static str, String) {
        let Some(inside) = &self.inside else {
            return (
                "warn",
                format!(
                    "{} does not answer: {}.",
                    self.name,
                    self.why.unwrap_or("not asked yet")
                ),
            );
        };
        if let Some(why) = self.why {
            return (
                "warn",
                format!(
                    "{} does not answer: {why}. This is how it was at {}.",
                    self.name,
                    show::utc(&inside.at)
                ),
            );
        }
        let failed: Vec<&TaskView> = inside.tasks.iter().filter(|task| task.failed > 0).collect();
        match failed.as_slice() {
            [] => (
                "ok",
                format!("No routine has failed since {} started.", self.name),
            ),
            [one] => (
                "warn",
                format!(
                    "One kind of routine has failed since {} started: {}.",
                    self.name, one.name
                ),
            ),
            several => (
                "warn",
                format!(
                    "{} kinds of routines have failed since {} started.",
                    several.len(),
                    self.name
                ),
            ),
        }
    }

    /// Its last minutes, where it does not answer.
    fn last(&self) -> Option<Last> {
        self.around
            .last
            .as_ref()
            .filter(|_| self.why.is_some())
            .map(last::draw)
    }

    fn running(&self) -> u64 {
        self.inside
            .iter()
            .flat_map(|inside| &inside.tasks)
            .map(|task| task.running)
            .sum()
    }

    fn tasks(&self, kinds: &[&str]) -> Vec<&TaskView> {
        let all = self.inside.iter().flat_map(|inside| &inside.tasks);
        all.filter(|task| kinds.contains(&task.kind.as_str()))
            .collect()
    }
}

fn view(node: &Node, id: NodeId) -> View {
    let (inside, why) = node.introspection.inside_lately(id);
    View {
        id: id.0,
        name: name_of(node, id),
        inside,
        why,
        around: Arc::default(),
    }
}

fn name_of(node: &Node, id: NodeId) -> String {
    node.control
        .state()
        .members
        .get(&id)
        .map_or_else(|| id.to_string(), |member| member.name.clone())
}

/// Asked for by a page: waits for the answer, so that it shows one without script.
async fn look(node: &Node, id: NodeId) -> Result<View, Refused> {
    if !node.control.state().members.contains_key(&id) {
        return Err(Problem::from(NodeError::NotFound {
            what: "node",
            name: id.to_string(),
        })
        .into());
    }
    let looked = node.introspection.inside_of(id).await;
    node.introspection.note_inside(id, &looked);
    Ok(view(node, id))
}

pub async fn runtime(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["node"])?;
    let id = query.number("node")?.map_or(node.cluster.who.node, NodeId);
    let view = look(&node, id).await?;
    let page = Page::live(&node, &visit, Section::Machines, "Runtime");
    let state = node.control.state();
    let there = state
        .members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed);
    let machines = there
        .map(|(id, member)| (id.0, member.name.clone()))
        .collect();
    page::render(&Runtime {
        page,
        view,
        machines,
    })
}

pub async fn within(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let which = MEMBER_PARAM.extract(&uri)?;
    let gone = || {
        Problem::from(NodeError::NotFound {
            what: "node",
            name: which.clone(),
        })
    };
    let id = which.parse().map(NodeId).map_err(|_no_number| gone())?;
    let mut view = look(&node, id).await?;
    node.last_minutes.look_around(id, view.why).await;
    view.around = node.last_minutes.around_lately(id);
    let title = format!("Details of {}", view.name);
    let page = Page::live(&node, &visit, Section::Machines, &title);
    page::render(&Within { page, view })
}

/// Bytes, or a dash where the kernel does not tell.
pub fn bytes(bytes: &Option<u64>) -> String {
    bytes.map_or_else(|| "not known".to_owned(), units::size)
}

/// Milliseconds of a processor as people say it.
pub fn cpu(ms: &u64) -> String {
    if *ms < 10_000 {
        format!("{ms}\u{a0}ms")
    } else {
        units::duration(ms / 1000)
    }
}
