//! `/settings/users`: lists, adds, changes and removes the users who can sign in.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::response::Response;

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{form, login, page, settings, show};
use ringfort_admin::access::users::UserView;
use ringfort_http::host;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::control::editable::Editable;
use ringfort_runtime::error::NodeError;

const USER_PARAM: Param = Param::from_pattern(ONE);

/// One user's page, as axum matches it.
pub const ONE: &str = "/settings/users/{name}";
/// The action that sets a user's password.
pub const PASSWORD: &str = "/settings/users/{name}/password";
/// The action that changes a user's scopes and groups.
pub const SCOPES: &str = "/settings/users/{name}/scopes";
/// The action that creates a one-time sign-in link for a user.
pub const LINK: &str = "/settings/users/{name}/link";
/// The action that removes a user.
pub const REMOVE: &str = "/settings/users/{name}/remove";

/// The scopes that the form offers for users. The `device:*` scopes are for tokens of devices.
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
    done: &'static str,
}

#[derive(Template)]
#[template(path = "settings/user.html")]
struct UserPage {
    page: Page,
    user: UserView,
    done: &'static str,
    /// The URL and the expiry time of a one-time link that was just created.
    link: Option<(String, String)>,
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(
        &uri,
        &[("removed", "The user is removed and signed out everywhere.")],
    )?;
    let page = Page::new(&node, &visit, Section::Settings, "Users");
    page::render(&UsersPage {
        page,
        users: node.access.users(),
        done,
    })
}

pub async fn add(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let visit = visit.conditional(&node).await;
    let name = form.text("name");
    if node.access.users().iter().any(|user| user.name == name) {
        return Err(form::name_is_taken("user", name).into());
    }

    let scopes = settings::scopes(&form)?;
    // A user without a password can sign in only with one-time links.
    if form.text("password").is_empty() && form.text("again").is_empty() {
        node.access.set_scopes(&visit.caller, name, scopes).await?;
    } else {
        node.access
            .put_user(
                &visit.caller,
                name,
                login::confirmed_password(&form)?,
                scopes,
            )
            .await?;
    }
    Ok(redirect_to_user(name, "added"))
}

fn redirect_to_user(name: &str, done: &str) -> Response {
    page::see_done(&format!("/settings/users/{}", show::escaped(name)), done)
}

fn find_user(node: &Node, uri: &Uri) -> Result<UserView, Problem> {
    let name = USER_PARAM.extract(uri)?;
    let found = node
        .access
        .users()
        .into_iter()
        .find(|user| user.name == name);
    found.ok_or_else(|| NodeError::NotFound { what: "user", name }.into())
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(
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
    let page = Page::new(&node, &visit, Section::Settings, title);
    page::render(&UserPage {
        page,
        user,
        done,
        link: None,
    })
}

pub async fn new_password(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let user = find_user(&node, &uri)?;
    node.access
        .set_password(&visit.caller, &user.name, login::confirmed_password(&form)?)
        .await?;
    Ok(redirect_to_user(&user.name, "password"))
}

pub async fn change_scopes(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let user = find_user(&node, &uri)?;
    let scopes = settings::scopes(&form)?;

    // Save the groups before the scopes, because admins may remove their own admin scope.
    if let Some(typed) = form.all("groups").next() {
        let groups = typed
            .split(',')
            .map(str::trim)
            .filter(|group| !group.is_empty())
            .map(str::to_owned)
            .collect();
        node.access
            .set_groups(&visit.caller, &user.name, groups)
            .await?;
    }

    // Compare the scopes as sets, because the form's different order would count as a change.
    let has_changed = Scope::ALL
        .iter()
        .any(|scope| scopes.contains(scope) != user.scopes.contains(scope));
    if has_changed {
        node.access
            .set_scopes(&visit.caller, &user.name, scopes)
            .await?;
    }
    Ok(redirect_to_user(&user.name, "scopes"))
}

/// `POST /settings/users/{name}/link`: creates a one-time link, and shows it once.
pub async fn create_link(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, _body) = request.into_parts();
    let user = find_user(&node, &parts.uri)?;
    let created = node
        .access
        .make_link(
            &visit.caller,
            &user.name,
            ringfort_base::limits::SIGN_IN_LINK_TTL,
        )
        .await?;

    let console_url = node
        .configuration
        .now()
        .web
        .console_url
        .clone()
        .unwrap_or_else(|| host::origin(&node, &parts));
    let link = format!("{console_url}/sign-in/link/{}", created.code.reveal());

    let title = format!("User {}", user.name);
    let page = Page::new(&node, &visit, Section::Settings, title);
    page::render(&UserPage {
        page,
        user,
        done: "",
        link: Some((link, created.expires.rfc3339())),
    })
}

pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let user = find_user(&node, &uri)?;
    node.access.remove_user(&visit.caller, &user.name).await?;
    Ok(page::see_done("/settings/users", "removed"))
}
