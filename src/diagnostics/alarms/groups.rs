//! Describes groups of refused requests, for the alarms `access_refused` and `requests_refused`. A
//! group consists of the refusals with the same error code, token and bucket.

use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_base::time;
use ringfort_features::fleets::CALLER_NAME_PREFIX;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::TokenState;
use ringfort_proto::control::State;
use ringfort_proto::resource::{CallerLabel, ResourceKind};

/// The maximum number of causes that one alarm's text describes.
const CAUSES_DESCRIBED_MAX: usize = 4;

/// Describes why the requests in `groups` are refused. Groups with the same cause are described
/// together. A removed token, for example, produces one group for each bucket that it is used on.
pub(super) fn describe_groups(groups: &[RefusalView], state: &State) -> String {
    let mut causes: Vec<(String, u64, &RefusalView)> = Vec::new();
    for group in groups {
        let cause = describe_cause(group, state);
        match causes
            .iter_mut()
            .find(|(listed_cause, ..)| *listed_cause == cause)
        {
            Some((_, count, _)) => *count += group.count,
            None => causes.push((cause, group.count, group)),
        }
    }

    let omitted_causes_note =
        causes
            .len()
            .checked_sub(CAUSES_DESCRIBED_MAX + 1)
            .map(|omitted_count_minus_one| {
                format!("{} more groups fail.", omitted_count_minus_one + 1)
            });
    let descriptions = causes
        .into_iter()
        .take(CAUSES_DESCRIBED_MAX)
        .map(|(cause, count, group)| describe_refusals(&cause, count, group));
    descriptions
        .chain(omitted_causes_note)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Describes `refusal_count` refusals that have the same `cause`. The start time and the last
/// request are taken from `group`.
fn describe_refusals(cause: &str, refusal_count: u64, group: &RefusalView) -> String {
    let RefusalView {
        first: first_refused_at,
        from: last_address,
        route,
        reason,
        ..
    } = group;

    let address_clause = last_address
        .map(|address| format!(", the last from {address}"))
        .unwrap_or_default();
    let reason_clause = reason
        .as_ref()
        .map(|reason| format!(": {reason}"))
        .unwrap_or_default();
    let last_request_sentence = route
        .as_ref()
        .map(|route| format!(" That was `{route}`{reason_clause}."))
        .unwrap_or_default();
    format!(
        "{cause}: {refusal_count} refused since {first_refused_at}{address_clause}.{last_request_sentence}"
    )
}

/// Adds the groups' callers, buckets and start times to `finding`, the problem report that raises
/// the alarm.
///
/// A caller may be a fleet: a set of client devices with common rights and limits. The first fleet
/// whose rights or limits may have caused the refusals is recorded as `limiting_fleet`.
pub(super) fn add_facts(mut finding: Finding, groups: &[RefusalView], state: &State) -> Finding {
    for group in groups {
        let caller_resource = group
            .token
            .as_deref()
            .map(|name| CallerLabel(name).resource());
        let may_be_due_to_fleet = group.is_caused_by_token()
            || ["too_many_requests", "volume_used_up"].contains(&group.code.as_str());
        if may_be_due_to_fleet
            && let Some(fleet) = caller_resource
                .as_ref()
                .filter(|caller_resource| caller_resource.kind == ResourceKind::Fleet)
        {
            // If the fleet no longer exists, record an empty name.
            let fleet_name = if state.sections.fleets.contains_key(&fleet.name) {
                &fleet.name
            } else {
                ""
            };
            finding
                .facts
                .limiting_fleet
                .get_or_insert_with(|| ResourceKind::Fleet.named(fleet_name));
        }

        // A removed or expired token fails in every bucket, so the bucket is not part of the
        // problem.
        let bucket = match group.token_state {
            TokenState::Removed | TokenState::Expired => None,
            TokenState::None | TokenState::Valid | TokenState::Unknown => group.bucket.as_deref(),
        };
        finding = finding
            .with_resources(caller_resource)
            .with_resources(bucket.map(|name| ResourceKind::Bucket.named(name)));
    }

    finding.facts.onsets_ms = groups
        .iter()
        .take(CAUSES_DESCRIBED_MAX)
        .filter_map(|group| time::parse_rfc3339(&group.first))
        .collect();
    finding
}

fn describe_cause(group: &RefusalView, state: &State) -> String {
    let RefusalView {
        code,
        token,
        token_state,
        bucket,
        ..
    } = group;

    let is_fleet_token = token
        .as_ref()
        .is_some_and(|name| name.starts_with(CALLER_NAME_PREFIX));
    let token_label = token
        .as_deref()
        .map(|name| CallerLabel(name).to_string())
        .map(|caller_label| {
            if is_fleet_token {
                format!("a token of {caller_label}")
            } else {
                caller_label
            }
        });

    let token_clause = token_label
        .as_ref()
        .map(|token| format!(" with {token}"))
        .unwrap_or_default();
    let bucket_clause = bucket
        .as_ref()
        .map(|name| format!(" in bucket `{name}`"))
        .unwrap_or_default();

    match (code.as_str(), token_state, token_label, bucket) {
        (_, TokenState::Removed, ..) if is_fleet_token => format!("Devices come{token_clause} that is no longer valid"),
        (_, TokenState::Expired, ..) if is_fleet_token => format!("Devices come{token_clause} that has expired"),
        (_, TokenState::Unknown, ..) if is_fleet_token => format!("Devices come{token_clause} that is not accepted"),
        ("forbidden", ..) if is_fleet_token => format!("Devices{token_clause} ask for more than it allows{bucket_clause}"),
        (_, TokenState::Removed, Some(token), _) => format!("The {token} was removed, and is still in use"),
        (_, TokenState::Expired, Some(token), _) => format!("The {token} has expired, and is still in use"),
        (_, TokenState::Unknown, ..) => {
            format!("Requests{bucket_clause} come with a token that this cluster does not know")
        }
        ("too_many_requests", ..) => {
            format!("At least one device{token_clause} sends more requests than its fleet allows")
        }
        ("stale_receipt", ..) => format!("Workers{token_clause} report jobs{bucket_clause} after losing their lease"),
        ("unauthorized", ..) => format!("Requests{bucket_clause} come without a token"),
        ("forbidden", _, Some(token), _) => format!("The {token} does not allow what is asked{bucket_clause}"),
        ("no_such_bucket", .., Some(name)) => {
            let was_removed = state.was_bucket_removed(name);
            format!(
                "Requests{token_clause} name bucket `{name}`, which {}",
                if was_removed { "was removed" } else { "does not exist" }
            )
        }
        ("connections_full", ..) => {
            "All connections that this machine allows are in use (`connections_max`), so new ones wait".to_owned()
        }
        ("connections_of_one_address", ..) => {
            "One address has reached its limit of connections (`connections_per_address`)".to_owned()
        }
        ("busy", ..) => "This machine has reached its limit of requests at once, and answers `busy`".to_owned(),
        ("tls_handshake", ..) => "TLS handshakes fail".to_owned(),
        _ => format!("Requests{token_clause}{bucket_clause} are answered with `{code}`"),
    }
}
