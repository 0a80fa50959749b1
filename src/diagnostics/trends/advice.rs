//! The usual causes of each kind of lasting change, as things to check.

use super::view::SeriesView;
use ringfort_observe::outcomes::trends::Trend;
use ringfort_observe::outcomes::{BROKE_OFF, EMPTY, NOTHING_NEW, WAITING};

pub(super) fn for_trend(trend: &Trend, all: &[SeriesView]) -> &'static str {
    let series = &trend.series;
    let has_empty_polls =
        |it: &SeriesView| it.series.object == series.object && it.series.result == NOTHING_NEW && it.last_minute > 0.0;

    match series.result.as_str() {
        "condition_failed" => "Check whether several clients compete for one key, or one keeps an old ETag.",
        BROKE_OFF | "unfinished" => {
            "Compare the timeouts of the client and of any proxy with the time that the request needs."
        }
        "no_room" => "Raise the limit that it names, or spread the clients over more machines.",
        "repeated" | "failed" | "stale_receipt" => "Check whether the workers fail, or need longer than their lease.",
        "duplicate" => "Check whether the client uses one idempotency key for different jobs.",
        "not_modified" if trend.change != "rose" => {
            "Check whether those clients still run, and still send `If-None-Match`."
        }
        "siblings" => "Check whether the writers send the context of what they have read.",
        "cache_miss" => {
            "Check whether clients ask for the same ids again, and store their results. Results also end with their \
             TTL, and when a source changes."
        }
        "no_such_key" | EMPTY => {
            "Compare what the clients ask for with the keys and fields that are stored, and with their TTL."
        }
        WAITING if series.kind == "sink" => "Check the sink's receiver.",
        WAITING if all.iter().any(has_empty_polls) => {
            "Workers ask and get nothing while jobs wait. Compare the groups of the jobs with those that the workers \
             ask for, and look for a job that holds up its group."
        }
        WAITING => "Check whether the workers run, and keep up.",
        _ if matches!(trend.change, "fell" | "stopped") && series.kind == "source" => {
            "Check whether the file is still renewed."
        }
        _ if matches!(trend.change, "fell" | "stopped") => "Check whether those clients run, and reach the cluster.",
        _ => "",
    }
}
