//! Describes groups of refused requests, for the alarms `access_refused` and `requests_refused`.

use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_base::time;
use ringfort_features::fleets::NAME_PREFIX;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::TokenState;
use ringfort_proto::control::State;
use ringfort_proto::resource::{CallerName, ResourceKind};

/// The maximum number of causes that one alarm describes. The table of refusals lists all groups.
const GROUPS_DESCRIBED_MAX: usize = 4;

/// Describes each cause once. Groups with the same cause are merged, because a removed token may be
/// refused in many buckets.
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
        .checked_sub(GROUPS_DESCRIBED_MAX + 1)
        .map(|excess| format!("{} more groups fail.", excess + 1));
    let descriptions = causes
        .into_iter()
        .take(GROUPS_DESCRIBED_MAX)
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
        from,
        route,
        reason,
        ..
    } = group;

    let from_clause = from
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

/// Adds the callers, buckets and start times of the groups to the finding.
pub(super) fn add_facts(mut finding: Finding, groups: &[RefusalView], state: &State) -> Finding {
    for group in groups {
        let caller = group
            .token
            .as_deref()
            .map(|name| CallerName(name).resource());
        let may_break_fleet_rule = group.is_caused_by_token()
            || ["too_many_requests", "volume_used_up"].contains(&group.code.as_str());
        if may_break_fleet_rule
            && let Some(fleet) = caller
                .as_ref()
                .filter(|caller| caller.kind == ResourceKind::Fleet)
        {
            let name = if state.sections.fleets.contains_key(&fleet.name) {
                &fleet.name
            } else {
                ""
            };
            finding
                .facts
                .limiting_fleet
                .get_or_insert_with(|| ResourceKind::Fleet.named(name));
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
        .take(GROUPS_DESCRIBED_MAX)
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

    let with_token = token
        .as_ref()
        .map(|token| format!(" with {token}"))
        .unwrap_or_default();
    let in_bucket = bucket
        .as_ref()
        .map(|name| format!(" in bucket `{name}`"))
        .unwrap_or_default();

    match (code.as_str(), token_state, token, bucket) {
        (_, TokenState::Removed, ..) if is_fleet_token => format!("Devices come{with_token} that is no longer valid"),
        (_, TokenState::Expired, ..) if is_fleet_token => format!("Devices come{with_token} that has expired"),
        (_, TokenState::Unknown, ..) if is_fleet_token => format!("Devices come{with_token} that is not accepted"),
        ("forbidden", ..) if is_fleet_token => format!("Devices{with_token} ask for more than it allows{in_bucket}"),
        (_, TokenState::Removed, Some(token), _) => format!("The {token} was removed, and is still in use"),
        (_, TokenState::Expired, Some(token), _) => format!("The {token} has expired, and is still in use"),
        (_, TokenState::Unknown, ..) => {
            format!("Requests{in_bucket} come with a token that this cluster does not know")
        }
        ("too_many_requests", ..) => {
            format!("At least one device{with_token} sends more requests than its fleet allows")
        }
        ("stale_receipt", ..) => format!("Workers{with_token} report jobs{in_bucket} after losing their lease"),
        ("unauthorized", ..) => format!("Requests{in_bucket} come without a token"),
        ("forbidden", _, Some(token), _) => format!("The {token} does not allow what is asked{in_bucket}"),
        ("no_such_bucket", .., Some(name)) => {
            let was_removed = state.was_bucket_removed(name);
            format!(
                "Requests{with_token} name bucket `{name}`, which {}",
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
        _ => format!("Requests{with_token}{in_bucket} are answered with `{code}`"),
    }
}
