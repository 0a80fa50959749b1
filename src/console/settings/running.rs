//! `/settings/configuration`: shows and reloads this machine's effective configuration.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{page, show};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::settings::Settings;

/// The path to which a form posts to reload the configuration file.
pub const RELOAD_PATH: &str = "/settings/configuration/reload";

#[derive(Template)]
#[template(path = "settings/configuration.html")]
struct ConfigurationPage {
    page: Page,
    settings: Arc<Settings>,
    may_reload: bool,
    success_message: &'static str,
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    page::render(&ConfigurationPage {
        page: Page::new(&node, &context, Section::Settings, "Configuration"),
        settings: node.configuration.current(),
        may_reload: context.caller.may(Need::Admin),
        success_message: page::success_message(
            &uri,
            &[(
                "read",
                "The file is reloaded. Changes that need a restart are marked.",
            )],
        )?,
    })
}

pub async fn reload(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.config_reloader.reload(&context.caller).await?;
    Ok(page::redirect_with_success(
        "/settings/configuration",
        "read",
    ))
}
