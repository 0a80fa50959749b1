//! `/settings/password`: lets any signed-in user change their own password, whatever their scopes.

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
    /// The caller is not a signed-in user, and so has no password to change.
    Token,
}

#[derive(Template)]
#[template(path = "settings/password.html")]
struct PasswordPage {
    page: Page,
    credential: Credential,
    uses_app: bool,
    done: &'static str,
}

impl PasswordPage {
    fn new(node: &Node, visit: &Visit) -> Self {
        let credential = match visit.caller.via {
            Via::Session if node.access.has_password(&visit.caller.name) => Credential::Password,
            Via::Session => Credential::Links,
            Via::Local | Via::Anonymous | Via::Token => Credential::Token,
        };

        let page = Page::new(node, visit, Section::Settings, "Your password");
        let uses_app = visit.caller.scopes.iter().any(|scope| scope.is_for_pages());
        Self {
            page,
            credential,
            uses_app,
            done: "",
        }
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let changed =
        "Your password is changed. You stay signed in here; your other browsers are signed out.";
    let done = page::done(&uri, &[("changed", changed)])?;
    page::render(&PasswordPage {
        done,
        ..PasswordPage::new(&node, &visit)
    })
}

pub async fn change(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let current = Redacted::new(form.text("current").to_owned());
    let session = node
        .access
        .change_own_password(&visit.caller, current, login::confirmed_password(&form)?)
        .await
        .map_err(Problem::from)?;

    Ok(login::signed_in(
        &node,
        &visit,
        &session,
        "/settings/password?done=changed",
    ))
}
