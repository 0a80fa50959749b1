//! `ringfort restore --at` performs a point-in-time restore from the automatic backups.

use super::{RestoreArguments, json_upload, read_key_file, run_restore};
use crate::client::Client;
use crate::output::{self, CommandResult, parse_response};
use crate::prompt;
use ringfort_api::restore_points::{PLAN_PATH, RESTORE_PATH, RestoreToTimeRequest};
use ringfort_backup::chain::catalog::RestorableSpan;
use ringfort_backup::restore::RestoreOptions;
use ringfort_backup::restore::to_time::RestorePlan;
use ringfort_base::time::{self, WallTime};
use ringfort_base::units::{self, plural};

pub(super) fn describe_span(span: &RestorableSpan) -> String {
    let cluster_suffix = if span.of_this_cluster {
        String::new()
    } else {
        format!(", of cluster {}", span.cluster)
    };
    format!(
        "restorable from {} to {} {}{cluster_suffix}",
        span.from,
        span.until,
        span.place.phrase()
    )
}

pub(super) async fn restore(
    client: &Client,
    arguments: &RestoreArguments,
    at: &str,
    as_json: bool,
) -> CommandResult {
    let key_file_text = read_key_file(arguments)?;
    let request = RestoreToTimeRequest {
        at: at.to_owned(),
        buckets: Vec::from_iter(RestoreOptions::parse_bucket_names(
            &arguments.bucket.join(","),
        )),
        new_name: arguments.called.clone(),
        replace: arguments.replace,
        place: arguments.from,
        cluster: arguments.cluster.clone(),
        base: None,
        promote: arguments.promote,
        excluded_buckets: RestoreOptions::parse_bucket_names(&arguments.without.join(",")),
        hold_app: arguments.hold_app,
        without_app: arguments.without_app,
        key_file_text: None,
    };

    let response = client.post(PLAN_PATH, &request).await?;
    let plan: RestorePlan = parse_response(&response)?;
    print_plan(&plan);
    if arguments.dry_run {
        if as_json {
            output::json(&response);
        }
        return Ok(());
    }

    if !plan.replaces.is_empty() {
        let bucket_names =
            Vec::from_iter(plan.replaces.iter().map(|bucket| bucket.name.as_str())).join(",");
        prompt::confirm(
            "This discards all later changes of these buckets.",
            &bucket_names,
        )?;
    }

    // Request the exact restore point that the user has seen. A relative time such as `10m` (ten
    // minutes ago) could by now select a later restore point.
    let request = RestoreToTimeRequest {
        at: plan.at,
        place: Some(plan.place),
        cluster: Some(plan.cluster),
        base: Some(plan.base),
        key_file_text,
        ..request
    };
    run_restore(
        client,
        arguments,
        (RESTORE_PATH.to_owned(), json_upload(&request)),
        as_json,
    )
    .await
}

fn print_plan(plan: &RestorePlan) {
    let age_ms = time::parse_rfc3339(&plan.at)
        .map_or(0, |at_ms| WallTime::now().as_millis().saturating_sub(at_ms));
    output::note(format_args!(
        "found the moment {} ({} ago) {}: a full backup and {}, {}",
        plan.at,
        units::two_unit_duration(age_ms),
        plan.place.phrase(),
        plural(plan.increments, "increment", "increments"),
        units::size(plan.bytes)
    ));
    if !plan.of_this_cluster {
        output::note(format_args!("it is of another cluster, {}", plan.cluster));
    }
    for note in &plan.notes {
        output::note(format_args!("a later moment may be out of reach; {note}"));
    }

    for bucket in &plan.replaces {
        let key_count_text = plural(bucket.keys, "key", "keys");
        let warning = if bucket.undoable {
            ""
        } else {
            "; this cannot be undone, because no increment saves it first"
        };
        output::note(format_args!(
            "it replaces the content of `{}`, which has about {key_count_text} now{warning}",
            bucket.name
        ));
    }
    if plan.replaces.is_empty() {
        output::note("it replaces nothing");
    }
}
