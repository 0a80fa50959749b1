//! `/settings/backups`: configures automatic backups, lists the backups of all machines, and
//! downloads or restores a backup.

use crate::advice;
use crate::form;
use crate::form::Form;
use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_backup::chain::catalog::RestorableSpan;
use ringfort_backup::coverage::{CoverageState, CoverageView};
use ringfort_backup::view::MachineBackups;

use super::shared::{SaveResult, SettingsForms};
use crate::page;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::upload::Upload;
use ringfort_backup::restore::listed::{BackgroundRestore, without_progress};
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
pub const DOWNLOAD_PATH: &str = "/settings/backups/download";
pub const PROGRESS_PATH: &str = "/settings/backups/progress";

#[derive(Template)]
#[template(path = "settings/backups.html")]
pub(super) struct BackupsPage {
    page: Page,
    forms: SettingsForms,
    machines: Vec<MachineBackups>,
    restore_report: Option<RestoreReport>,
    /// `None` if S3 is not set up, or cannot be listed.
    s3_backups: Option<Vec<S3Backup>>,
    s3_failure: Option<String>,
    s3_notes: Vec<String>,
    /// Whether the cluster has a recent backup.
    coverage: CoverageView,
    /// The periods of time to which the cluster can be restored.
    spans: Vec<RestorableSpan>,
    has_restore_result: bool,
    /// Set while this cluster is a copy that was restored from another cluster's backup. Cleared
    /// when an admin promotes the copy to replace the original cluster.
    restored_copy: Option<RestoredCopy>,
}

#[derive(Template)]
#[template(path = "settings/backup_progress.html")]
struct ProgressPage {
    page: Page,
    machines: Vec<MachineBackups>,
    is_running: bool,
    restore_report: Option<RestoreReport>,
    /// The error of the last restore, if it failed.
    failure: Option<String>,
}

impl BackupsPage {
    pub(super) async fn load(node: &Node, context: &RequestContext, forms: SettingsForms) -> Self {
        // `cluster_status` also returns the unresponsive machines. Ignore them, because the
        // settings forms on this page already list them.
        let ((machines, _), s3_result, spans) = tokio::join!(
            node.backups.cluster_status(),
            Box::pin(node.s3_backups.list()),
            Box::pin(node.backups.restorable_spans())
        );
        let (listing, s3_failure) = match s3_result {
            Ok(listing) => (listing, node.s3_backups.upload_failure()),
            Err(error) => (None, Some(error.to_string())),
        };
        let (s3_backups, s3_notes) = listing
            .map(|listing| (listing.backups, listing.notes))
            .unzip();

        Self {
            s3_backups,
            coverage: node.backups.coverage(),
            spans: spans.spans,
            s3_failure,
            s3_notes: s3_notes.unwrap_or_default(),
            has_restore_result: matches!(
                node.backups.background_restore(),
                Some(BackgroundRestore::Ended(_))
            ),
            restored_copy: node.control.state().sections.restored_copy.clone(),
            page: Page::new(node, context, Section::Settings, "Backups"),
            forms,
            machines,
            restore_report: None,
        }
    }

    fn coverage_css_class(&self) -> &'static str {
        match self.coverage.state {
            CoverageState::Recent => "ok",
            CoverageState::Off | CoverageState::Missing => "warn",
            CoverageState::Empty | CoverageState::Pending => "info",
        }
    }

    fn has_listed_backups(&self) -> bool {
        self.s3_backups.iter().any(|backups| !backups.is_empty())
            || self
                .machines
                .iter()
                .any(|machine| !machine.backups.is_empty())
    }

    /// Returns the download URL of a backup, or `None` if the backup is on another machine. Each
    /// machine serves only its own files, and the browser is signed in only on this machine.
    fn download_url(&self, machine: &MachineBackups, file_name: &str) -> Option<String> {
        (machine.machine == self.page.node).then(|| format!("{DOWNLOAD_PATH}?name={file_name}"))
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let forms = SettingsForms::load(&node, &context, PATH, SaveResult::from_uri(&uri)?).await;
    page::render(&BackupsPage::load(&node, &context, forms).await)
}

