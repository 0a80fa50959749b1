//! `/settings/backups`: a backup now, those that this node made by itself, and the way back.

use askama::Template;
use axum::extract::{Request, State};

use crate::data::upload::without_flags;
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::Upload;
use crate::{page, show};
use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::body;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_node::kv::backup::BackupFile;
use ringfort_node::kv::backup::restore::{RestoreOptions, RestoreReport};

#[derive(Template)]
#[template(path = "settings/backups.html")]
struct Backups {
    page: Page,
    /// None: this node makes none by itself.
    kept: Option<Vec<BackupFile>>,
    restored: Option<RestoreReport>,
    wrong: String,
}

async fn draw(node: &Node, visit: &Visit) -> Result<Backups, Problem> {
    let page = Page::new(node, visit, Section::Settings, "Backups");
    Ok(Backups { page, kept: node.backups().list().await?, restored: None, wrong: String::new() })
}

/// `GET /settings/backups`.
pub async fn show(State(node): State<Node>, visit: Visit) -> Answer {
    page::render(&draw(&node, &visit).await?)
}

/// `POST /settings/backups/restore`.
pub async fn restore(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let mut upload = Upload::begin(&parts.headers, body::stream(body, IMPORT_STALL_TIMEOUT))?;
    let fields = upload.fields().await?;
    let text = |name: &str| Some(fields.text(name).to_owned()).filter(|text| !text.is_empty());
    let options = RestoreOptions { bucket: text("bucket"), called: text("as") };
    let restored = match node.backups().begin_restore(&visit.caller, options, upload.file()).await {
        Ok(restore) => restore.finish().await,
        Err(error) => Err(error),
    };
    let page = draw(&node, &visit).await?;
    match restored {
        Ok(report) => page::render(&Backups { restored: Some(report), ..page }),
        Err(error) => {
            let wrong = show::sentence(&without_flags(&error.to_string()));
            page::render_refused(&Problem::from(error), &Backups { wrong, ..page })
        }
    }
}
