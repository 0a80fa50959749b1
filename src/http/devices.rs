//! Parses a search for devices, which the API and the console share.

use crate::problem::Problem;
use crate::query::Query;
use ringfort_apps::devices::{DeviceQuery, Filter};

/// The longest id of an object.
const TEXT_BYTES_MAX: usize = 1024;

pub fn parse(query: &Query, limit: usize) -> Result<DeviceQuery, Problem> {
    let text = |name| match query.text(name)?.unwrap_or_default() {
        text if text.len() <= TEXT_BYTES_MAX => Ok(text.to_owned()),
        _ => Err(Problem::bad_request("bad_parameter", format!("`{name}` is longer than any id"))),
    };

    let only = query.text("only")?.unwrap_or(Filter::All.name());
    let filter = Filter::ALL.into_iter().find(|filter| filter.name() == only).ok_or_else(|| {
        Problem::bad_request("bad_parameter", format!("`only` is one of {}", Filter::ALL.map(Filter::name).join(", ")))
    })?;

    let fleet = Some(text("fleet")?).filter(|name| !name.is_empty());
    Ok(DeviceQuery { fleet, text: text("search")?.trim().to_owned(), filter, after: text("after")?, limit })
}
