//! `/data/{bucket}/import/{id}`: the progress and the result of an import that a form started. Each
//! machine remembers its own latest imports.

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
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_base::time;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_runtime::random::draw;
use ringfort_runtime::worker;
use ringfort_transfer::export::table;
use ringfort_transfer::import::{Import, ImportProgress, ImportReport, RowError};

const IMPORT_PARAM: Param = Param::from_pattern("/data/{bucket}/import/{id}");

/// The number of imports that a machine remembers.
const IMPORTS_KEPT_MAX: usize = 8;
/// The number of rejected rows that are kept per import.
const REJECTED_MAX: usize = 10_000;
/// The total size of the rejected rows that are kept per import.
const REJECTED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The number of rejected rows that the page shows.
const REJECTED_SHOWN_MAX: usize = 50;
/// How long the form's response waits, so that a small import is complete on its first page.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);

/// The latest imports that were started on this machine.
#[derive(Default)]
pub struct Imports(Mutex<VecDeque<Arc<ImportJob>>>);

struct ImportJob {
    id: u64,
    bucket: String,
    file: String,
    started: Instant,
    state: Mutex<ImportState>,
}

/// The progress of an import.
#[derive(Default, Clone)]
struct ImportState {
    done: u64,
    rows: u64,
    /// Rows that were not stored, each with its text.
    rejected: Vec<(RowError, String)>,
    bytes: usize,
    ended: Option<(Duration, Result<ImportReport, String>)>,
}

#[derive(Template)]
#[template(path = "data/import.html")]
struct ImportPage {
    page: Page,
    bucket: String,
    bucket_url: String,
    file: String,
    url: String,
    state: ImportState,
    /// The rows per second, and the estimated seconds until the end.
    estimate: Option<(u64, u64)>,
}

impl ImportPage {
    fn percent(&self) -> u64 {
        (self.state.done * 100)
            .checked_div(self.state.rows)
            .unwrap_or(0)
    }

    fn is_download_cut(&self) -> bool {
        self.state.rejected.len() >= REJECTED_MAX || self.state.bytes >= REJECTED_BYTES_MAX
    }

    fn shown(&self) -> impl Iterator<Item = &(RowError, String)> {
        self.state.rejected.iter().take(REJECTED_SHOWN_MAX)
    }
}

impl ImportJob {
    fn url(&self) -> String {
        format!("{}/import/{}", data::bucket_url(&self.bucket), self.id)
    }

    fn record(&self, progress: ImportProgress) {
        let mut state = self.state.lock();
        match progress {
            ImportProgress::Progress { done, rows } => (state.done, state.rows) = (done, rows),
            ImportProgress::Rejected { error, row } => {
                state.bytes += row.len() + error.reason.len();
                if state.rejected.len() < REJECTED_MAX && state.bytes < REJECTED_BYTES_MAX {
                    state.rejected.push((error, row));
                }
            }
        }
    }
}

impl Imports {
    /// Starts storing the rows of an uploaded file. Returns the URL of its progress page.
    pub async fn begin(&self, bucket: &str, file: &str, import: Import) -> String {
        let job = {
            let mut jobs = self.0.lock();
            // A counter would name another import on another machine, or after a restart.
            let id = draw();
            let bucket = bucket.to_owned();
            let file = file.to_owned();
            let job = Arc::new(ImportJob {
                id,
                bucket,
                file,
                started: time::mono(),
                state: Mutex::default(),
            });
            jobs.push_back(Arc::clone(&job));
            if jobs.len() > IMPORTS_KEPT_MAX {
                jobs.pop_front();
            }
            job
        };

        let url = job.url();
        let running = worker::spawn("import of a form", async move {
            let (sender, mut receiver) = mpsc::channel(16);
            let record_progress = async {
                while let Some(progress) = receiver.recv().await {
                    job.record(progress);
                }
            };
            let (ended, ()) = tokio::join!(import.run(sender), record_progress);
            let ended = ended.map_err(|error| advice::sentence(&error.to_string()));
            job.state.lock().ended = Some((job.started.elapsed(), ended));
        });

        // The import continues in the background after the timeout.
        let _may_time_out = tokio::time::timeout(RESPONSE_TIMEOUT, running).await;
        url
    }

    fn find(&self, uri: &Uri) -> Result<Arc<ImportJob>, Problem> {
        let bucket = data::bucket_of(uri)?;
        let id = IMPORT_PARAM.extract(uri)?;

        let jobs = self.0.lock();
        let found = jobs
            .iter()
            .find(|job| job.bucket == bucket && job.id.to_string() == id);
        found.cloned().ok_or_else(|| {
            let detail = "this machine does not know this import: another machine ran it, or this one was restarted. Look at the \
                          keys of the bucket to see what is stored";
            Problem::new(StatusCode::NOT_FOUND, "not_found", detail)
        })
    }
}

pub async fn show(
    State(node): State<Node>,
    Extension(imports): Extension<Arc<Imports>>,
    visit: Visit,
    uri: Uri,
) -> Answer {
    let job = imports.find(&uri)?;
    let state = job.state.lock().clone();
    let seconds = job.started.elapsed().as_secs().max(1);
    let rate = state.done / seconds;

    page::render(&ImportPage {
        page: Page::new(
            &node,
            &visit,
            Section::Data,
            format!("Import of {}", job.file),
        ),
        bucket: job.bucket.clone(),
        bucket_url: data::bucket_url(&job.bucket),
        file: job.file.clone(),
        url: job.url(),
        estimate: (rate > 0).then(|| (rate, state.rows.saturating_sub(state.done) / rate)),
        state,
    })
}

/// `GET /data/{bucket}/import/{id}/errors.csv`: the rows that were not stored, for a spreadsheet.
pub async fn errors(Extension(imports): Extension<Arc<Imports>>, uri: Uri) -> Answer {
    let job = imports.find(&uri)?;

    let mut lines = "\u{feff}line,column,reason,row\r\n".to_owned();
    for (
        RowError {
            line,
            column,
            reason,
        },
        row,
    ) in &job.state.lock().rejected
    {
        let reason = reason.replace('"', "\"\"");
        let row = table::quote_cell(row.trim_end());
        lines.push_str(&format!("{line},{column},\"{reason}\",{row}\r\n"));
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
    Ok((headers, lines).into_response())
}
