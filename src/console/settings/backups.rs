//! `/settings/backups`: sets up and lists the automatic backups of all machines, downloads a
//! backup, and restores one.

use crate::advice;
use crate::form;
use crate::form::Form;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_backup::coverage::{CoverageState, CoverageView};
use ringfort_backup::view::MachineBackups;

use super::shared::{SaveResult, SettingsForms};
use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::Upload;
use ringfort_backup::restore::listed::{DetachedRestore, quietly};
use ringfort_backup::restore::{RestoreOptions, RestoreReport};
use ringfort_backup::s3::S3Backup;
use ringfort_base::redact::Redacted;
use ringfort_http::attachment;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::control::copy::RestoredCopy;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

pub const PATH: &str = "/settings/backups";
pub const DOWNLOAD: &str = "/settings/backups/download";
pub const PROGRESS: &str = "/settings/backups/progress";

#[derive(Template)]
#[template(path = "settings/backups.html")]
pub(super) struct BackupsPage {
    page: Page,
    forms: SettingsForms,
    machines: Vec<MachineBackups>,
    restored: Option<RestoreReport>,
    /// `None` if S3 is not set up, or cannot be listed.
    in_s3: Option<Vec<S3Backup>>,
    s3_failure: Option<String>,
    s3_notes: Vec<String>,
    coverage: CoverageView,
    has_restore_result: bool,
    copy: Option<RestoredCopy>,
}

#[derive(Template)]
#[template(path = "settings/backup_progress.html")]
struct ProgressPage {
    page: Page,
    machines: Vec<MachineBackups>,
    is_running: bool,
    restored: Option<RestoreReport>,
    /// Why the last restore has failed.
    failure: Option<String>,
}

impl BackupsPage {
    pub(super) async fn of(node: &Node, visit: &Visit, forms: SettingsForms) -> Self {
        // The settings forms already name the machines that do not respond.
        let ((machines, _), listed) = tokio::join!(
            node.backups.cluster_status(),
            Box::pin(node.s3_backups.list())
        );
        let (listing, s3_failure) = match listed {
            Ok(listing) => (listing, node.s3_backups.failure()),
            Err(error) => (None, Some(error.to_string())),
        };
        let (in_s3, s3_notes) = listing
            .map(|listing| (listing.backups, listing.notes))
            .unzip();

        Self {
            in_s3,
            coverage: node.backups.coverage(),
            s3_failure,
            s3_notes: s3_notes.unwrap_or_default(),
            has_restore_result: matches!(
                node.backups.detached_restore(),
                Some(DetachedRestore::Ended(_))
            ),
            copy: node.control.state().sections.restored_copy.clone(),
            page: Page::new(node, visit, Section::Settings, "Backups"),
            forms,
            machines,
            restored: None,
        }
    }

    fn coverage_kind(&self) -> &'static str {
        match self.coverage.state {
            CoverageState::Recent => "ok",
            CoverageState::Off | CoverageState::Missing => "warn",
            CoverageState::Empty | CoverageState::Pending => "info",
        }
    }

    fn has_listed_backups(&self) -> bool {
        self.in_s3.iter().any(|all| !all.is_empty())
            || self
                .machines
                .iter()
                .any(|machine| !machine.backups.is_empty())
    }

    /// Returns the download URL of a backup on this machine. Backups on other machines get none,
    /// because a machine serves only its own files and the browser is signed in only on this one.
    fn link(&self, machine: &MachineBackups, file: &str) -> Option<String> {
        (machine.machine == self.page.node).then(|| format!("{DOWNLOAD}?name={file}"))
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let forms = SettingsForms::of(&node, &visit, PATH, SaveResult::of(&uri)?).await;
    page::render(&BackupsPage::of(&node, &visit, forms).await)
}

/// Downloads the stored backup that `?name=` names, or else a new one. Unlike in the API, a refusal
/// is shown on the page.
pub async fn download(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let (name, chunks) = if let Some(name) = Query::parse(&uri, &["name"])?.text("name")? {
        (
            name.to_owned(),
            node.backups.read(&visit.caller, name).await?,
        )
    } else {
        let backup = node.backups.start_backup(&visit.caller).await?;
        (backup.name, backup.pieces)
    };

    Ok(attachment::stream(
        &name,
        "application/octet-stream",
        chunks,
    ))
}

pub async fn progress(State(node): State<Node>, visit: Visit) -> Answer {
    let detached = node.backups.detached_restore();
    let (machines, _) = node.backups.cluster_status().await;
    let is_running = matches!(detached, Some(DetachedRestore::Running))
        || machines.iter().any(|machine| !machine.running.is_empty());

    let (restored, failure) = match detached {
        Some(DetachedRestore::Ended(Ok(report))) => (Some(report), None),
        Some(DetachedRestore::Ended(Err(error))) => {
            (None, Some(advice::sentence(&error.to_string())))
        }
        Some(DetachedRestore::Running) | None => (None, None),
    };

    let page = Page::live(&node, &visit, Section::Settings, "Backups");
    page::render(&ProgressPage {
        page,
        machines,
        is_running,
        restored,
        failure,
    })
}

pub async fn restore(State(node): State<Node>, visit: Visit, form: Form, upload: Upload) -> Answer {
    let text = |name| form.given(name).map(str::to_owned);
    let options = RestoreOptions {
        bucket: text("bucket"),
        called: text("as"),
        replace: text("replace").is_some(),
        promote: text("promote").is_some(),
        without_app: text("without_app").is_some(),
        without: RestoreOptions::parse_bucket_names(form.text("without")),
        hold_app: text("hold_app").is_some(),
        key: text("key").map(Redacted::new),
        encrypted_to: Vec::new(),
    };

    if let Some(name) = text("listed") {
        if !upload.file_name().is_empty() {
            return Err(form::invalid("listed", "choose either a listed backup or a file").into());
        }
        node.backups.restore_detached(restore_listed(
            node.clone(),
            visit.caller.clone(),
            name,
            options,
        ))?;
        return Ok(page::see_other(PROGRESS));
    }

    let restore = node
        .backups
        .begin_restore(&visit.caller, options, upload.file())
        .await?;
    let report = Box::pin(quietly(|progress| restore.run(progress))).await?;

    let forms = SettingsForms::of(&node, &visit, PATH, SaveResult::default()).await;
    page::render(&BackupsPage {
        restored: Some(report),
        ..BackupsPage::of(&node, &visit, forms).await
    })
}

/// Restores a backup from the page's list. `listed` is the name of a machine's backup, or
/// `s3/NAME`.
async fn restore_listed(
    node: Node,
    caller: Caller,
    listed: String,
    options: RestoreOptions,
) -> Result<RestoreReport, NodeError> {
    match listed.strip_prefix("s3/") {
        Some(name) => {
            Box::pin(quietly(|progress| {
                node.s3_backups.restore(&caller, name, options, progress)
            }))
            .await
        }
        None => {
            Box::pin(quietly(|progress| {
                node.backups
                    .restore_listed(&caller, &listed, options, progress)
            }))
            .await
        }
    }
}

pub async fn promote(State(node): State<Node>, visit: Visit) -> Answer {
    node.backups.promote(&visit.caller).await?;
    Ok(page::see_other(PATH))
}
