//! Describes groups of refused requests, for the alarms `access_refused` and `requests_refused`. A
//! group consists of the refusals with the same error code, token and bucket.

use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_base::time;
use ringfort_features::fleets::NAME_PREFIX;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::TokenState;
use ringfort_proto::control::State;
use ringfort_proto::resource::{CallerName, ResourceKind};

/// The maximum number of causes that one alarm's text describes.
const CAUSES_DESCRIBED_MAX: usize = 4;

/// Describes why the groups are refused. Groups with the same cause are merged: a removed token,
/// for example, has a group for each bucket in which it is used.
pub(super) fn describe(groups: &[RefusalView], state: &State) -> String {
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

    let overflow_note = causes
        .len()
        .checked_sub(CAUSES_DESCRIBED_MAX + 1)
        .map(|omitted_after_first| format!("{} more groups fail.", omitted_after_first + 1));
    let descriptions = causes
        .into_iter()
        .take(CAUSES_DESCRIBED_MAX)
        .map(|(cause, count, group)| describe_group(&cause, count, group));
    descriptions
        .chain(overflow_note)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Describes `count` refusals with one `cause`. The details are taken from `group`.
fn describe_group(cause: &str, count: u64, group: &RefusalView) -> String {
    let RefusalView {
        first: first_at,
        from: last_address,
        route,
        reason,
        ..
    } = group;

    let from_clause = last_address
        .map(|address| format!(", the last from {address}"))
        .unwrap_or_default();
    let reason = reason
        .as_ref()
        .map(|reason| format!(": {reason}"))
        .unwrap_or_default();
    let last_request = route
        .as_ref()
        .map(|route| format!(" That was `{route}`{reason}."))
        .unwrap_or_default();
    format!("{cause}: {count} refused since {first_at}{from_clause}.{last_request}")
}

/// Adds the callers, buckets and start times of the groups to the finding. If a fleet (a set of
/// devices with common rights and limits) may have caused the refusals, adds that fleet too.
pub(super) fn add_facts(mut finding: Finding, groups: &[RefusalView], state: &State) -> Finding {
    for group in groups {
        let caller = group
            .token
            .as_deref()
            .map(|name| CallerName(name).resource());
        let may_be_due_to_fleet = group.is_caused_by_token()
            || ["too_many_requests", "volume_used_up"].contains(&group.code.as_str());
        if may_be_due_to_fleet
            && let Some(fleet) = caller
                .as_ref()
                .filter(|caller| caller.kind == ResourceKind::Fleet)
        {
            // An empty name means that the fleet was removed.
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
            .with_resources(caller)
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
        .is_some_and(|name| name.starts_with(NAME_PREFIX));
    let token = token
        .as_deref()
        .map(|name| CallerName(name).to_string())
        .map(|caller| {
            if is_fleet_token {
                format!("a token of {caller}")
            } else {
                caller
            }
        });

    let token_clause = token
        .as_ref()
        .map(|token| format!(" with {token}"))
        .unwrap_or_default();
    let bucket_clause = bucket
        .as_ref()
        .map(|name| format!(" in bucket `{name}`"))
        .unwrap_or_default();

    match (code.as_str(), token_state, token, bucket) {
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
