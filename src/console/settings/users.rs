//! `/settings/users`: people who sign in.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{form, login, page, settings, show};
use ringfort_admin::access::users::UserView;
use ringfort_base::redact::Redacted;
use ringfort_http::host;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Scope;
use ringfort_runtime::error::NodeError;

const USER_PARAM: Param = Param::from_pattern(ONE);

/// One user's page, as axum matches it.
pub const ONE: &str = "/settings/users/{name}";
/// Gives it another password.
pub const PASSWORD: &str = "/settings/users/{name}/password";
/// Changes what it may do.
pub const SCOPES: &str = "/settings/users/{name}/scopes";
/// Makes a one-time link for it.
pub const LINK: &str = "/settings/users/{name}/link";
/// Removes it.
pub const REMOVE: &str = "/settings/users/{name}/remove";

/// What people may do; `device:*` is for devices.
pub const FOR_PEOPLE: [Scope; 7] =
    [Scope::Admin, Scope::Data, Scope::DataRead, Scope::Operate, Scope::Support, Scope::App, Scope::AppRead];

#[derive(Template)]
#[template(path = "settings/users.html")]
struct Users {
    page: Page,
    users: Vec<UserView>,
    name: String,
    ticked: Vec<Scope>,
    wrong: String,
    done: &'static str,
}

#[derive(Template)]
#[template(path = "settings/user.html")]
struct OneUser {
    page: Page,
    user: UserView,
    wrong: String,
    done: &'static str,
    link: String,
    link_until: String,
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(&uri, &[("removed", "The user is removed and signed out everywhere.")])?;
    let page = Page::new(&node, &visit, Section::Settings, "Users");
    let users =
        Users { page, users: node.access.users(), name: String::new(), ticked: Vec::new(), wrong: String::new(), done };
    std::future::ready(page::render(&users)).await
}

pub async fn add(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let form = Form::read(&node, &parts.headers, body, form::SMALL_BYTES_MAX).await?;
    let Err(problem) = try_add(&node, &visit, &form).await else {
        return Ok(page::see_other(&format!("/settings/users/{}?done=added", show::escaped(form.text("name")))));
    };
    let page = Page::new(&node, &visit, Section::Settings, "Users");
    let name = form.text("name").to_owned();
    let ticked = form.all("scope").filter_map(Scope::parse).collect();
    let wrong = show::sentence(&problem.detail);
    page::render_refused(&problem, &Users { page, users: node.access.users(), name, ticked, wrong, done: "" })
}

async fn try_add(node: &Node, visit: &Visit, form: &Form) -> Result<(), Problem> {
    let name = form.text("name");
    if node.access.users().iter().any(|user| user.name == name) {
        let detail = format!("there is a user `{name}` already; nothing was changed");
        return Err(Problem::unprocessable("taken", detail));
    }
    let scopes = settings::scopes(form)?;
    // Without a password it signs in with one-time links only.
    if form.text("password").is_empty() && form.text("again").is_empty() {
        node.access.set_scopes(&visit.caller, name, scopes).await?;
    } else {
        node.access.put_user(&visit.caller, name, login::repeated(form)?, scopes).await?;
    }
    Ok(())
}

fn one(node: &Node, uri: &Uri) -> Result<UserView, Problem> {
    let name = USER_PARAM.extract(uri)?;
    let found = node.access.users().into_iter().find(|user| user.name == name);
    found.ok_or_else(|| NodeError::NotFound { what: "user", name }.into())
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(
        &uri,
        &[
            ("added", "The user is added."),
            ("password", "The password is changed, and the user signed out everywhere."),
            ("scopes", "The rights of this user are saved. They apply at once."),
        ],
    )?;
    let user = one(&node, &uri)?;
    let page = Page::new(&node, &visit, Section::Settings, format!("User {}", user.name));
    let link = String::new();
    let link_until = String::new();
    std::future::ready(page::render(&OneUser { page, user, wrong: String::new(), done, link, link_until })).await
}

fn again(node: &Node, visit: &Visit, user: UserView, problem: &Problem) -> Answer {
    let page = Page::new(node, visit, Section::Settings, format!("User {}", user.name));
    let wrong = show::sentence(&problem.detail);
    let link = String::new();
    let link_until = String::new();
    page::render_refused(problem, &OneUser { page, user, wrong, done: "", link, link_until })
}

pub async fn new_password(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let form = Form::read(&node, &parts.headers, body, form::SMALL_BYTES_MAX).await?;
    let user = one(&node, &parts.uri)?;
    let changed = match login::repeated(&form) {
        Ok(password) => change_password(&node, &visit, &user, password).await,
        Err(problem) => Err(problem),
    };
    match changed {
        Ok(()) => Ok(page::see_other(&format!("/settings/users/{}?done=password", show::escaped(&user.name)))),
        Err(problem) => again(&node, &visit, user, &problem),
    }
}

async fn change_password(
    node: &Node,
    visit: &Visit,
    user: &UserView,
    password: Redacted<String>,
) -> Result<(), Problem> {
    Ok(node.access.set_password(&visit.caller, &user.name, password).await?)
}

pub async fn change_scopes(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let form = Form::read(&node, &parts.headers, body, form::SMALL_BYTES_MAX).await?;
    let user = one(&node, &parts.uri)?;
    match save_rights(&node, &visit, &user, &form).await {
        Ok(()) => Ok(page::see_other(&format!("/settings/users/{}?done=scopes", show::escaped(&user.name)))),
        Err(problem) => again(&node, &visit, user, &problem),
    }
}

async fn save_rights(node: &Node, visit: &Visit, user: &UserView, form: &Form) -> Result<(), Problem> {
    let scopes = settings::scopes(form)?;

    // Before the scopes, because admins may demote themselves.
    if let Some(typed) = form.all("groups").next() {
        let groups = typed.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect();
        node.access.set_groups(&visit.caller, &user.name, groups).await?;
    }

    // The form has its own order of scopes, which would count as a change.
    if Scope::ALL.iter().any(|it| scopes.contains(it) != user.scopes.contains(it)) {
        node.access.set_scopes(&visit.caller, &user.name, scopes).await?;
    }
    Ok(())
}

/// `POST /settings/users/{name}/link`: the page shows it once.
pub async fn make_link(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, _body) = request.into_parts();
    let user = one(&node, &parts.uri)?;
    let made = node.access.make_link(&visit.caller, &user.name, ringfort_base::limits::SIGN_IN_LINK_TTL).await?;
    let console = node.configuration.now().web.console_url.clone().unwrap_or_else(|| host::origin(&node, &parts));
    let link = format!("{console}/sign-in/link/{}", made.code.reveal());
    let page = Page::new(&node, &visit, Section::Settings, format!("User {}", user.name));
    let link_until = made.expires.rfc3339();
    page::render(&OneUser { page, user, wrong: String::new(), done: "", link, link_until })
}

pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let user = one(&node, &uri)?;
    match node.access.remove_user(&visit.caller, &user.name).await {
        Ok(()) => Ok(page::see_other("/settings/users?done=removed")),
        Err(error) => again(&node, &visit, user, &error.into()),
    }
}
