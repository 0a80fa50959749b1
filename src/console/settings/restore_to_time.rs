//! `/settings/backups/to-time`: point-in-time restore. Finds the restore point for a given time,
//! shows what the restore would replace, and starts it.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use super::backups::PROGRESS_PATH;
use crate::form::{self, Form};
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use crate::{advice, show};
use ringfort_backup::chain::catalog::{BackupSelector, RestorableSpan};
use ringfort_backup::restore::RestoreOptions;
use ringfort_backup::restore::listed::without_progress;
use ringfort_backup::restore::to_time::{RestorePlan, RestoreToTime};
use ringfort_base::redact::Redacted;
use ringfort_base::time;
use ringfort_diagnostics::timeline::EntryView;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::State as ControlState;
use ringfort_proto::control::replace::is_staging_bucket;
use ringfort_proto::resource::ResourceKind;

pub const PATH: &str = "/settings/backups/to-time";

/// The suggested restore time is this much earlier than the timeline entry. An entry's timestamp
/// may be slightly later than the first write of the action that it records.
const TIMELINE_MARGIN_MS: u64 = 2000;

#[derive(Template)]
#[template(path = "settings/restore_to_time.html")]
struct RestoreToTimePage {
    page: Page,
    /// The periods of time to which the cluster can be restored.
    spans: Vec<RestorableSpan>,
    /// One span of each place and cluster, for the choice of the backups to use.
    sources: Vec<RestorableSpan>,
    form: Form,
    plan: Option<RestorePlan>,
    /// Why the cluster cannot be restored as the form requests.
    refusal: Option<String>,
}

/// Returns the URL of this page, prefilled to restore the data from just before a timeline entry.
/// Returns `None` unless the entry is an import, a bucket removal or a deployment, and incremental
/// backups are in use.
pub fn url_before(entry: &EntryView, state: &ControlState) -> Option<String> {
    if state.sections.backup_chains.by_id.is_empty() {
        return None;
    }

    let facts = entry.facts.as_ref()?;
    let target = facts.resources.first()?;
    let buckets = match (facts.action?, target.kind) {
        (AuditAction::WriteData | AuditAction::Remove, ResourceKind::Bucket)
            if !is_staging_bucket(&target.name) =>
        {
            target.name.clone()
        }
        (AuditAction::Deploy, _) => {
            let excluded_setting = state.sections.settings.get("backup_without");
            let excluded_buckets = RestoreOptions::parse_bucket_names(
                excluded_setting.map_or("", |names| names.reveal()),
            );
            let saved_buckets = state
                .declared_app_buckets()?
                .all
                .difference(&excluded_buckets);
            Vec::from_iter(saved_buckets.cloned()).join(", ")
        }
        _ => return None,
    };
    let at = time::rfc3339(time::parse_rfc3339(&entry.at)?.saturating_sub(TIMELINE_MARGIN_MS));
    let holds_app = facts.action == Some(AuditAction::Deploy);
    (!buckets.is_empty()).then(|| prefilled_url(&at, &buckets, holds_app))
}

/// Returns the URL of this page, prefilled with a time and a comma-separated list of buckets.
pub fn prefilled_url(at: &str, buckets: &str, holds_app: bool) -> String {
    let hold_parameter = if holds_app { "&hold_app=yes" } else { "" };
    format!(
        "{PATH}?at={}&buckets={}{hold_parameter}",
        show::escaped(at),
        show::escaped(buckets)
    )
}

/// Parses the form that previews a restore, or the form that starts it. Returns `None` if no time
/// was entered.
fn parse_request(node: &Node, form: &Form) -> Result<Option<RestoreToTime>, Problem> {
    // A time without an offset is read as UTC, as the hint below the form field states.
    let at_ms = match form.period("at") {
        Ok(Some(period)) => node
            .backups
            .parse_restore_time(&time::rfc3339(period.first_ms))?,
        Ok(None) => return Ok(None),
        // The text may still be `now`, or an age such as `10m`.
        Err(not_a_time) => node
            .backups
            .parse_restore_time(form.text("at"))
            .or(Err(not_a_time))?,
    };

    // The `source` field selects the backup to restore from, in the format `PLACE/CLUSTER`.
    let origin = match form
        .non_empty("source")
        .map(|source| source.split_once('/'))
    {
        None => BackupSelector::default(),
        Some(source) => {
            let (place, cluster) = source.unwrap_or_default();
            BackupSelector {
                place: Some(
                    place
                        .parse()
                        .map_err(|reason| form::field_error("source", reason))?,
                ),
                cluster: Some(cluster.to_owned()),
                base: form.non_empty("base").map(str::to_owned),
            }
        }
    };

    let buckets = Vec::from_iter(RestoreOptions::parse_bucket_names(form.text("buckets")));
    let new_name = form.non_empty("as").map(str::to_owned);
    let options = RestoreOptions {
        replaces_existing: !buckets.is_empty() && new_name.is_none(),
        new_name,
        promotes_cluster: form.non_empty("promote").is_some(),
        suspends_app: form.non_empty("hold_app").is_some(),
        key_file_text: form
            .non_empty("key")
            .map(|text| Redacted::new(text.to_owned())),
        ..RestoreOptions::default()
    };
    Ok(Some(RestoreToTime {
        at_ms,
        origin,
        buckets,
        options,
    }))
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let form = Form::parse(uri.query().unwrap_or_default())?;
    let plan = async {
        match parse_request(&node, &form)? {
            Some(request) => Ok(Some(Box::pin(node.backups.plan_restore(&request)).await?)),
            None => Ok::<_, Problem>(None),
        }
    };
    let (plan, spans) = tokio::join!(plan, Box::pin(node.backups.restorable_spans()));

    let mut sources = spans.spans.clone();
    sources.dedup_by(|one, other| (one.place, &one.cluster) == (other.place, &other.cluster));

    page::render(&RestoreToTimePage {
        page: Page::new(&node, &context, Section::Settings, "Backups"),
        spans: spans.spans,
        sources,
        refusal: plan
            .as_ref()
            .err()
            .map(|problem| advice::sentence(&problem.detail)),
        plan: plan.unwrap_or_default(),
        form,
    })
}

pub async fn restore(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let request =
        parse_request(&node, &form)?.ok_or_else(|| form::field_error("at", "give a time"))?;

    let backups = node.backups.clone();
    node.backups.restore_in_background(async move {
        let restore = |progress| backups.restore_to_time(&context.caller, request, progress);
        Box::pin(without_progress(restore)).await
    })?;
    Ok(page::see_other(PROGRESS_PATH))
}
