//! The usual causes of each kind of lasting change, as things to check.

use super::view::SeriesView;
use ringfort_observe::outcomes::faults::SLOWED;
use ringfort_observe::outcomes::trends::Trend;
use ringfort_observe::outcomes::{BROKE_OFF, EMPTY, EXPORT, NO_ADDRESS, NOTHING_NEW, OK, SERVER, WAITING};

pub(super) fn for_trend(trend: &Trend, all: &[SeriesView]) -> &'static str {
    let series = &trend.series;
    let has_empty_polls =
        |it: &SeriesView| it.series.object == series.object && it.series.result == NOTHING_NEW && it.last_minute > 0.0;

    match series.result.as_str() {
        _ if series.kind == SERVER => for_server(trend),
        _ if series.is_outage() => "Check which machines are down, cut off or overloaded.",
        _ if trend.change == SLOWED => "Check the load of the machines, and whether each call now handles more data.",
        "failed" if series.kind == EXPORT => "Read the app's log at the site: it has the full errors.",
        _ if series.kind == EXPORT || (series.is_nested() && series.result == OK) => "",
        "status" => "The app sends this status itself. Check what those clients send, and the app's log.",
        "too_many_requests" => {
            "The list of devices shows which ones are refused. Compare them with their fleet's rate."
        }
        "device_blocked" => "Check whether those devices are meant to be blocked.",
        "condition_failed" => "Check whether several clients compete for one key, or one keeps an old ETag.",
        BROKE_OFF | "unfinished" => {
            "Compare the timeouts of the client and of any proxy with the time that the request needs."
        }
        "no_room" => "Raise the limit that it names, or spread the clients over more machines.",
        "failed" | WAITING if series.kind == "sink" => "Check the sink's receiver.",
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

fn for_server(trend: &Trend) -> &'static str {
    match (trend.series.result.as_str(), trend.series.detail.as_str()) {
        _ if trend.change == SLOWED => "Ask that server's operator why it is slow.",
        (OK, _) => "",
        (_, NO_ADDRESS) => "Give it its address on the console's page App. Its host must be in the setting `may_call`.",
        ("bad_request", _) => "The app builds an invalid request, which is never sent. Its vendor corrects that.",
        ("status", "401" | "403") => {
            "Check on the console's page App that the server has a secret, and the right one. A new URL drops the secret."
        }
        ("status", "407") => "The proxy refuses the call. Check the setting `call_proxy`.",
        ("status", "404" | "405" | "410") => "Check the path of the server's URL, and whether its API has changed.",
        ("status", "429") => "The server limits the app's calls. Ask its operator for a higher limit.",
        ("status", _) => "Ask that server's operator what its log says about these calls.",
        _ => "Check whether that server runs, and test its address on the console's page App.",
    }
}
