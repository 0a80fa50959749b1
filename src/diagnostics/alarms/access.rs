//! Raises an alarm when many requests are refused because of their token, for example because the
//! devices' token is revoked, expired or wrong.

use super::groups;
use crate::alarms::Alarms;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_features::fleets::NAME_PREFIX;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::TokenState;
use ringfort_observe::refusals::recent::{RefusalCause, RefusedTokens};
use ringfort_proto::alarm_code::Code;

impl Alarms {
    /// Reports requests that keep failing because of their token, and a high overall rate of
    /// refused tokens. Each of `failing_groups` is the refused requests that share an error code,
    /// token and bucket.
    pub(super) fn access_refused_finding(&self, failing_groups: &[RefusalView]) -> Option<Finding> {
        let group_text = (!failing_groups.is_empty())
            .then(|| groups::describe(failing_groups, &self.control.state()));
        let cause = group_text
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
                    .is_some_and(|name| name.starts_with(NAME_PREFIX)) =>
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
            self.own_finding(Code::AccessRefused, cause, full_remedy),
            failing_groups,
            &self.control.state(),
        ))
    }
}

/// Describes how many requests were refused, why, and where they came from.
fn describe_refused_tokens(RefusedTokens { by_fault, total }: &RefusedTokens) -> String {
    let count = |fault| by_fault.get(&fault).copied().unwrap_or(0);
    let [missing, unknown, forbidden] = [
        RefusalCause::MissingToken,
        RefusalCause::UnknownToken,
        RefusalCause::ForbiddenToken,
    ]
    .map(count);
    let reason = match (missing, unknown, forbidden) {
        (0, 0, _) => "their token does not allow what they ask".to_owned(),
        (0, _, 0) => "their token is unknown, revoked or expired".to_owned(),
        (_, 0, 0) => "they came without a token".to_owned(),
        _ => {
            let reasons = [
                (missing, "came without a token"),
                (unknown, "with one that is unknown, revoked or expired"),
                (forbidden, "with one that does not allow what they ask"),
            ];
            let parts = reasons
                .iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, reason)| format!("{count} {reason}"));
            parts.collect::<Vec<_>>().join(", ")
        }
    };

    let address_count = total.by_address.len();
    let has_more_addresses = total.by_address.values().sum::<u64>() < total.count;
    let origin = match total.top_address() {
        None => String::new(),
        Some((top_address, _)) if address_count == 1 && !has_more_addresses => {
            format!(" All came from {top_address}.")
        }
        Some((top_address, count)) => {
            let or_more = if has_more_addresses { " or more" } else { "" };
            format!(
                " They came from {address_count}{or_more} addresses, most from {top_address} ({count})."
            )
        }
    };
    format!(
        "In the last minute {} requests were refused: {reason}.{origin} Such devices read and write nothing.",
        total.count
    )
}

#[cfg(test)]
mod tests {
    use super::{RefusalCause, RefusedTokens, describe_refused_tokens};

    /// Describes the refusals in `by_fault`. `counts_by_address` has the number of refusals for
    /// each tracked client address.
    fn describe_refusals(by_fault: &[(RefusalCause, u64)], counts_by_address: &[u64]) -> String {
        let mut tokens = RefusedTokens::default();
        tokens.by_fault.extend(by_fault.iter().copied());
        tokens.total.count = tokens.by_fault.values().sum();
        for (host, count) in (7..).zip(counts_by_address) {
            tokens
                .total
                .by_address
                .insert([10, 0, 0, host].into(), *count);
        }
        describe_refused_tokens(&tokens)
    }

    #[test]
    fn the_description_gives_count_reason_and_origin() {
        let unknown = (RefusalCause::UnknownToken, 412);
        let forbidden = (RefusalCause::ForbiddenToken, 8);
        let missing = (RefusalCause::MissingToken, 3);
        let mixed_reasons = describe_refusals(&[unknown, forbidden], &[400, 6, 6]);

        for (text, expected) in [
            (
                &describe_refusals(&[unknown], &[400, 6, 6]),
                "revoked or expired. They came from 3 addresses, most from 10.0.0.7 (400).",
            ),
            (
                &describe_refusals(&[unknown], &[412]),
                "All came from 10.0.0.7.",
            ),
            (
                &mixed_reasons,
                "420 requests were refused: 412 with one that is",
            ),
            (&mixed_reasons, "8 with one that does"),
            (&mixed_reasons, "from 3 or more addresses"),
            (&describe_refusals(&[forbidden], &[]), "what they ask. Such"),
            (
                &describe_refusals(&[missing], &[]),
                "they came without a token.",
            ),
            (
                &describe_refusals(&[missing, unknown], &[]),
                "3 came without a",
            ),
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
