//! Detects that many requests from devices are refused. Usually another alarm names the cause, and
//! this alarm shows the effect. In case there is no other alarm, its text also names the error code
//! and the clients. The text never quotes a request.

use super::groups;
use crate::alarms::Alarms;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::recent::{RefusalCause, RefusedShare};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::State;
use ringfort_proto::resource::ResourceKind;

impl Alarms {
    /// Reports a large share of refused requests, and the `failing_groups`: the combinations of
    /// error code, token and bucket that keep being refused.
    pub(super) fn refused_requests_finding(
        &self,
        failing_groups: &[RefusalView],
    ) -> Option<Finding> {
        let state = self.control.state();
        let refused_share = self.refusals.alarming_refused_share();
        let (code, fault) = match (&refused_share, failing_groups.first()) {
            (Some(refused_share), _) => (refused_share.code, refused_share.fault),
            (None, largest_group) => (largest_group?.code.as_str(), RefusalCause::Client),
        };

        let dominant_client_text = if matches!(code, "busy" | "too_slow") {
            self.client_counter.describe_dominant_client()
        } else {
            String::new()
        };
        let group_text =
            (!failing_groups.is_empty()).then(|| groups::describe(failing_groups, &state));
        let cause: Vec<String> = group_text
            .into_iter()
            .chain(
                refused_share
                    .as_ref()
                    .map(|refused_share| describe_share(refused_share, &state)),
            )
            .collect();

        let finding = self.own_finding(
            Code::RequestsRefused,
            cause.join(" ") + &dominant_client_text,
            advice(code, fault),
        );
        let removed_bucket_name = refused_share
            .as_ref()
            .and_then(|refused_share| removed_bucket(refused_share, &state));
        Some(
            groups::add_facts(finding, failing_groups, &state)
                .with_resources(removed_bucket_name.map(|name| ResourceKind::Bucket.named(name))),
        )
    }
}

/// The reason for the refusals, free of text that a device supplied. If the client is at fault, the
/// error message is usually omitted, because it may quote a value or a token.
fn refusal_reason(share: &RefusedShare, state: &State) -> Option<String> {
    match (share.code, share.fault) {
        (_, RefusalCause::Cluster)
        | (
            "tls_handshake" | "connections_of_one_address" | "connections_full" | "misdirected",
            _,
        ) => Some(share.tally.last_message.clone()),
        _ => removed_bucket(share, state).map(|name| format!("bucket `{name}` was removed")),
    }
}

/// The name of the requested bucket, if that bucket has been removed. A bucket name that never
/// existed is reported by [`groups`] instead, once its refusals recur.
fn removed_bucket<'m>(share: &'m RefusedShare, state: &State) -> Option<&'m str> {
    share
        .tally
        .bucket
        .as_deref()
        .filter(|name| share.code == "no_such_bucket" && state.was_bucket_removed(name))
}

fn describe_share(share: &RefusedShare, state: &State) -> String {
    let RefusedShare {
        requests,
        refused,
        fault,
        code,
        tally,
    } = share;
    let code_count = tally.count;

    let reason = refusal_reason(share, state)
        .map(|reason| format!(" ({reason})"))
        .unwrap_or_default();

    // The two counts are read a moment apart, so `refused` may exceed `requests`.
    let requests = requests.max(refused);
    let percent = refused.saturating_mul(100) / (*requests).max(1);
    let blame_clause = if *fault == RefusalCause::Cluster {
        "though nothing was wrong with them"
    } else {
        "for what was asked"
    };

    // Name an address only if most of these refusals came from it.
    let top_address = tally
        .top_address()
        .filter(|(_, count)| count * 2 > code_count);
    let top_address = top_address
        .map(|(address, _)| format!(", most of these from {address}"))
        .unwrap_or_default();
    format!(
        "In the last minute {refused} of {requests} requests of devices ({percent} %) were refused, {blame_clause}: {code_count} \
         with `{code}`{reason}{top_address}."
    )
}

fn advice(code: &str, fault: RefusalCause) -> &'static str {
    match (code, fault) {
        ("busy" | "too_slow", _) => {
            "Find the busiest clients, spread their load over more machines, or add one."
        }
        ("connections_of_one_address" | "connections_full", _) => {
            "Look which program there opens connections and does not end them."
        }
        ("tls_handshake", _) => {
            "Look whether these devices trust the cluster's authority, or the certificate that is configured, and ask \
             for a name that it has."
        }
        ("no_such_bucket", _) => {
            "If the bucket was removed by mistake, restore it from a backup: `ringfort restore FILE --bucket NAME`. The \
             timeline says who removed it. Otherwise give these devices the name of a bucket that exists."
        }
        ("not_found" | "no_route" | "no_app", _) => {
            "If what they ask for was removed, restore it from a backup or create it again. Otherwise correct the devices."
        }
        ("group_full", _) => {
            "A group of the queue is full. Check that its worker runs, and whether its first job keeps failing."
        }
        ("stale_receipt", _) => {
            "Give the workers a lease that is longer than their work, or let them extend it."
        }
        (_, RefusalCause::Cluster) => "Look at the other alarms, then at the warnings in the log.",
        _ => {
            "Compare what these clients send with the definitions and limits here. The answer that they get names \
             the mistake."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{RefusalCause, advice};

    #[test]
    fn advice_for_a_full_queue_group_points_to_the_worker() {
        let text = advice("group_full", RefusalCause::Client);
        assert!(text.contains("worker"), "{text}");
    }
}
