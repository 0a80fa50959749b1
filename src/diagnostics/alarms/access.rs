//! Raises an alarm when many requests are refused because of their access token. The token may be
//! revoked, expired or wrong, for example.

use super::groups;
use crate::alarms::Alarms;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_features::fleets::CALLER_NAME_PREFIX;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::TokenState;
use ringfort_observe::refusals::recent::{RefusalCause, RefusedTokens};
use ringfort_proto::alarm_code::Code;

impl Alarms {
    /// Reports requests that are refused because of their token, if the same refusal keeps
    /// recurring or the overall rate is high. `failing_groups` holds the recurring refusals,
    /// grouped by error code, token and bucket.
    pub(super) fn access_refused_finding(&self, failing_groups: &[RefusalView]) -> Option<Finding> {
        let groups_description = (!failing_groups.is_empty())
            .then(|| groups::describe_groups(failing_groups, &self.control.state()));
        let cause = groups_description
            .into_iter()
            .chain(
                self.refusals
                    .alarming_token_refusals()
                    .map(|refused_tokens| describe_refused_tokens(&refused_tokens)),
            )
            .reduce(|text, next_text| format!("{text} {next_text}"))?;

        let remedy = match failing_groups
            .first()
            .map(|group| (group.code.as_str(), group))
        {
            Some((_, group)) if group.token_state == TokenState::Expired => {
                "Give those clients new tokens."
            }
            Some(("forbidden", group))
                if group
                    .token
                    .as_ref()
                    .is_some_and(|name| name.starts_with(CALLER_NAME_PREFIX)) =>
            {
                "Give the fleet the pattern that it lacks, or correct what its devices request."
            }
            Some(("forbidden", _)) => "Give that program a token that allows these requests.",
            Some(_) | None => "Give those clients a token that this cluster accepts.",
        };
        let full_remedy = format!(
            "{remedy} `ringfort audit --access` shows who changed tokens, and `ringfort refused` all refusals."
        );

        Some(groups::add_facts(
            self.local_finding(Code::AccessRefused, cause, full_remedy),
            failing_groups,
            &self.control.state(),
        ))
    }
}

/// Describes how many requests were refused, why, and where they came from.
fn describe_refused_tokens(
    RefusedTokens {
        count_by_cause: counts_by_cause,
        total_stats,
    }: &RefusedTokens,
) -> String {
    let count_of = |cause| counts_by_cause.get(&cause).copied().unwrap_or(0);
    let [missing_count, unknown_count, forbidden_count] = [
        RefusalCause::MissingToken,
        RefusalCause::UnknownToken,
        RefusalCause::ForbiddenToken,
    ]
    .map(count_of);
    let reason = match (missing_count, unknown_count, forbidden_count) {
        (0, 0, _) => "their token does not allow what they ask".to_owned(),
        (0, _, 0) => "their token is unknown, revoked or expired".to_owned(),
        (_, 0, 0) => "they came without a token".to_owned(),
        _ => {
            let reasons = [
                (missing_count, "came without a token"),
                (
                    unknown_count,
                    "with one that is unknown, revoked or expired",
                ),
                (
                    forbidden_count,
                    "with one that does not allow what they ask",
                ),
            ];
            let reason_texts = reasons
                .iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, reason)| format!("{count} {reason}"));
            reason_texts.collect::<Vec<_>>().join(", ")
        }
    };

    let address_count = total_stats.count_by_address.len();
    let has_untracked_addresses =
        total_stats.count_by_address.values().sum::<u64>() < total_stats.count;
    let origin_sentence = match total_stats.top_address() {
        None => String::new(),
        Some((top_address, _)) if address_count == 1 && !has_untracked_addresses => {
            format!(" All came from {top_address}.")
        }
        Some((top_address, count)) => {
            let or_more_suffix = if has_untracked_addresses {
                " or more"
            } else {
                ""
            };
            format!(
                " They came from {address_count}{or_more_suffix} addresses, most from {top_address} ({count})."
            )
        }
    };
    format!(
        "In the last minute {} requests were refused: {reason}.{origin_sentence} Such devices read and write nothing.",
        total_stats.count
    )
}

#[cfg(test)]
mod tests {
    use super::{RefusalCause, RefusedTokens, describe_refused_tokens};

    /// Describes the refusals in `counts_by_cause`. `counts_by_address` has the number of refusals
    /// for each tracked client address.
    fn describe_refusals(
        counts_by_cause: &[(RefusalCause, u64)],
        counts_by_address: &[u64],
    ) -> String {
        let mut tokens = RefusedTokens::default();
        tokens
            .count_by_cause
            .extend(counts_by_cause.iter().copied());
        tokens.total_stats.count = tokens.count_by_cause.values().sum();
        for (last_octet, count) in (7..).zip(counts_by_address) {
            tokens
                .total_stats
                .count_by_address
                .insert([10, 0, 0, last_octet].into(), *count);
        }
        describe_refused_tokens(&tokens)
    }

    #[test]
    fn description_states_count_reason_and_client_addresses() {
        let unknown_token = (RefusalCause::UnknownToken, 412);
        let forbidden_token = (RefusalCause::ForbiddenToken, 8);
        let missing_token = (RefusalCause::MissingToken, 3);
        let mixed_reasons_text = describe_refusals(&[unknown_token, forbidden_token], &[400, 6, 6]);

        for (text, expected) in [
            (
                &describe_refusals(&[unknown_token], &[400, 6, 6]),
                "revoked or expired. They came from 3 addresses, most from 10.0.0.7 (400).",
            ),
            (
                &describe_refusals(&[unknown_token], &[412]),
                "All came from 10.0.0.7.",
            ),
            (
                &mixed_reasons_text,
                "420 requests were refused: 412 with one that is",
            ),
            (&mixed_reasons_text, "8 with one that does"),
            (&mixed_reasons_text, "from 3 or more addresses"),
            (
                &describe_refusals(&[forbidden_token], &[]),
                "what they ask. Such",
            ),
            (
                &describe_refusals(&[missing_token], &[]),
                "they came without a token.",
            ),
            (
                &describe_refusals(&[missing_token, unknown_token], &[]),
                "3 came without a",
            ),
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
