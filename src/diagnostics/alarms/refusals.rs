//! Raises an alarm when many requests from devices (clients) are refused. Another alarm usually
//! explains why, but not always, so this alarm names the error code and the affected clients. Its
//! text never quotes a request.

use super::groups;
use crate::alarms::Alarms;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::recent::{RefusalCause, RefusedShare};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::State;
use ringfort_proto::resource::ResourceKind;

impl Alarms {
    /// Reports that a high percentage of requests is refused, or that some requests keep being
    /// refused. Each item of `recurring_refusals` is a group of refusals that have the same error
    /// code, token and bucket.
    pub(super) fn refused_requests_finding(
        &self,
        recurring_refusals: &[RefusalView],
    ) -> Option<Finding> {
        let state = self.control.state();
        let refused_share = self.refusals.alarming_refused_share();
        let (code, party_at_fault) = match (&refused_share, recurring_refusals.first()) {
            (Some(refused_share), _) => (refused_share.code, refused_share.cause),
            (None, largest_group) => (largest_group?.code.as_str(), RefusalCause::Client),
        };

        let dominant_client_text = if matches!(code, "busy" | "too_slow") {
            self.client_counter.describe_dominant_client()
        } else {
            String::new()
        };
        let groups_description = (!recurring_refusals.is_empty())
            .then(|| groups::describe_groups(recurring_refusals, &state));
        let cause_sentences: Vec<String> = groups_description
            .into_iter()
            .chain(
                refused_share
                    .as_ref()
                    .map(|refused_share| describe_refusal_rate(refused_share, &state)),
            )
            .collect();

        let finding = self.local_finding(
            Code::RequestsRefused,
            cause_sentences.join(" ") + &dominant_client_text,
            advice(code, party_at_fault),
        );
        let removed_bucket_name = refused_share
            .as_ref()
            .and_then(|refused_share| removed_bucket(refused_share, &state));
        Some(
            groups::add_facts(finding, recurring_refusals, &state)
                .with_resources(removed_bucket_name.map(|name| ResourceKind::Bucket.named(name))),
        )
    }
}

/// Returns a reason for the refusals that is safe to show, if there is one. The message of a client
/// error may quote a value or a token, so it is used only for a few safe error codes.
fn displayable_reason(refused_share: &RefusedShare, state: &State) -> Option<String> {
    match (refused_share.code, refused_share.cause) {
        (_, RefusalCause::Cluster)
        | (
            "tls_handshake" | "connections_of_one_address" | "connections_full" | "misdirected",
            _,
        ) => Some(refused_share.code_stats.last_message.clone()),
        _ => {
            removed_bucket(refused_share, state).map(|name| format!("bucket `{name}` was removed"))
        }
    }
}

/// Returns the name of the requested bucket, if the requests were refused because it was removed.
/// Returns `None` for a bucket that never existed; the [`groups`] module reports that case if it
/// recurs.
fn removed_bucket<'m>(refused_share: &'m RefusedShare, state: &State) -> Option<&'m str> {
    refused_share
        .code_stats
        .bucket
        .as_deref()
        .filter(|name| refused_share.code == "no_such_bucket" && state.was_bucket_removed(name))
}

/// Describes what percentage of the last minute's requests was refused, and with which error code.
fn describe_refusal_rate(refused_share: &RefusedShare, state: &State) -> String {
    let RefusedShare {
        request_count,
        refused_count,
        cause,
        code,
        code_stats,
    } = refused_share;
    let count_with_code = code_stats.count;

    let reason_clause = displayable_reason(refused_share, state)
        .map(|reason| format!(" ({reason})"))
        .unwrap_or_default();

    // The two counts are read a moment apart, so `refused_count` may exceed `request_count`.
    let request_count = request_count.max(refused_count);
    let percent = refused_count.saturating_mul(100) / (*request_count).max(1);
    let fault_clause = if *cause == RefusalCause::Cluster {
        "though nothing was wrong with them"
    } else {
        "for what was asked"
    };

    // Name an address only if most of these refusals came from it.
    let top_address = code_stats
        .top_address()
        .filter(|(_, count)| count * 2 > count_with_code);
    let address_clause = top_address
        .map(|(address, _)| format!(", most of these from {address}"))
        .unwrap_or_default();
    format!(
        "In the last minute {refused_count} of {request_count} requests of devices ({percent} %) were refused, {fault_clause}: {count_with_code} \
         with `{code}`{reason_clause}{address_clause}."
    )
}

fn advice(code: &str, party_at_fault: RefusalCause) -> &'static str {
    match (code, party_at_fault) {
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
