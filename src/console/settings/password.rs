//! `/settings/password`: one's own password, for everyone who is signed in, whatever they may do.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{login, page};
use ringfort_base::redact::Redacted;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::audit::Via;

/// The page's path.
pub const PATH: &str = "/settings/password";

/// What the visitor signs in with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Credential {
    Password,
    Links,
    /// No person: nothing to change.
    Token,
}

#[derive(Template)]
#[template(path = "settings/password.html")]
struct OwnPassword {
    page: Page,
    means: Credential,
    uses_app: bool,
    done: &'static str,
}

impl OwnPassword {
    fn new(node: &Node, visit: &Visit) -> Self {
        let means = match visit.caller.via {
            Via::Session if node.access.has_password(&visit.caller.name) => Credential::Password,
            Via::Session => Credential::Links,
            Via::Local | Via::Anonymous | Via::Token => Credential::Token,
        };
        let page = Page::new(node, visit, Section::Settings, "Your password");
        let uses_app = visit.caller.scopes.iter().any(|scope| scope.is_for_pages());
        Self {
            page,
            means,
            uses_app,
            done: "",
        }
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let changed =
        "Your password is changed. You stay signed in here; your other browsers are signed out.";
    let done = page::done(&uri, &[("changed", changed)])?;
    std::future::ready(page::render(&OwnPassword {
        done,
        ..OwnPassword::new(&node, &visit)
    }))
    .await
}

pub async fn change(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let current = Redacted::new(form.text("current").to_owned());
    let changed = node
        .access
        .change_own_password(&visit.caller, current, login::repeated(&form)?)
        .await;
    Ok(login::signed_in(
        &node,
        &visit,
        &changed.map_err(Problem::from)?,
        "/settings/password?done=changed",
    ))
}
