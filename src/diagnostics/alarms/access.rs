//! Detects many refused tokens, as when a token was revoked, has expired or is wrong on the
//! devices.

use super::groups;
use crate::alarms::Alarms;
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_features::fleets::NAME_PREFIX;
use ringfort_observe::alarm::Finding;
use ringfort_observe::alarm::detect::ManyRefused;
use ringfort_observe::refusals::TokenState;
use ringfort_proto::alarm_code::Code;

impl Alarms {
    /// Reports the groups of requests that keep `failing` because of their token, and a high rate
    /// of refused tokens.
    pub(super) fn access_refused(&self, failing: &[RefusalView]) -> Option<Finding> {
        let group_text =
            (!failing.is_empty()).then(|| groups::describe(failing, &self.control.state()));
        let cause = group_text
            .into_iter()
            .chain(
                self.refusals
                    .many_refused_tokens()
                    .map(|many| describe(&many)),
            )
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
            Finding::new(Code::AccessRefused, self.own_subject(), cause, to_do),
            failing,
            &self.control.state(),
        ))
    }
}

/// Describes how many requests were refused, why, and where they came from.
fn describe(many: &ManyRefused) -> String {
    let ManyRefused {
        missing,
        unknown,
        forbidden,
        addresses,
        has_more_addresses,
        top_address,
    } = many;
    let total = missing + unknown + forbidden;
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
                .filter(|(count, _)| **count > 0)
                .map(|(count, why)| format!("{count} {why}"));
            parts.collect::<Vec<_>>().join(", ")
        }
    };

    let origin = match top_address {
        None => String::new(),
        Some((top_address, _)) if *addresses == 1 && !has_more_addresses => {
            format!(" All came from {top_address}.")
        }
        Some((top_address, count)) => {
            let more = if *has_more_addresses { " or more" } else { "" };
            format!(
                " They came from {addresses}{more} addresses, most from {top_address} ({count})."
            )
        }
    };
    format!(
        "In the last minute {total} requests were refused: {why}.{origin} Such devices read and write nothing."
    )
}

#[cfg(test)]
mod tests {
    use super::describe;
    use ringfort_observe::alarm::detect::ManyRefused;

    #[test]
    fn description_gives_count_reason_and_origin() {
        let top_address = Some(([10, 0, 0, 7].into(), 400));
        let many = ManyRefused {
            missing: 0,
            unknown: 412,
            forbidden: 0,
            addresses: 3,
            has_more_addresses: false,
            top_address,
        };
        let text = describe(&many);
        assert!(text.starts_with(
            "In the last minute 412 requests were refused: their token is unknown, revoked or"
        ));
        assert!(
            text.contains("expired. They came from 3 addresses, most from 10.0.0.7 (400)."),
            "{text}"
        );
        let both = describe(&ManyRefused {
            forbidden: 8,
            has_more_addresses: true,
            ..many.clone()
        });
        assert!(both.contains("last minute 420"));
        assert!(both.contains("412 with one that is"));
        assert!(both.contains("8 with one that does"));
        assert!(both.contains("from 3 or more addresses"), "{both}");
        assert!(
            describe(&ManyRefused {
                addresses: 1,
                ..many.clone()
            })
            .contains("All came from 10.0.0.7.")
        );
        let scopes = describe(&ManyRefused {
            unknown: 0,
            forbidden: 9,
            top_address: None,
            ..many.clone()
        });
        assert!(
            scopes.contains("refused: their token does not allow what they ask. Such"),
            "{scopes}"
        );
        let none = describe(&ManyRefused {
            missing: 3,
            unknown: 0,
            ..many.clone()
        });
        assert!(
            none.contains("last minute 3 requests were refused: they came without a token."),
            "{none}"
        );
        assert!(
            describe(&ManyRefused { missing: 3, ..many })
                .contains("3 came without a token, 412 with one that")
        );
    }
}
