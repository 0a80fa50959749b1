//! `/settings/users`: lists, adds, changes and removes the users who can sign in.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::response::Response;

use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{form, login, page, settings, show};
use ringfort_admin::access::users::UserView;
use ringfort_http::host;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::control::editable::Editable;
use ringfort_runtime::error::NodeError;

const USER_PARAM: Param = Param::from_pattern(DETAIL_PATH);

/// The route of one user's page.
pub const DETAIL_PATH: &str = "/settings/users/{name}";
/// The path to which a form posts to set a user's password.
pub const PASSWORD_PATH: &str = "/settings/users/{name}/password";
/// The path to which a form posts to change a user's scopes and groups.
pub const SCOPES_PATH: &str = "/settings/users/{name}/scopes";
/// The path to which a form posts to create a one-time sign-in link for a user.
pub const LINK_PATH: &str = "/settings/users/{name}/link";
/// The path to which a form posts to remove a user.
pub const REMOVE_PATH: &str = "/settings/users/{name}/remove";

/// The scopes (sets of permissions) that the form offers for users. The `device:*` scopes are
/// omitted, because they are meant for device tokens.
pub const USER_SCOPES: [Scope; 7] = [
    Scope::Admin,
    Scope::Data,
    Scope::DataRead,
    Scope::Operate,
    Scope::Support,
    Scope::App,
    Scope::AppRead,
];

#[derive(Template)]
#[template(path = "settings/users.html")]
struct UsersPage {
    page: Page,
    users: Vec<UserView>,
    success_message: &'static str,
}

#[derive(Template)]
#[template(path = "settings/user.html")]
struct UserPage {
    page: Page,
    user: UserView,
    success_message: &'static str,
    /// The URL and the expiry time of a one-time link that was just created.
    sign_in_link: Option<(String, String)>,
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(
        &uri,
        &[("removed", "The user is removed and signed out everywhere.")],
    )?;
    let page = Page::new(&node, &context, Section::Settings, "Users");
    page::render(&UsersPage {
        page,
        users: node.access.users(),
        success_message,
    })
}

pub async fn add(State(node): State<Node>, context: RequestContext, form: Form) -> HandlerResult {
    let context = context.with_conflict_check(&node).await;
    let name = form.text("name");
    if node.access.users().iter().any(|user| user.name == name) {
        return Err(form::name_taken_error("user", name).into());
    }

    let scopes = settings::parse_scopes(&form)?;
    // A user without a password can sign in only with one-time links.
    if form.text("password").is_empty() && form.text("again").is_empty() {
        node.access
            .set_scopes(&context.caller, name, scopes)
            .await?;
    } else {
        node.access
            .put_user(
                &context.caller,
                name,
                login::confirmed_password(&form)?,
                scopes,
            )
            .await?;
    }
    Ok(redirect_to_user(name, "added"))
}

fn redirect_to_user(name: &str, success_key: &str) -> Response {
    page::redirect_with_success(
        &format!("/settings/users/{}", show::escaped(name)),
        success_key,
    )
}

fn find_user(node: &Node, uri: &Uri) -> Result<UserView, Problem> {
    let name = USER_PARAM.extract(uri)?;
    let user = node
        .access
        .users()
        .into_iter()
        .find(|user| user.name == name);
    user.ok_or_else(|| NodeError::not_found("user", name).into())
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(
        &uri,
        &[
            ("added", "The user is added."),
            (
                "password",
                "The password is changed, and the user signed out everywhere.",
            ),
            (
                "scopes",
                "The rights of this user are saved. They apply at once.",
            ),
        ],
    )?;

    let user = find_user(&node, &uri)?;
    let title = format!("User {}", user.name);
    let page = Page::new(&node, &context, Section::Settings, title);
    page::render(&UserPage {
        page,
        user,
        success_message,
        sign_in_link: None,
    })
}

pub async fn set_password(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let user = find_user(&node, &uri)?;
    node.access
        .set_password(
            &context.caller,
            &user.name,
            login::confirmed_password(&form)?,
        )
        .await?;
    Ok(redirect_to_user(&user.name, "password"))
}

pub async fn change_scopes(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let user = find_user(&node, &uri)?;
    let scopes = settings::parse_scopes(&form)?;

    // Save the user's groups before the scopes. An admin may be removing their own admin scope, and
    // could not save the groups afterwards.
    if let Some(groups_text) = form.values("groups").next() {
        let groups = groups_text
            .split(',')
            .map(str::trim)
            .filter(|group| !group.is_empty())
            .map(str::to_owned)
            .collect();
        node.access
            .set_groups(&context.caller, &user.name, groups)
            .await?;
    }

    // Compare the scopes as sets, because the submitted and the stored scopes may differ in order.
    let have_scopes_changed = Scope::ALL
        .iter()
        .any(|scope| scopes.contains(scope) != user.scopes.contains(scope));
    if have_scopes_changed {
        node.access
            .set_scopes(&context.caller, &user.name, scopes)
            .await?;
    }
    Ok(redirect_to_user(&user.name, "scopes"))
}

/// `POST /settings/users/{name}/link`: creates a one-time link, and shows it once.
pub async fn create_link(
    State(node): State<Node>,
    context: RequestContext,
    request: Request,
) -> HandlerResult {
    let (parts, _body) = request.into_parts();
    let user = find_user(&node, &parts.uri)?;
    let new_link = node
        .access
        .create_sign_in_link(
            &context.caller,
            &user.name,
            ringfort_base::limits::SIGN_IN_LINK_TTL,
        )
        .await?;

    let console_url = node
        .configuration
        .current()
        .web
        .console_url
        .clone()
        .unwrap_or_else(|| host::request_origin(&node, &parts));
    let link_url = format!("{console_url}/sign-in/link/{}", new_link.code.reveal());

    let title = format!("User {}", user.name);
    let page = Page::new(&node, &context, Section::Settings, title);
    page::render(&UserPage {
        page,
        user,
        success_message: "",
        sign_in_link: Some((link_url, new_link.expires_at.rfc3339())),
    })
}

pub async fn remove(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let user = find_user(&node, &uri)?;
    node.access.remove_user(&context.caller, &user.name).await?;
    Ok(page::redirect_with_success("/settings/users", "removed"))
}