/// Downloads the stored backup that `?name=` selects, or a new backup if the parameter is missing.
/// Unlike the API endpoint, this handler reports errors on a console page.
pub async fn download(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let (name, chunks) = if let Some(name) = Query::parse(&uri, &["name"])?.text("name")? {
        (
            name.to_owned(),
            node.backups
                .stream_backup_file(&context.caller, name)
                .await?,
        )
    } else {
        let backup = node.backups.start_backup(&context.caller).await?;
        (backup.name, backup.chunks)
    };

    Ok(attachment::stream_as_download(
        &name,
        "application/octet-stream",
        chunks,
    ))
}

pub async fn show_progress(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let background_restore = node.backups.background_restore();
    let (machines, _) = node.backups.cluster_status().await;
    let is_running = matches!(background_restore, Some(BackgroundRestore::Running))
        || machines.iter().any(|machine| !machine.running.is_empty());

    let (restore_report, failure) = match background_restore {
        Some(BackgroundRestore::Ended(Ok(report))) => (Some(report), None),
        Some(BackgroundRestore::Ended(Err(error))) => {
            (None, Some(advice::sentence(&error.to_string())))
        }
        Some(BackgroundRestore::Running) | None => (None, None),
    };

    let page = Page::live(&node, &context, Section::Settings, "Backups");
    page::render(&ProgressPage {
        page,
        machines,
        is_running,
        restore_report,
        failure,
    })
}

pub async fn restore(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
    upload: Upload,
) -> HandlerResult {
    let field_value = |name| form.non_empty(name).map(str::to_owned);
    let options = RestoreOptions {
        bucket: field_value("bucket"),
        new_name: field_value("as"),
        replaces_existing: field_value("replace").is_some(),
        promotes_cluster: field_value("promote").is_some(),
        skips_app: field_value("without_app").is_some(),
        excluded_buckets: RestoreOptions::parse_bucket_names(form.text("without")),
        suspends_app: field_value("hold_app").is_some(),
        key_file_text: field_value("key").map(Redacted::new),
        public_keys: Vec::new(),
    };

    if let Some(name) = field_value("listed") {
        if !upload.file_name().is_empty() {
            return Err(
                form::field_error("listed", "choose either a listed backup or a file").into(),
            );
        }
        node.backups.restore_in_background(restore_listed_backup(
            node.clone(),
            context.caller.clone(),
            name,
            options,
        ))?;
        return Ok(page::see_other(PROGRESS_PATH));
    }

    let restore = node
        .backups
        .begin_restore(&context.caller, options, upload.stream_file())
        .await?;
    let report = Box::pin(without_progress(|progress| restore.run(progress))).await?;

    let forms = SettingsForms::load(&node, &context, PATH, SaveResult::default()).await;
    page::render(&BackupsPage {
        restore_report: Some(report),
        ..BackupsPage::load(&node, &context, forms).await
    })
}

/// Restores a backup that the page lists. `backup_name` is the name of a backup on a machine, or
/// `s3/NAME` for a backup in S3.
async fn restore_listed_backup(
    node: Node,
    caller: Caller,
    backup_name: String,
    options: RestoreOptions,
) -> Result<RestoreReport, NodeError> {
    match backup_name.strip_prefix("s3/") {
        Some(name) => {
            Box::pin(without_progress(|progress| {
                node.s3_backups.restore(&caller, name, options, progress)
            }))
            .await
        }
        None => {
            Box::pin(without_progress(|progress| {
                node.backups
                    .restore_from_backup_dir(&caller, &backup_name, options, progress)
            }))
            .await
        }
    }
}

pub async fn promote(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    node.backups.promote(&context.caller).await?;
    Ok(page::see_other(PATH))
}
