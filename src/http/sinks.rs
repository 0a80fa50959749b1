//! Parses and checks requests about sinks, for both the API and the console. A sink delivers the
//! changes of buckets to an external system.

use axum::http::Uri;

use crate::path;
use crate::problem::Problem;
use ringfort_features::sinks;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::typed_time::{ACCEPTED_FORMS, Period};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Returns the sink name in this path parameter. Fails if the name is invalid or belongs to an
/// internal sink.
pub fn sink_name_from_path(uri: &Uri, param: path::Param) -> Result<String, Problem> {
    let name = param.extract(uri)?;
    sinks::check_not_internal(&name)?;
    Ok(name)
}

/// Checks that the caller has the access scope `data`. Some sink actions need it in addition to the
/// scope `operate`, which their routes require. A caller without `data` gets a 403, or a 404 if the
/// sink does not exist.
pub async fn check_data_scope(
    node: &Node,
    caller: &Caller,
    sink_name: &str,
) -> Result<(), NodeError> {
    if !caller.may(Need::Data) {
        node.sinks.view(sink_name, false).await?;
    }
    caller.check(Need::Data)
}

fn parse_period(field: &str, text: &str) -> Result<Period, Problem> {
    let error_detail = || {
        format!(
            "{field}: `{}` is no time; write {ACCEPTED_FORMS}",
            text.escape_debug()
        )
    };
    Period::parse(text)
        .ok_or_else(|| Problem::unprocessable("out_of_range", error_detail()).with_field(field))
}

/// Parses an inclusive time span. Fails with a 422 if a time is invalid, or if `from` is later than
/// `to`.
/// - Without `from`, the span starts 24 hours before `to`, or 24 hours ago if both are missing.
/// - Without `to`, it ends an hour from now, or an hour after `from` if that is later.
pub fn parse_time_span(
    from: Option<&str>,
    to: Option<&str>,
    now_ms: u64,
) -> Result<(u64, u64), Problem> {
    let to_ms = to
        .map(|to| parse_period("to", to))
        .transpose()?
        .map(|to| to.last_ms);
    let default_from_ms = to_ms
        .map_or(now_ms, |last_ms| last_ms + 1)
        .saturating_sub(DAY_MS);
    let from_ms = from
        .map(|from| parse_period("from", from))
        .transpose()?
        .map_or(default_from_ms, |from| from.first_ms);

    // The default end is an hour ahead, because a node with a fast clock logs changes with future
    // timestamps.
    let to_ms = to_ms.unwrap_or(now_ms.max(from_ms) + HOUR_MS);
    if from_ms > to_ms {
        return Err(
            Problem::unprocessable("out_of_range", "`from` is later than `to`").with_field("from"),
        );
    }
    Ok((from_ms, to_ms))
}

#[cfg(test)]
mod tests {
    use super::{DAY_MS, HOUR_MS, parse_time_span};

    #[test]
    fn time_span_includes_the_whole_day_or_hour_of_its_bounds() {
        let span_of = |from, to| parse_time_span(from, to, 9 * DAY_MS).ok();
        assert_eq!(
            span_of(Some("1970-01-02"), Some("1970-01-02")),
            Some((DAY_MS, 2 * DAY_MS - 1))
        );
        assert_eq!(
            span_of(Some("1970-01-01T03:00:00+01:00"), Some("1970-01-01T02")),
            Some((2 * HOUR_MS, 3 * HOUR_MS - 1))
        );
        assert_eq!(
            span_of(None, Some("1970-01-02")),
            Some((DAY_MS, 2 * DAY_MS - 1))
        );
        assert_eq!(
            span_of(None, None),
            Some((8 * DAY_MS, 9 * DAY_MS + HOUR_MS))
        );
        assert_eq!(
            span_of(Some("1970-01-01 02:00"), Some("1970-01-01")),
            Some((2 * HOUR_MS, DAY_MS - 1))
        );
        for invalid_from in ["", "1970-02-30", "1970-01-01T24", "ü", "1970-01-04"] {
            assert_eq!(
                span_of(Some(invalid_from), Some("1970-01-03")),
                None,
                "{invalid_from}"
            );
        }
    }
}
