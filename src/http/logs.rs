//! Parses the URL query that filters the log, for both the API and the console.

use crate::problem::Problem;
use crate::query::{Query, bad_parameter};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_PAGE_LINES_DEFAULT, LOG_PAGE_LINES_MAX};
use ringfort_base::time::WallTime;
use ringfort_diagnostics::log_search::LogQuery;
use ringfort_node::Node;
use ringfort_proto::diagnostics::search::{Level, LineKey, LineSearch};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_proto::typed_time::{ACCEPTED_FORMS_WITH_RELATIVE, Period};

/// Parses the filter. An empty parameter counts as absent. If a parameter is invalid, the error
/// names it.
pub fn parse_filter(node: &Node, query: &Query) -> Result<LogQuery, Problem> {
    parse_filter_with_lookup(query, |name| resolve_node(node, name))
}

/// Parses like [`parse_filter`], with a custom lookup for the `node` parameter.
pub fn parse_filter_with_lookup(
    query: &Query,
    find_node: impl FnOnce(Option<&str>) -> Result<Option<NodeId>, Problem>,
) -> Result<LogQuery, Problem> {
    let level = query.non_empty_text("level")?.map(|level| {
        Level::parse(level)
            .ok_or_else(|| bad_parameter("level", "one of error, warn, info, debug and trace"))
    });
    let parse_cursor = |name: &'static str| {
        let cursor = query.non_empty_text(name)?.map(|text| {
            LineKey::parse(text).ok_or_else(|| bad_parameter(name, "the `next` of a page before"))
        });
        cursor.transpose()
    };

    let to_owned = |text: Option<&str>| text.map(str::to_owned);
    let search = LineSearch {
        level: level.transpose()?,
        target: to_owned(query.non_empty_text("target")?),
        text: to_owned(query.non_empty_text("text")?),
        regex: to_owned(query.non_empty_text("regex")?),
        since_ms: parse_period(query, "since")?.map(|since| since.first_ms),
        until_ms: parse_period(query, "until")?.map(|until| until.last_ms),
    };

    let after = parse_cursor("after")?;
    let before = parse_cursor("before")?;
    if after.is_some() && before.is_some() {
        return Err(Problem::bad_parameter(
            "`after` and `before` are for one direction each; give one",
        ));
    }

    let lines_max = query
        .number::<usize>("limit")?
        .unwrap_or(LOG_PAGE_LINES_DEFAULT);
    if !(1..=LOG_PAGE_LINES_MAX).contains(&lines_max) {
        return Err(bad_parameter("limit", format!("1 to {LOG_PAGE_LINES_MAX}")));
    }

    Ok(LogQuery {
        node: find_node(query.non_empty_text("node")?)?,
        search,
        after,
        before,
        lines_max,
    })
}

/// Finds a node by id or name. Returns `None` if `name` is absent or `all`. Also finds removed
/// nodes, because their last log lines may be useful.
pub fn resolve_node(node: &Node, name: Option<&str>) -> Result<Option<NodeId>, Problem> {
    let Some(name) = name.filter(|name| *name != "all") else {
        return Ok(None);
    };

    let state = node.control.state();
    let matching_member = state
        .members
        .iter()
        .find(|(id, member)| id.to_string() == name || member.name == name);
    if let Some((id, _)) = matching_member {
        return Ok(Some(*id));
    }

    let local_identity = &node.cluster.identity;
    if local_identity.node.to_string() == name || local_identity.name == name {
        return Ok(Some(local_identity.node));
    }
    Err(bad_parameter("node", "a node's number or name, or all"))
}

/// Parses an absolute time, or a relative time such as `10m` (ten minutes ago). The result is a
/// period, because a date without a time covers a whole day.
pub fn parse_period(query: &Query, name: &'static str) -> Result<Option<Period>, Problem> {
    let invalid_parameter = || bad_parameter(name, ACCEPTED_FORMS_WITH_RELATIVE);
    query
        .non_empty_text(name)?
        .map(|text| {
            Period::parse_absolute_or_relative(text, WallTime::now().as_millis())
                .ok_or_else(invalid_parameter)
        })
        .transpose()
}

/// Returns the cursor for the current time, from which a client starts to tail the log.
pub fn cursor_at_now() -> LineKey {
    LineKey::first_at(Stamp::start_of_ms(WallTime::now().as_millis()))
}
