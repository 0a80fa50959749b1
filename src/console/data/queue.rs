//! The page of a queue bucket. It shows the job counts, a form for a new job, and a list of jobs
//! selected by `ListKind`.
//!
//! A *dead* job is one that is no longer retried. A *group* is a set of jobs that run in order.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;

use crate::curves::{ChartBuilder, Charts};
use crate::form::Form;
use crate::page::Refused;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_base::search::Phrase;
use ringfort_diagnostics::history::series::Range;
use ringfort_features::queues::orders::{JobSelection, JobsChanged};
use ringfort_features::queues::view::{DeathCause, JobState};
use ringfort_features::queues::view::{JobView, QueueView, guess_content_type};
use ringfort_http::problem::Problem;
use ringfort_http::query;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::kv::key::Key;
use ringfort_proto::queue::JOB_BYTES_MAX;
use ringfort_proto::queue::id::JobId;
use ringfort_proto::queue::options::JobOptions;
use ringfort_proto::queue::step::JobCommand;
use ringfort_runtime::control::edits::ManualEditKind;
use ringfort_runtime::random::random_u64;

pub const PUT_JOB_PATH: &str = "/data/{bucket}/put-job";
pub const CHANGE_JOBS_PATH: &str = "/data/{bucket}/jobs";

/// The size limit of a submitted form. It fits the largest job with every byte percent-encoded,
/// plus the form's other fields.
pub const FORM_BYTES_MAX: usize = 8 * JOB_BYTES_MAX;

/// The target number of jobs per page. A listing's limit counts groups, not jobs, so a listing with
/// too many jobs is requested again with fewer groups.
const PAGE_JOBS_TARGET: usize = 40;

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("made", "The queue is made."),
    ("put", "The job is in the queue."),
    ("retry", "Retried. A job that fails again returns here."),
    ("retry_now", "The job waits no longer."),
    ("drop", "Dropped."),
    ("cancel", "Cancelled."),
];

#[derive(Template)]
#[template(path = "data/queue.html")]
pub(crate) struct QueuePage {
    page: Page,
    bucket: String,
    url: String,
    counts: QueueView,
    charts: Charts,
    list_kind: ListKind,
    /// The group whose jobs are listed, or empty.
    group: String,
    jobs: Vec<JobView>,
    /// Suggestions to show if no group is named exactly `group`: the group names that contain that
    /// text. The flag is true if there may be more such names.
    similar_groups: (BTreeSet<String>, bool),
    first_page_url: Option<String>,
    next_page_url: Option<String>,
    /// The success message to display, or empty.
    success_message: &'static str,
    /// Ensures that submitting the form twice adds only one job.
    idempotency_key: String,
}

/// Which jobs the page lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListKind {
    Waiting,
    Dead,
    Group,
}

impl ListKind {
    fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Dead => "dead",
            Self::Group => "",
        }
    }
}

/// Handles `GET /data/{bucket}` if the bucket is a queue.
pub async fn show(
    node: &Node,
    context: &RequestContext,
    uri: &Uri,
    bucket: String,
) -> HandlerResult {
    let query = Query::parse(uri, &["show", "group", "find", "after", "done"])?;
    let group = query.text_or_empty("group")?;
    let after = query.text("after")?;
    let queue = node.queues.find_queue(&bucket).await?;
    let counts = node.queues.queue_view(&queue).await?;
    let list_kind = match query.text_or_empty("show")? {
        _ if !group.is_empty() => ListKind::Group,
        "waiting" => ListKind::Waiting,
        "" if counts.dead == 0 => ListKind::Waiting,
        "" | "dead" => ListKind::Dead,
        _ => return Err(query::bad_parameter("show", "waiting or dead").into()),
    };

    let mut group_limit = PAGE_JOBS_TARGET;
    let job_list = loop {
        let job_list = match list_kind {
            ListKind::Group => break node.queues.list_group_jobs(&queue, group).await?,
            ListKind::Waiting => {
                node.queues
                    .list_waiting_jobs(&queue, after, group_limit)
                    .await?
            }
            ListKind::Dead => {
                node.queues
                    .list_dead_jobs(&queue, after, group_limit)
                    .await?
            }
        };
        if job_list.jobs.len() <= PAGE_JOBS_TARGET || group_limit == 1 {
            break job_list;
        }
        group_limit = (group_limit * PAGE_JOBS_TARGET / job_list.jobs.len()).max(1);
    };

    let is_group_search =
        query.text("find")?.is_some() && list_kind == ListKind::Group && job_list.jobs.is_empty();
    let similar_groups = if is_group_search {
        node.queues.find_groups(&queue, &Phrase::new(group)).await?
    } else {
        Default::default()
    };

    let url = data::bucket_url(&bucket);
    let list_url = format!("{url}?show={}", list_kind.name());
    // A search for groups reads the whole queue, so its result page does not refresh itself.
    let mut page = if is_group_search {
        Page::new(node, context, Section::App, &bucket)
    } else {
        Page::live(node, context, Section::App, &bucket)
    };
    if list_kind == ListKind::Group && query.text("find")?.is_some() {
        page.current_url = format!("{url}?group={}", show::escaped(group));
    }
    // Add the query parameter `show` to the URL that live refreshes use. Without it, the list
    // depends on whether there are dead jobs, so a refresh could switch lists just as the user
    // clicks a button.
    if list_kind != ListKind::Group && query.text("show")?.is_none() {
        page.current_url = format!("{list_url}&{}", uri.query().unwrap_or_default())
            .trim_end_matches('&')
            .to_owned();
    }

    page::render(&QueuePage {
        page,
        counts,
        charts: ChartBuilder::new(node.trends.recent_snapshot().await, Range::Hour)
            .queue_charts(&bucket),
        list_kind,
        group: group.to_owned(),
        jobs: job_list.jobs,
        similar_groups,
        next_page_url: job_list.next.map(|next| format!("{list_url}&after={next}")),
        first_page_url: after.map(|_| list_url),
        bucket,
        url,
        success_message: page::success_message_from_query(&query, SUCCESS_MESSAGES)?,
        idempotency_key: random_u64().to_string(),
    })
}

