//! `/settings/tokens`: what devices and programs show with each request.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{form, overview, page, settings, show};
use ringfort_admin::access::TokenView;
use ringfort_base::limits::TTL_MS_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::time::WallTime;
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_node::Node;
use ringfort_proto::access::rights::{Area, Rights, Subject};
use ringfort_runtime::error::NodeError;

use ringfort_http::path::Param;
use ringfort_proto::access::scope::Need;

const TOKEN_PARAM: Param = Param::from_pattern(ONE);

/// One token's page, as axum matches it.
pub const ONE: &str = "/settings/tokens/{id}";
/// Removes it.
pub const REMOVE: &str = "/settings/tokens/{id}/remove";

/// How long a token may be good for, in words of the form; the first is the choice unless another
/// is made.
pub const LIFETIMES: [(&str, &str); 4] = [
    ("365d", "A year"),
    ("90d", "90 days"),
    ("7d", "A week"),
    ("", "Until it is removed"),
];

/// Buckets that the form names: more would bury the fields below.
pub const BUCKETS_OFFERED: usize = 30;

#[derive(Template)]
#[template(path = "settings/tokens.html")]
struct Tokens {
    page: Page,
    tokens: Vec<TokenView>,
    /// Of the token that was just made.
    name: String,
    done: &'static str,
    secret: Option<Redacted<String>>,
    /// A command that uses it.
    try_it: String,
    buckets: Vec<String>,
    /// Of what the new token names and does not open.
    warnings: Vec<String>,
}

#[derive(Template)]
#[template(path = "settings/token.html")]
struct OneToken {
    page: Page,
    token: TokenView,
}

fn blank(node: &Node, visit: &Visit) -> Tokens {
    Tokens {
        page: Page::new(node, visit, Section::Settings, "Tokens"),
        tokens: node.access.tokens(),
        name: String::new(),
        done: "",
        secret: None,
        try_it: String::new(),
        buckets: node
            .control
            .buckets()
            .into_iter()
            .map(|(name, _)| name)
            .collect(),
        warnings: Vec::new(),
    }
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let done = page::done(
        &uri,
        &[(
            "removed",
            "The token is removed; it opens nothing any more.",
        )],
    )?;
    std::future::ready(page::render(&Tokens {
        done,
        ..blank(&node, &visit)
    }))
    .await
}

/// `POST /settings/tokens`: the page shows the secret once.
pub async fn add(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let name = form.text("name").to_owned();
    let only = form
        .text("only")
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let rights = Rights::new(settings::scopes(&form)?, only)
        .map_err(|reason| form::invalid("only", reason))?;
    let (_, secret) = node
        .access
        .add_token(&visit.caller, &name, rights.clone(), ttl_ms(&form)?)
        .await?;

    let try_it = first_use(&node, &rights);
    let warnings = node.control.state().warnings_of_token(&rights);
    page::render(&Tokens {
        name,
        secret: Some(secret),
        try_it,
        warnings,
        ..blank(&node, &visit)
    })
}

/// A time wins over the list of lifetimes, in which something is always chosen.
fn ttl_ms(form: &Form) -> Result<Option<u64>, Problem> {
    let Some(until) = form.period("until")? else {
        let lifetime = form.text("lifetime");
        return (!lifetime.is_empty())
            .then(|| query::ttl_ms("lifetime", lifetime))
            .transpose();
    };
    let ttl_ms = until.last_ms.saturating_sub(WallTime::now().as_millis());
    if !(1..=TTL_MS_MAX).contains(&ttl_ms) {
        return Err(form::invalid(
            "until",
            "a token must end within the next ten years",
        ));
    }
    Ok(Some(ttl_ms))
}

/// Stores a value where the token may, and reads it; one that only reads lists keys.
fn first_use(node: &Node, rights: &Rights) -> String {
    match rights.only.first().map(Area::subject) {
        Some(Subject::Document(name)) => return format!("ringfort document get {name}"),
        Some(Subject::Sink(name)) => return format!("ringfort sink pull {name} --into events"),
        Some(Subject::Bucket(_)) | None => {}
    }
    let buckets = node.control.buckets();
    let first = buckets.first().map_or("BUCKET", |(name, _)| name.as_ref());
    let place = rights
        .only
        .first()
        .map_or_else(|| first.to_owned(), ToString::to_string);
    let (bucket, begin) = place.split_once('/').unwrap_or((&place, ""));
    let key = format!("{bucket}/{}first", show::escaped(begin));
    let reads = Need::ReadValues.met_by(&rights.scopes);
    if !Need::WriteValues.met_by(&rights.scopes) {
        return overview::command(
            node,
            "",
            &format!("{bucket}?limit=3&prefix={}", show::escaped(begin)),
        );
    }
    let write = overview::command(node, "-X PUT -d 'hello' ", &key);
    if reads {
        format!("{write}\n{}", overview::command(node, "", &key))
    } else {
        write
    }
}

fn one(node: &Node, uri: &Uri) -> Result<TokenView, Problem> {
    let id = TOKEN_PARAM.extract(uri)?;
    let found = node
        .access
        .tokens()
        .into_iter()
        .find(|token| token.id.to_string() == id);
    found.ok_or_else(|| {
        NodeError::NotFound {
            what: "token",
            name: id,
        }
        .into()
    })
}

/// `GET /settings/tokens/{id}`: asks before it is removed.
pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let token = one(&node, &uri)?;
    let page = Page::new(
        &node,
        &visit,
        Section::Settings,
        format!("Token {}", token.name),
    );
    std::future::ready(page::render(&OneToken { page, token })).await
}

pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let token = one(&node, &uri)?;
    node.access
        .remove_token(&visit.caller, &token.id.to_string())
        .await?;
    Ok(page::see_other("/settings/tokens?done=removed"))
}
