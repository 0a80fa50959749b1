//! The bucket page of a queue. Instead of keys it shows the job counts, either the dead jobs or the jobs of one group,
//! and a form for a new job.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::Uri;

use crate::curves::{Charts, Curves};
use crate::form::{Form, SMALL_BYTES_MAX};
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page, show};
use ringfort_diagnostics::series::Range;
use ringfort_features::queues::orders::{JobSelection, JobsChanged};
use ringfort_features::queues::view::{JobView, QueueView, guess_content_type};
use ringfort_http::problem::Problem;
use ringfort_http::query::{Query, duration_ms};
use ringfort_node::Node;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::Key;
use ringfort_proto::queue::JOB_BYTES_MAX;
use ringfort_proto::queue::id::JobId;
use ringfort_proto::queue::options::JobOptions;
use ringfort_proto::queue::step::JobCommand;
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::control::edits::ManualChange;
use ringfort_runtime::error::NodeError;

pub const PUT: &str = "/data/{bucket}/put-job";
pub const CHANGE_JOBS: &str = "/data/{bucket}/jobs";

/// The target number of dead jobs per page. A page lists whole groups, so it requests fewer groups until it fits.
const PAGE_JOBS_TARGET: usize = 40;

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("made", "The queue is made."),
    ("put", "The job is in the queue."),
    ("retry", "Retried. A job that fails again returns here."),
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
    /// The group whose jobs are listed, or empty if the page lists dead jobs.
    group: String,
    jobs: Vec<JobView>,
    first: Option<String>,
    next: Option<String>,
    /// The success message to display, or empty.
    done: &'static str,
    /// The error message to display.
    wrong: Option<String>,
    /// The submitted fields, to refill the form after an error.
    typed: Form,
    /// An idempotency key, so that submitting the form twice puts only one job.
    once: String,
}

/// Whether the bucket is a queue.
pub async fn is_queue(node: &Node, bucket: &str) -> Result<bool, NodeError> {
    Ok(node.control.find_bucket(bucket).await?.definition.kind == Kind::Queue)
}

/// `GET /data/{bucket}` of a queue.
pub async fn show(node: &Node, visit: &Visit, uri: &Uri, bucket: String) -> Answer {
    let query = Query::parse(uri, &["group", "after", "done"])?;
    let loaded =
        QueuePage::read(node, visit, bucket, query.text("group")?.unwrap_or_default(), query.text("after")?).await?;
    page::render(&QueuePage { done: page::done_of(&query, SUCCESS_MESSAGES)?, ..loaded })
}

impl QueuePage {
    async fn read(
        node: &Node,
        visit: &Visit,
        bucket: String,
        group: &str,
        after: Option<&str>,
    ) -> Result<Self, NodeError> {
        let url = data::bucket_url(&bucket);
        let queue = node.queues.by_name(&bucket).await?;

        let mut groups = PAGE_JOBS_TARGET;
        let found = loop {
            if !group.is_empty() {
                break node.queues.list_group_jobs(&queue, group).await?;
            }
            match node.queues.list_dead_jobs(&queue, after, groups).await? {
                found if found.jobs.len() <= PAGE_JOBS_TARGET || groups == 1 => break found,
                found => groups = (groups * PAGE_JOBS_TARGET / found.jobs.len()).max(1),
            }
        };

        Ok(Self {
            page: Page::new(node, visit, Section::App, &bucket),
            counts: node.queues.view(&queue).await?,
            charts: Curves::new(node.trends.snapshot().await, Range::Hour).queue_charts(&bucket),
            group: group.to_owned(),
            jobs: found.jobs,
            first: after.map(|_| url.clone()),
            next: found.next.map(|next| format!("{url}?after={next}")),
            bucket,
            url,
            done: "",
            wrong: None,
            typed: Form::default(),
            once: draw().to_string(),
        })
    }

    /// A short preview of the job's body.
    pub(crate) fn body_preview(job: &JobView) -> String {
        data::shown_short(&job.body().unwrap_or_default())
    }

    /// The job's last error on a single line, because a command's error output can have hundreds of lines.
    pub(crate) fn error_line(job: &JobView) -> String {
        let words: Vec<_> = job.error.as_deref().unwrap_or("None").split_whitespace().collect();
        words.join(" ").replace(char::is_control, "")
    }

