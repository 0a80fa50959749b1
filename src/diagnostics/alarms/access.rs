//! Detects many refused tokens, as when a token was revoked, has expired or is wrong on the
//! devices.

use super::groups;
use crate::alarms::Alarms;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_features::fleets::NAME_PREFIX;
use ringfort_observe::alarm::Finding;
use ringfort_observe::refusals::TokenState;
use ringfort_observe::refusals::recent::{Fault, RefusedTokens};
use ringfort_proto::alarm_code::Code;

impl Alarms {
    /// Reports the groups of requests that keep `failing` because of their token, and a high rate
    /// of refused tokens.
    pub(super) fn access_refused(&self, failing: &[RefusalView]) -> Option<Finding> {
        let group_text =
            (!failing.is_empty()).then(|| groups::describe(failing, &self.control.state()));
        let cause = group_text
            .into_iter()
            .chain(self.refusals.many_tokens().map(|many| describe(&many)))
            .reduce(|one, next| format!("{one} {next}"))?;

        let remedy = match failing.first().map(|group| (group.code.as_str(), group)) {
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
        let to_do = format!(
            "{remedy} `ringfort audit --access` shows who changed tokens, and `ringfort refused` all refusals."
        );

        Some(groups::add_facts(
            self.own_finding(Code::AccessRefused, cause, to_do),
            failing,
            &self.control.state(),
        ))
    }
}

/// Describes how many requests were refused, why, and where they came from.
fn describe(RefusedTokens { by_fault, total }: &RefusedTokens) -> String {
    let count = |fault| by_fault.get(&fault).copied().unwrap_or(0);
    let [missing, unknown, forbidden] = [
        Fault::MissingToken,
        Fault::UnknownToken,
        Fault::ForbiddenToken,
    ]
    .map(count);
    let why = match (missing, unknown, forbidden) {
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
                .map(|(count, why)| format!("{count} {why}"));
            parts.collect::<Vec<_>>().join(", ")
        }
    };

    let addresses = total.by_address.len();
    let has_more_addresses = total.by_address.values().sum::<u64>() < total.count;
    let origin = match total.top_address() {
        None => String::new(),
        Some((top_address, _)) if addresses == 1 && !has_more_addresses => {
            format!(" All came from {top_address}.")
        }
        Some((top_address, count)) => {
            let more = if has_more_addresses { " or more" } else { "" };
            format!(
                " They came from {addresses}{more} addresses, most from {top_address} ({count})."
            )
        }
    };
    format!(
        "In the last minute {} requests were refused: {why}.{origin} Such devices read and write nothing.",
        total.count
    )
}

#[cfg(test)]
mod tests {
    use super::{Fault, RefusedTokens, describe};

    /// Describes these refusals, of which `from` has the counts of the addresses that are known.
    fn described(by_fault: &[(Fault, u64)], from: &[u64]) -> String {
        let mut tokens = RefusedTokens::default();
        tokens.by_fault.extend(by_fault.iter().copied());
        tokens.total.count = tokens.by_fault.values().sum();
        for (host, count) in (7..).zip(from) {
            tokens
                .total
                .by_address
                .insert([10, 0, 0, host].into(), *count);
        }
        describe(&tokens)
    }

    #[test]
    fn the_description_gives_count_reason_and_origin() {
        let unknown = (Fault::UnknownToken, 412);
        let forbidden = (Fault::ForbiddenToken, 8);
        let missing = (Fault::MissingToken, 3);
        let both = described(&[unknown, forbidden], &[400, 6, 6]);

        for (text, expected) in [
            (
                &described(&[unknown], &[400, 6, 6]),
                "revoked or expired. They came from 3 addresses, most from 10.0.0.7 (400).",
            ),
            (&described(&[unknown], &[412]), "All came from 10.0.0.7."),
            (&both, "420 requests were refused: 412 with one that is"),
            (&both, "8 with one that does"),
            (&both, "from 3 or more addresses"),
            (&described(&[forbidden], &[]), "what they ask. Such"),
            (&described(&[missing], &[]), "they came without a token."),
            (&described(&[missing, unknown], &[]), "3 came without a"),
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
