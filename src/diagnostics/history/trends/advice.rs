//! Tells an operator what to check first for a trend, based on its usual causes. A trend is a
//! lasting change in a series, and a series counts one kind of result that clients get.

use super::view::SeriesView;
use ringfort_observe::outcomes::trends::{ChangeKind, Trend};
use ringfort_observe::outcomes::{
    JOB_PUTS, JOB_TAKES, NEW_JOBS, NO_ADDRESS, Series, SeriesKind, SeriesResult,
};

/// Returns what to check first for a trend, or an empty string if there is no advice.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most results have no advice"
)]
pub(super) fn for_trend(trend: &Trend, all_series: &[SeriesView]) -> &'static str {
    let series = &trend.series;
    let is_worker_reported_failure = |view: &SeriesView| {
        view.series.object == series.object
            && view.series.result == SeriesResult::Failed
            && (view.series == *series || view.last_minute > 0.0)
    };

    match series.result {
        _ if series.kind == SeriesKind::Server => advice_for_server(trend),
        _ if series.result.is_outage() => "Check which machines are down, cut off or overloaded.",
        _ if trend.change == ChangeKind::Slowed => {
            "Check the load of the machines, and whether each call now handles more data."
        }
        SeriesResult::Duplicate if series.kind == SeriesKind::Export => {
            "These calls repeat an earlier `once` key, so they get its stored result and the method does not run. \
             Check where the keys come from."
        }
        SeriesResult::Failed if series.kind == SeriesKind::Export => {
            "Start from its error. The app's log at the site has the full text."
        }
        _ if series.kind == SeriesKind::Export
            || (series.is_sent_by_app() && series.result == SeriesResult::Ok) =>
        {
            ""
        }
        SeriesResult::Status => {
            "The app sends this status itself. Check what those clients send, and the app's log."
        }
        SeriesResult::TooManyRequests => {
            "The list of devices shows which ones are refused. Compare them with their fleet's rate."
        }
        SeriesResult::VersionNeeded => {
            "Let that client send `If-Match`, or cancel the staged version."
        }
        SeriesResult::DeviceBlocked => "Check whether those devices are meant to be blocked.",
        SeriesResult::ConditionFailed => {
            "Check whether several clients compete for one key, or one keeps an old ETag."
        }
        SeriesResult::ClientDisconnected | SeriesResult::Unfinished => {
            "Compare the timeouts of the client and of any proxy with the time that the request needs."
        }
        SeriesResult::Evicted => {
            "Raise the limit that it names, or spread the clients over more machines."
        }
        SeriesResult::Failed | SeriesResult::Waiting if series.kind == SeriesKind::Sink => {
            "Check the sink's receiver."
        }
        SeriesResult::Failed | SeriesResult::Retry
            if all_series.iter().any(is_worker_reported_failure) =>
        {
            "The workers take these jobs, and report the failures themselves. Their errors are stored with the jobs: \
             read them on the queue's page at the site."
        }
        SeriesResult::Retry | SeriesResult::Failed => {
            "Workers take these jobs, and do not report them before their lease ends. Check whether the workers die, \
             or need a longer lease."
        }
        SeriesResult::StaleReceipt => {
            "Workers report after their lease has ended. Give them a longer one, or let them extend it."
        }
        SeriesResult::Duplicate => {
            "Check whether the client uses one idempotency key for different jobs."
        }
        SeriesResult::NotModified if trend.change != ChangeKind::Rose => {
            "Check whether those clients still run, and still send `If-None-Match`."
        }
        SeriesResult::Siblings => {
            "Check whether the writers send the context of what they have read."
        }
        SeriesResult::CacheMiss => {
            "Check whether clients ask for the same ids again, and store their results. Results also end with their \
             TTL, and when a source changes."
        }
        SeriesResult::NoSuchKey | SeriesResult::Empty => {
            "Compare what the clients ask for with the keys and fields that are stored, and with their TTL."
        }
        SeriesResult::Waiting if has_empty_polls(trend, all_series) => {
            "Workers ask and get nothing while jobs wait. Compare the groups of the jobs with those that the workers \
             ask for, and look for a job that holds up its group."
        }
        SeriesResult::Waiting => "Check whether the workers run, and keep up.",
        _ if trend.is_fall() => advice_for_decline(trend, all_series),
        _ => "",
    }
}

