//! `/settings/tokens`: lists, creates and removes the tokens with which devices and programs
//! authenticate.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{form, overview, page, settings, show};
use ringfort_admin::access::TokenView;
use ringfort_base::limits::TTL_MS_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::time::WallTime;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_node::Node;
use ringfort_proto::access::rights::{Area, AreaResource, Rights};
use ringfort_proto::access::scope::Need;
use ringfort_runtime::error::NodeError;

const TOKEN_PARAM: Param = Param::from_pattern(DETAIL_PATH);

/// The route of one token's page.
pub const DETAIL_PATH: &str = "/settings/tokens/{id}";
/// The path to which a form posts to remove a token.
pub const REMOVE_PATH: &str = "/settings/tokens/{id}/remove";

/// The token lifetimes that the form offers, as (form value, label). The first is the default.
pub const LIFETIMES: [(&str, &str); 4] = [
    ("365d", "A year"),
    ("90d", "90 days"),
    ("7d", "A week"),
    ("", "Until it is removed"),
];

/// The maximum number of bucket names that the form lists. A longer list would push the fields
/// below it out of view.
pub const BUCKETS_OFFERED: usize = 30;

#[derive(Template)]
#[template(path = "settings/tokens.html")]
struct TokensPage {
    page: Page,
    tokens: Vec<TokenView>,
    /// The name of the token that was just created.
    new_token_name: String,
    success_message: &'static str,
    secret: Option<Redacted<String>>,
    /// An example command that uses the new token.
    example_command: String,
    buckets: Vec<String>,
    /// One warning for each resource, such as a bucket, that the new token's rights name but that
    /// the token cannot currently access.
    warnings: Vec<String>,
}

#[derive(Template)]
#[template(path = "settings/token.html")]
struct TokenPage {
    page: Page,
    token: TokenView,
}

fn build_tokens_page(node: &Node, context: &RequestContext) -> TokensPage {
    TokensPage {
        page: Page::new(node, context, Section::Settings, "Tokens"),
        tokens: node.access.tokens(),
        new_token_name: String::new(),
        success_message: "",
        secret: None,
        example_command: String::new(),
        buckets: node
            .control
            .buckets()
            .into_iter()
            .map(|(name, _)| name)
            .collect(),
        warnings: Vec::new(),
    }
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let success_message = page::success_message(
        &uri,
        &[(
            "removed",
            "The token is removed; it opens nothing any more.",
        )],
    )?;
    page::render(&TokensPage {
        success_message,
        ..build_tokens_page(&node, &context)
    })
}

/// `POST /settings/tokens`: creates a token, and shows its secret once.
pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let name = form.text("name").to_owned();
    let allowed_resources = form
        .text("only")
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let rights = Rights::new(settings::parse_scopes(&form)?, allowed_resources)
        .map_err(|reason| form::field_error("only", reason))?;

    let (_, secret) = node
        .access
        .add_token(&context.caller, &name, rights.clone(), parse_ttl_ms(&form)?)
        .await?;

    let example_command = example_commands(&node, &rights);
    let warnings = node.control.state().token_warnings(&rights);
    page::render(&TokensPage {
        new_token_name: name,
        secret: Some(secret),
        example_command,
        warnings,
        ..build_tokens_page(&node, &context)
    })
}

/// Returns the lifetime of a new token, or `None` if it never expires. The form has a lifetime
/// drop-down and an optional expiry time (`until`). The expiry time takes precedence, because the
/// drop-down always has a value.
fn parse_ttl_ms(form: &Form) -> Result<Option<u64>, Problem> {
    let Some(expiry_period) = form.period("until")? else {
        let lifetime = form.text("lifetime");
        if lifetime.is_empty() {
            return Ok(None);
        }
        return query::ttl_ms("lifetime", lifetime).map(Some);
    };

    let ttl_ms = expiry_period
        .last_ms
        .saturating_sub(WallTime::now().as_millis());
    if !(1..=TTL_MS_MAX).contains(&ttl_ms) {
        return Err(form::field_error(
            "until",
            "a token must end within the next ten years",
        ));
    }
    Ok(Some(ttl_ms))
}

/// Builds example shell commands that use a new token on its first allowed resource. For a bucket,
/// the example writes a key, and reads it back if the token may read. If the token may not write,
/// the example lists keys instead.
fn example_commands(node: &Node, rights: &Rights) -> String {
    match rights.areas.first().map(Area::resource) {
        Some(AreaResource::Document(name)) => return format!("ringfort document get {name}"),
        Some(AreaResource::Sink(name)) => {
            return format!("ringfort sink pull {name} --into events");
        }
        Some(AreaResource::Bucket(_)) | None => {}
    }

    let buckets = node.control.buckets();
    let first_bucket_name = buckets.first().map_or("BUCKET", |(name, _)| name.as_ref());
    let bucket_and_prefix = rights
        .areas
        .first()
        .map_or_else(|| first_bucket_name.to_owned(), ToString::to_string);
    let (bucket, prefix) = bucket_and_prefix
        .split_once('/')
        .unwrap_or((&bucket_and_prefix, ""));
    let key_path = format!("{bucket}/{}first", show::escaped(prefix));

    let may_read = Need::ReadValues.is_met_by(&rights.scopes);
    if !Need::WriteValues.is_met_by(&rights.scopes) {
        return overview::curl_command(
            node,
            "",
            &format!("{bucket}?limit=3&prefix={}", show::escaped(prefix)),
        );
    }

    let write_command = overview::curl_command(node, "-X PUT -d 'hello' ", &key_path);
    if may_read {
        format!(
            "{write_command}\n{}",
            overview::curl_command(node, "", &key_path)
        )
    } else {
        write_command
    }
}

fn find_token(node: &Node, uri: &Uri) -> Result<TokenView, Problem> {
    let id = TOKEN_PARAM.extract(uri)?;
    let token = node
        .access
        .tokens()
        .into_iter()
        .find(|token| token.id.to_string() == id);
    token.ok_or_else(|| NodeError::not_found("token", id).into())
}

/// `GET /settings/tokens/{id}`: shows a token, and a button to confirm its removal.
pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let token = find_token(&node, &uri)?;
    let title = format!("Token {}", token.name);
    let page = Page::new(&node, &context, Section::Settings, title);
    page::render(&TokenPage { page, token })
}

pub async fn remove(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let token = find_token(&node, &uri)?;
    node.access
        .remove_token(&context.caller, &token.id.to_string())
        .await?;
    Ok(page::redirect_with_success("/settings/tokens", "removed"))
}
