//! `/settings/configuration`: the configuration in force on this machine.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page::{Answer, Page, Section, Visit};
use crate::{page, show};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::settings::Settings;

/// The action that reloads the configuration file.
pub const RELOAD: &str = "/settings/configuration/reload";

#[derive(Template)]
#[template(path = "settings/configuration.html")]
struct ConfigurationPage {
    page: Page,
    settings: Arc<Settings>,
    may_reload: bool,
    done: &'static str,
}

pub async fn configuration(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    page::render(&ConfigurationPage {
        page: Page::new(&node, &visit, Section::Settings, "Configuration"),
        settings: node.configuration.now(),
        may_reload: visit.caller.may(Need::Admin),
        done: page::done(
            &uri,
            &[(
                "read",
                "The file is reloaded. Changes that need a restart are marked.",
            )],
        )?,
    })
}

pub async fn reload(State(node): State<Node>, visit: Visit) -> Answer {
    node.reloads.reload(&visit.caller).await?;
    Ok(page::see_done("/settings/configuration", "read"))
}
