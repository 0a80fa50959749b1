//! Parses the URL query that filters the log, for both the API and the console.

use crate::problem::Problem;
use crate::query::{Query, bad_parameter};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_PAGE_LINES, LOG_PAGE_LINES_MAX};
use ringfort_base::time::WallTime;
use ringfort_diagnostics::logs::merged::LogQuery;
use ringfort_node::Node;
use ringfort_proto::diagnostics::search::{Key, Level, LineSearch};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_proto::typed_time::{FORMS_OR_AGO, Period};

pub const PARAMETERS: [&str; 9] = [
    "node", "level", "target", "text", "regex", "since", "until", "after", "before",
];

/// An empty parameter counts as absent. An error names the invalid one.
pub fn read(node: &Node, query: &Query) -> Result<LogQuery, Problem> {
    read_by(query, |given| named(node, given))
}

/// [`read`] with a custom lookup for the `node` parameter.
pub fn read_by(
    query: &Query,
    named: impl FnOnce(Option<&str>) -> Result<Option<NodeId>, Problem>,
) -> Result<LogQuery, Problem> {
    let given =
        |name: &'static str| Ok::<_, Problem>(query.text(name)?.filter(|text| !text.is_empty()));
    let level = given("level")?.map(|level| {
        Level::parse(level)
            .ok_or_else(|| bad_parameter("level", "one of error, warn, info, debug and trace"))
    });
    let cursor = |name: &'static str| {
        let cursor = given(name)?.map(|text| {
            Key::parse(text).ok_or_else(|| bad_parameter(name, "the `next` of a page before"))
        });
        cursor.transpose()
    };
    let owned = |text: Option<&str>| text.map(str::to_owned);
    let search = LineSearch {
        level: level.transpose()?,
        target: owned(given("target")?),
        text: owned(given("text")?),
        regex: owned(given("regex")?),
        since_ms: period(query, "since")?.map(|since| since.first_ms),
        until_ms: period(query, "until")?.map(|until| until.last_ms),
    };
    let after = cursor("after")?;
    let before = cursor("before")?;
    if after.is_some() && before.is_some() {
        return Err(Problem::bad_request(
            "bad_parameter",
            "`after` and `before` are for one direction each; give one",
        ));
    }
    let lines_max = query.number::<usize>("limit")?.unwrap_or(LOG_PAGE_LINES);
    if !(1..=LOG_PAGE_LINES_MAX).contains(&lines_max) {
        return Err(bad_parameter("limit", format!("1 to {LOG_PAGE_LINES_MAX}")));
    }
    Ok(LogQuery {
        node: named(given("node")?)?,
        search,
        after,
        before,
        lines_max,
    })
}

/// Finds a node by id or name. `None` for `all`. Removed nodes count too, because their last lines
/// may be of interest.
pub fn named(node: &Node, named: Option<&str>) -> Result<Option<NodeId>, Problem> {
    let Some(named) = named.filter(|named| *named != "all") else {
        return Ok(None);
    };
    let state = node.control.state();
    let by_name = state
        .members
        .iter()
        .find(|(id, member)| id.to_string() == named || member.name == named);
    let me = &node.cluster.who;
    let is_me = me.node.to_string() == named || me.name == named;
    let found = by_name.map(|(id, _)| *id).or(is_me.then_some(me.node));
    let unknown = || bad_parameter("node", "a node's number or name, or all");
    found.map(Some).ok_or_else(unknown)
}

/// Parses a parameter that is a time or an age.
pub fn period(query: &Query, name: &'static str) -> Result<Option<Period>, Problem> {
    let bad = || bad_parameter(name, FORMS_OR_AGO);
    let given = query.text(name)?.filter(|text| !text.is_empty());
    given
        .map(|text| Period::parse_or_ago(text, WallTime::now().as_millis()).ok_or_else(bad))
        .transpose()
}

/// The cursor before all lines logged from now on, where following the log starts.
pub fn now() -> Key {
    Key::at(Stamp::of_ms(WallTime::now().as_millis()))
}