impl QueuePage {
    /// A short preview of the job's body.
    pub(crate) fn body_preview(job: &JobView) -> String {
        data::shown_short(&job.body().unwrap_or_default())
    }

    /// The job's last error, joined into a single line. The error output of a worker command can
    /// have hundreds of lines.
    pub(crate) fn error_line(job: &JobView) -> String {
        let words: Vec<_> = job
            .error
            .as_deref()
            .unwrap_or("None")
            .split_whitespace()
            .collect();
        words.join(" ").replace(char::is_control, "")
    }

    pub(crate) fn state_label(job: &JobView) -> &'static str {
        match (&job.cause, &job.state) {
            (None, Some(JobState::Ready)) => "Ready",
            (None, Some(JobState::Running)) => "Running",
            (None, Some(JobState::Delayed)) => "Delayed",
            (Some(DeathCause::Expired), _) => "Dead: its time to live passed",
            (Some(DeathCause::Abandoned), _) => "Dead: its worker did not report",
            _ => "Dead: it failed",
        }
    }
}

/// Redirects to the list from which the form was submitted. If the form names no list, redirects to
/// the jobs of its group.
fn redirect_to_list(bucket: &str, form: &Form, message_key: &str) -> Response {
    let list_parameter = match form.non_empty("show") {
        Some(show) => format!("show={}", show::escaped(show)),
        None => format!("group={}", show::escaped(form.text("group"))),
    };
    page::redirect_with_success(
        &format!("{}?{list_parameter}", data::bucket_url(bucket)),
        message_key,
    )
}

pub async fn put_job(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let options = JobOptions {
        group: form
            .non_empty("group")
            .map(|_| form.text("group").to_owned()),
        delay_ms: query::duration_ms("delay", form.non_empty("delay"))?,
        ttl_ms: query::duration_ms("ttl", form.non_empty("ttl"))?,
        attempts_max: form.number("tries")?,
        ..JobOptions::default()
    };

    let value = form.text("value").replace("\r\n", "\n");
    let content = (
        guess_content_type(value.as_bytes()).to_owned(),
        value.as_bytes(),
    );
    let idempotency_key = form
        .non_empty("once")
        .map(|form_key| format!("console {form_key} {options:?} {value}"));
    let new_job = Box::pin(node.queues.put(
        &bucket,
        &options,
        content,
        idempotency_key.as_deref().map(str::as_bytes),
        None,
    ))
    .await?;

    if let Some(key) = JobId::parse(&new_job.id).and_then(|id| Key::new(id.row_key.into()).ok()) {
        node.control
            .audit_manual_edit(&context.caller, ManualEditKind::EnqueueJob, &bucket, &key)
            .await;
    }
    Ok(redirect_to_list(&bucket, &form, "put"))
}

/// Retries, drops or cancels jobs. The name of the pressed button selects the action, and its value
/// is a job id or `all`.
pub async fn change_jobs(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let commands = [
        ("retry", JobCommand::Retry),
        ("retry_now", JobCommand::RetryNow),
        ("drop", JobCommand::DropDead),
        ("cancel", JobCommand::Cancel),
    ];
    let refusal = |reason| Refused(Problem::unprocessable("unsuitable", reason));
    let pressed_button = commands
        .into_iter()
        .find(|(button_name, _)| form.non_empty(button_name).is_some());
    let (button_name, command) = pressed_button.ok_or_else(|| refusal("choose a job first"))?;
    let job_id = Some(form.text(button_name).to_owned()).filter(|job_id| job_id != "all");
    let selection = JobSelection {
        all: job_id.is_none(),
        id: job_id,
        group: None,
    };

    match Box::pin(
        node.queues
            .apply_command(&context.caller, &bucket, command, selection),
    )
    .await?
    {
        JobsChanged {
            still_dead_count: 1..,
            ..
        } => Err(refusal("some jobs stay dead, because their group is full")),
        JobsChanged {
            changed_count: 0, ..
        } => Err(refusal(
            "the job has changed since this page was loaded; nothing was done",
        )),
        JobsChanged { .. } => Ok(redirect_to_list(&bucket, &form, button_name)),
    }
}
