//! `/data/{bucket}/import/{id}`: an import that was begun by a form, while it runs and when it is
//! over. This machine remembers the last ones.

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
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::worker;
use ringfort_transfer::export::table;
use ringfort_transfer::import::{Import, ImportProgress, ImportReport, RowError};

const IMPORT_PARAM: Param = Param::from_pattern("/data/{bucket}/import/{id}");

/// Imports that are remembered.
const KEPT: usize = 8;
/// Rows of each that were not stored, and bytes of their text.
const REJECTED_MAX: usize = 10_000;
/// See [`REJECTED_MAX`].
const REJECTED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Of those so many are on the page.
const SHOWN_MAX: usize = 50;
/// A small file is done before its page is drawn.
const TIMEOUT: Duration = Duration::from_millis(700);

/// The last imports that were begun here.
#[derive(Default)]
pub struct Imports(Mutex<VecDeque<Arc<Job>>>);

struct Job {
    id: u64,
    bucket: String,
    file: String,
    begun: Instant,
    state: Mutex<JobState>,
}

/// How far it has come.
#[derive(Default, Clone)]
struct JobState {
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
    state: JobState,
    /// Rows a second, and seconds to go.
    pace: Option<(u64, u64)>,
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
        self.state.rejected.iter().take(SHOWN_MAX)
    }
}

impl Job {
    fn url(&self) -> String {
        format!("{}/import/{}", data::bucket_url(&self.bucket), self.id)
    }

    fn note(&self, progress: ImportProgress) {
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
    /// Stores the rows of a file that is here. Returns where to watch it.
    pub async fn begin(&self, bucket: &str, file: &str, import: Import) -> String {
        let job = {
            let mut jobs = self.0.lock();
            // A counter would name another import on another machine, or after a restart.
            let id = draw();
            let bucket = bucket.to_owned();
            let file = file.to_owned();
            let job = Arc::new(Job {
                id,
                bucket,
                file,
                begun: time::mono(),
                state: Mutex::default(),
            });
            jobs.push_back(Arc::clone(&job));
            if jobs.len() > KEPT {
                jobs.pop_front();
            }
            job
        };
        let url = job.url();
        let running = worker::spawn("import of a form", async move {
            let (to, mut told) = mpsc::channel(16);
            let listen = async {
                while let Some(progress) = told.recv().await {
                    job.note(progress);
                }
            };
            let (ended, ()) = tokio::join!(import.run(to), listen);
            let ended = ended.map_err(|error| advice::sentence(&error.to_string()));
            job.state.lock().ended = Some((job.begun.elapsed(), ended));
        });
        // It goes on without anybody who waits.
        let _later = tokio::time::timeout(TIMEOUT, running).await;
        url
    }

    fn find(&self, uri: &Uri) -> Result<Arc<Job>, Problem> {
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
    let seconds = job.begun.elapsed().as_secs().max(1);
    let rate = state.done / seconds;
    let template = ImportPage {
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
        pace: (rate > 0).then(|| (rate, state.rows.saturating_sub(state.done) / rate)),
        state,
    };
    std::future::ready(page::render(&template)).await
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
    std::future::ready(Ok((headers, lines).into_response())).await
}
