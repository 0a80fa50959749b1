//! `/data/{bucket}/import/{id}`: shows the progress and the result of an import that was started
//! from a form. Each machine tracks only the recent imports that it ran, and only in memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::IntoResponse;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::advice;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page};
use ringfort_base::time;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;
use ringfort_transfer::export::table;
use ringfort_transfer::import::{Import, ImportProgress, ImportReport, RowError};

const IMPORT_PARAM: Param = Param::from_pattern("/data/{bucket}/import/{id}");

/// The number of recent imports that a machine holds in memory.
const RECENT_IMPORTS_MAX: usize = 8;
/// The maximum number of rejected rows that are recorded per import.
const REJECTED_ROWS_MAX: usize = 10_000;
/// The limit on the total size of the rejected rows that are recorded per import.
const REJECTED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The number of rejected rows that the page shows.
const REJECTED_SHOWN_MAX: usize = 50;
/// How long the form handler waits for the import before it redirects to the progress page. A small
/// import is then already complete when that page appears.
const WAIT_BEFORE_REDIRECT: Duration = Duration::from_millis(700);

/// The latest imports that were started on this machine.
#[derive(Default)]
pub struct Imports(Mutex<VecDeque<Arc<ImportJob>>>);

struct ImportJob {
    id: u64,
    bucket: String,
    file_name: String,
    started_at: Instant,
    state: Mutex<ImportState>,
}

/// The progress of an import.
#[derive(Default, Clone)]
struct ImportState {
    /// The number of rows processed so far.
    processed_count: u64,
    /// The total number of rows.
    row_count: u64,
    /// The rows that were rejected, each as its error and its original text.
    rejected_rows: Vec<(RowError, String)>,
    rejected_bytes: usize,
    /// The duration and the result, once the import has ended.
    outcome: Option<(Duration, Result<ImportReport, String>)>,
}

#[derive(Template)]
#[template(path = "data/import.html")]
struct ImportPage {
    page: Page,
    bucket: String,
    bucket_url: String,
    file_name: String,
    url: String,
    state: ImportState,
    /// The rate in rows per second, and the estimated remaining seconds. `None` while the rate is
    /// 0.
    rate_and_eta: Option<(u64, u64)>,
}

impl ImportPage {
    fn percent(&self) -> u64 {
        (self.state.processed_count * 100)
            .checked_div(self.state.row_count)
            .unwrap_or(0)
    }

    /// Whether the CSV download omits some rejected rows, because a recording limit was reached.
    fn is_download_truncated(&self) -> bool {
        self.state.rejected_rows.len() >= REJECTED_ROWS_MAX
            || self.state.rejected_bytes >= REJECTED_BYTES_MAX
    }

    fn shown_rejected_rows(&self) -> impl Iterator<Item = &(RowError, String)> {
        self.state.rejected_rows.iter().take(REJECTED_SHOWN_MAX)
    }
}

impl ImportJob {
    fn url(&self) -> String {
        format!("{}/import/{}", data::bucket_url(&self.bucket), self.id)
    }

    fn record_progress(&self, progress: ImportProgress) {
        let mut state = self.state.lock();
        match progress {
            ImportProgress::Progress { done, rows } => {
                (state.processed_count, state.row_count) = (done, rows);
            }
            ImportProgress::Rejected { error, row } => {
                state.rejected_bytes += row.len() + error.reason.len();
                if state.rejected_rows.len() < REJECTED_ROWS_MAX
                    && state.rejected_bytes < REJECTED_BYTES_MAX
                {
                    state.rejected_rows.push((error, row));
                }
            }
        }
    }
}

impl Imports {
    /// Starts storing the rows of an uploaded file. Returns the URL of its progress page.
    pub async fn start_job(&self, bucket: &str, file_name: &str, import: Import) -> String {
        let job = {
            let mut jobs = self.0.lock();
            // The id is random, because a counter would repeat ids on another machine or after a
            // restart.
            let id = random_u64();
            let bucket = bucket.to_owned();
            let file_name = file_name.to_owned();
            let job = Arc::new(ImportJob {
                id,
                bucket,
                file_name,
                started_at: time::mono(),
                state: Mutex::default(),
            });
            jobs.push_back(Arc::clone(&job));
            if jobs.len() > RECENT_IMPORTS_MAX {
                jobs.pop_front();
            }
            job
        };

        let url = job.url();
        let import_task = worker::spawn("import of a form", async move {
            let (sender, mut receiver) = mpsc::channel(16);
            let receive_progress = async {
                while let Some(progress) = receiver.recv().await {
                    job.record_progress(progress);
                }
            };
            let (result, ()) = tokio::join!(import.run(sender), receive_progress);
            let result = result.map_err(|error| advice::sentence(&error.to_string()));
            job.state.lock().outcome = Some((job.started_at.elapsed(), result));
        });

        // The import continues in the background after the timeout.
        let _timeout_result = tokio::time::timeout(WAIT_BEFORE_REDIRECT, import_task).await;
        url
    }

    fn find(&self, uri: &Uri) -> Result<Arc<ImportJob>, Problem> {
        let bucket = data::bucket_from_uri(uri)?;
        let id = IMPORT_PARAM.extract(uri)?;

        let jobs = self.0.lock();
        let matching_job = jobs
            .iter()
            .find(|job| job.bucket == bucket && job.id.to_string() == id);
        matching_job.cloned().ok_or_else(|| {
            let detail = "this machine does not know this import: another machine ran it, or this one was restarted. Look at the \
                          keys of the bucket to see what is stored";
            Problem::new(StatusCode::NOT_FOUND, "not_found", detail)
        })
    }
}

pub async fn show(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    context: RequestContext,
    uri: Uri,
) -> HandlerResult {
    let job = imports.find(&uri)?;
    let state = job.state.lock().clone();
    let elapsed_s = job.started_at.elapsed().as_secs().max(1);
    let rows_per_s = state.processed_count / elapsed_s;

    page::render(&ImportPage {
        page: Page::new(
            &node,
            &context,
            Section::Data,
            format!("Import of {}", job.file_name),
        ),
        bucket: job.bucket.clone(),
        bucket_url: data::bucket_url(&job.bucket),
        file_name: job.file_name.clone(),
        url: job.url(),
        rate_and_eta: (rows_per_s > 0).then(|| {
            (
                rows_per_s,
                state.row_count.saturating_sub(state.processed_count) / rows_per_s,
            )
        }),
        state,
    })
}

/// `GET /data/{bucket}/import/{id}/errors.csv`: downloads the rejected rows as CSV, for a
/// spreadsheet.
pub async fn download_rejected_rows(
    Extension(imports): Extension<Arc<Imports>>,
    uri: Uri,
) -> HandlerResult {
    let job = imports.find(&uri)?;

    let mut csv = "\u{feff}line,column,reason,row\r\n".to_owned();
    for (
        RowError {
            line,
            column,
            reason,
        },
        row,
    ) in &job.state.lock().rejected_rows
    {
        let reason = reason.replace('"', "\"\"");
        let row = table::quote_for_spreadsheet(row.trim_end());
        csv.push_str(&format!("{line},{column},\"{reason}\",{row}\r\n"));
    }

    let headers = [
        (
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/csv; charset=utf-8"),
        ),
        (
            header::CONTENT_DISPOSITION,
            HeaderValue::from_static("attachment; filename=\"import-errors.csv\""),
        ),
    ];
    Ok((headers, csv).into_response())
}