    pub(crate) fn state_label(job: &JobView) -> &'static str {
        match job.cause.as_deref().or(job.state.as_deref()) {
            Some("ready") => "Ready",
            Some("running") => "Running",
            Some("delayed") => "Delayed",
            Some("expired") => "Dead: its time to live passed",
            Some("abandoned") => "Dead: its worker did not report",
            _ => "Dead: it failed",
        }
    }
}

/// On success, redirects to the page of the group or of the dead jobs. On failure, renders the page with the error.
async fn respond(node: &Node, visit: &Visit, bucket: String, typed: Form, outcome: Result<&str, Problem>) -> Answer {
    match outcome {
        Ok(done) => {
            let group = data::escape(typed.text("group").as_bytes());
            Ok(page::see_other(&format!("{}?group={group}&done={done}", data::bucket_url(&bucket))))
        }
        Err(problem) => {
            let loaded =
                QueuePage::read(node, visit, bucket, "", None).await.map_err(|_second_error| problem.clone())?;
            let once = Some(typed.text("once")).filter(|once| !once.is_empty()).map_or(loaded.once, str::to_owned);
            page::render_refused(
                &problem,
                &QueuePage { wrong: Some(show::sentence(&problem.detail)), typed, once, ..loaded },
            )
        }
    }
}

pub async fn put(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let bucket = data::bucket_of(&parts.uri)?;
    let form = Form::read(&node, &parts.headers, body, 8 * JOB_BYTES_MAX).await?;
    let non_empty = |name| Some(form.text(name)).filter(|text| !text.trim().is_empty());
    let duration = |name| duration_ms(name, non_empty(name).map(str::trim));

    let put = async {
        let not_a_number = |_| Problem::unprocessable("out_of_range", "tries: give a number; nothing was changed");
        let options = JobOptions {
            group: non_empty("group").map(str::to_owned),
            delay: duration("delay")?,
            ttl: duration("ttl")?,
            tries: non_empty("tries").map(|tries| tries.trim().parse()).transpose().map_err(not_a_number)?,
            ..JobOptions::default()
        };

        let value = form.text("value").replace("\r\n", "\n");
        let once = non_empty("once").map(|once| format!("console {once} {options:?} {value}"));
        let put = node
            .queues
            .put(
                &bucket,
                &options,
                (guess_content_type(value.as_bytes()).to_owned(), value.as_bytes()),
                once.as_deref().map(str::as_bytes),
                None,
            )
            .await?;
        if let Some(key) = JobId::parse(&put.id).and_then(|id| Key::new(id.key.into()).ok()) {
            node.control.audit_manual_change(&visit.caller, ManualChange::PutJob, &bucket, &key).await;
        }
        Ok("put")
    };

    let outcome = Box::pin(put).await;
    Box::pin(respond(&node, &visit, bucket, form, outcome)).await
}

/// Retries, drops or cancels jobs. The name of the pressed button selects the action, and its value is a job id or
/// `all`.
pub async fn change_jobs(State(node): State<Node>, visit: Visit, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let bucket = data::bucket_of(&parts.uri)?;
    let form = Form::read(&node, &parts.headers, body, SMALL_BYTES_MAX).await?;

    let orders = [("retry", JobCommand::Retry), ("drop", JobCommand::Drop), ("cancel", JobCommand::Cancel)];
    let pressed = orders.into_iter().find(|(name, _)| !form.text(name).is_empty());
    let refusal = |why| Problem::unprocessable("unsuitable", why);
    let (name, order) = pressed.ok_or_else(|| refusal("choose a job first"))?;
    let id = Some(form.text(name).to_owned()).filter(|id| id != "all");
    let selection = JobSelection { all: id.is_none(), id, group: None };

    let outcome = match Box::pin(node.queues.apply_command(&visit.caller, &bucket, order, selection)).await {
        Ok(JobsChanged { left: 1.., .. }) => Err(refusal("some jobs stay dead, because their group is full")),
        Ok(JobsChanged { jobs: 0, .. }) => {
            Err(refusal("the job has changed since this page was loaded; nothing was done"))
        }
        Ok(_) => Ok(name),
        Err(error) => Err(error.into()),
    };
    Box::pin(respond(&node, &visit, bucket, form, outcome)).await
}
