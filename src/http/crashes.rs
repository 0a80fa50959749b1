//! Parses the URL query that filters crash reports, for both the API and the console.

use crate::logs;
use crate::problem::Problem;
use crate::query::Query;
use ringfort_diagnostics::crashes::view::CrashQuery;
use ringfort_observe::crash::Kind;
use ringfort_observe::crash::filter::Filter;
use ringfort_proto::diagnostics::search::CrashSearch;

pub const PARAMETERS: [&str; 6] = ["kind", "node", "since", "until", "text", "regex"];

/// Parses the filter. An empty parameter counts as absent. If a parameter is invalid, the error
/// names it.
pub fn parse_filter(query: &Query) -> Result<CrashQuery, Problem> {
    let trimmed_parameter = |name: &'static str| {
        let text = query.text_or_empty(name)?.trim();
        Ok::<_, Problem>(Some(text).filter(|text| !text.is_empty()))
    };

    let kind = trimmed_parameter("kind")?.map(|kind| {
        let kind_names = Kind::ALL.map(Kind::name).join(", ");
        Kind::parse(kind)
            .ok_or_else(|| Problem::bad_parameter(format!("`kind` is none of {kind_names}")))
    });
    let to_owned = |text: Option<&str>| text.map(str::to_owned);
    let search = CrashSearch {
        text: to_owned(trimmed_parameter("text")?),
        regex: to_owned(trimmed_parameter("regex")?),
    };
    Filter::new(&search).map_err(|error| Problem::bad_parameter(error.to_string()))?;

    Ok(CrashQuery {
        kind: kind.transpose()?,
        node: to_owned(trimmed_parameter("node")?),
        since_ms: logs::parse_period(query, "since")?.map(|since| since.first_ms),
        until_ms: logs::parse_period(query, "until")?.map(|until| until.last_ms),
        search,
    })
}

#[cfg(test)]
mod tests {
    use super::parse_filter;
    use crate::query::Query;
    use ringfort_observe::crash::Kind;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    #[test]
    fn valid_filters_are_parsed_and_errors_name_the_invalid_parameter() {
        let parse = |query: &str| {
            let uri = format!("/crashes?{query}").parse().unwrap();
            parse_filter(
                &Query::parse(&uri, &super::PARAMETERS)
                    .map_err(|_unknown| ())
                    .unwrap(),
            )
        };
        let full_query =
            parse("kind=panic&node=n2&since=2026-11-29&until=2026-11-29&text=%20slow%20&regex=a.b")
                .unwrap();
        assert_eq!(
            (
                full_query.kind,
                full_query.node.as_deref(),
                full_query.search.text.as_deref()
            ),
            (Some(Kind::Panic), Some("n2"), Some("slow"))
        );
        assert_eq!(
            full_query.until_ms.unwrap() - full_query.since_ms.unwrap(),
            DAY_MS - 1
        );
        assert!(parse("kind=&text=&regex=").unwrap().search.text.is_none());
        for (invalid_query, quoted_parameter) in [
            ("kind=x", "`kind`"),
            ("since=x", "`since`"),
            ("regex=(", "`regex`"),
            ("until=x", "`until`"),
        ] {
            assert!(
                parse(invalid_query)
                    .unwrap_err()
                    .detail
                    .contains(quoted_parameter),
                "{invalid_query}"
            );
        }
    }
}
