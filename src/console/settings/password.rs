//! `/settings/password`: lets any signed-in user change their own password, whatever their scopes.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{login, page};
use ringfort_base::redact::Redacted;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::audit::Via;

/// The page's path.
pub const PATH: &str = "/settings/password";

/// How the caller authenticates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Credential {
    Password,
    OneTimeLinks,
    /// The caller is not a signed-in user, and so has no password to change.
    Token,
}

#[derive(Template)]
#[template(path = "settings/password.html")]
struct PasswordPage {
    page: Page,
    credential: Credential,
    /// Whether the user has a scope for the hosted app's web pages. If so, the password page links
    /// back to the app.
    has_app_scope: bool,
    success_message: &'static str,
}

impl PasswordPage {
    fn new(node: &Node, context: &RequestContext) -> Self {
        let credential = match context.caller.via {
            Via::Session if node.access.has_password(&context.caller.name) => Credential::Password,
            Via::Session => Credential::OneTimeLinks,
            Via::Local | Via::Anonymous | Via::Token => Credential::Token,
        };

        let page = Page::new(node, context, Section::Settings, "Your password");
        let has_app_scope = context
            .caller
            .scopes
            .iter()
            .any(|scope| scope.is_for_pages());
        Self {
            page,
            credential,
            has_app_scope,
            success_message: "",
        }
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let changed_message =
        "Your password is changed. You stay signed in here; your other browsers are signed out.";
    let success_message = page::success_message(&uri, &[("changed", changed_message)])?;
    page::render(&PasswordPage {
        success_message,
        ..PasswordPage::new(&node, &context)
    })
}

pub async fn change(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let current_password = Redacted::new(form.text("current").to_owned());
    let session = node
        .access
        .change_own_password(
            &context.caller,
            current_password,
            login::confirmed_password(&form)?,
        )
        .await
        .map_err(Problem::from)?;

    Ok(login::signed_in_response(
        &node,
        &context,
        &session,
        "/settings/password?done=changed",
    ))
}