/// Returns an explanation of the error code in `series.result`, or an empty string if the result
/// needs none.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most results need no explanation"
)]
pub(super) fn explain_result(series: &Series) -> &'static str {
    match series.result {
        SeriesResult::VersionNeeded => {
            "A version of that document is staged, so a change must name it in `If-Match`."
        }
        SeriesResult::Forbidden if series.is_sent_by_app() => {
            "The app's manifest does not allow that use."
        }
        SeriesResult::RangeNotSatisfiable => "Those ranges begin after the last byte.",
        SeriesResult::StaleReceipt => "The lease of those jobs had ended.",
        SeriesResult::ObjectUnreadable => {
            "The keys of those objects hold values that the app has not written."
        }
        _ => "",
    }
}

/// Returns the advice for a series that has fallen or stopped.
fn advice_for_decline(trend: &Trend, all_series: &[SeriesView]) -> &'static str {
    let series = &trend.series;
    let active_series = || {
        all_series
            .iter()
            .filter(|view| view.last_minute > 0.0)
            .map(|view| &view.series)
    };
    let has_worker_with_other_token = series.activity == JOB_TAKES
        && active_series().any(|other| {
            other.activity == JOB_TAKES
                && other.object == series.object
                && other.result == SeriesResult::Ok
                && other != series
        });

    match series.kind {
        SeriesKind::Source => "Check whether the file is still renewed.",
        SeriesKind::Sink if series.token.is_empty() => {
            "Check whether the sink's buckets are still written, and that it is not paused."
        }
        SeriesKind::Queue if series.activity == NEW_JOBS => {
            "Check the programs and exports that put jobs into this queue."
        }
        SeriesKind::Queue if has_worker_with_other_token => {
            "Workers with another token take jobs of this queue too. Check whether they are meant to."
        }
        SeriesKind::Queue if series.activity != JOB_PUTS && has_empty_polls(trend, all_series) => {
            "The workers still ask, and get no job. Check whether jobs are still put, and into the groups that the \
             workers ask for."
        }
        _ if trend.change == ChangeKind::Stopped
            && !series.token.is_empty()
            && active_series().any(|other| other.token == series.token) =>
        {
            "Clients with that token still send other requests. Check what has changed in them."
        }
        SeriesKind::None
        | SeriesKind::Bucket
        | SeriesKind::Document
        | SeriesKind::Export
        | SeriesKind::Queue
        | SeriesKind::Register
        | SeriesKind::Server
        | SeriesKind::Sink
        | SeriesKind::Task
        | SeriesKind::Unknown => "Check whether those clients run, and reach the cluster.",
    }
}

/// Whether clients have polled the trend's object (such as a queue) in the last minute and received
/// an empty response.
fn has_empty_polls(trend: &Trend, all_series: &[SeriesView]) -> bool {
    all_series.iter().any(|view| {
        view.series.object == trend.series.object
            && view.series.result == SeriesResult::NothingNew
            && view.last_minute > 0.0
    })
}

/// Returns the advice for a change in the app's calls to an external server.
fn advice_for_server(trend: &Trend) -> &'static str {
    match (&trend.series.result, trend.series.detail.as_str()) {
        _ if trend.change == ChangeKind::Slowed => "Ask that server's operator why it is slow.",
        (SeriesResult::Ok, _) => "",
        (_, NO_ADDRESS) => {
            "Give it its address on the console's page App. Its host must be in the setting `may_call`."
        }
        (SeriesResult::BadRequest, _) => {
            "The app builds an invalid request, which is never sent. Its vendor corrects that."
        }
        (SeriesResult::Status, "401" | "403") => {
            "Check on the console's page App that the server has a secret, and the right one. A new URL drops the secret."
        }
        (SeriesResult::Status, "407") => {
            "The proxy refuses the call. Check the setting `call_proxy`."
        }
        (SeriesResult::Status, "404" | "405" | "410") => {
            "Check the path of the server's URL, and whether its API has changed."
        }
        (SeriesResult::Status, "429") => {
            "The server limits the app's calls. Ask its operator for a higher limit."
        }
        (SeriesResult::Status, _) => {
            "Ask that server's operator what its log says about these calls."
        }
        (SeriesResult::ServerUnfinished, _) => {
            "Ask that server's operator why its responses are late or incomplete."
        }
        _ => {
            "Fix what the connection's error names. Then test the server on the console's page App."
        }
    }
}
