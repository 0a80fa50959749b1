//! Parses the URL query of a device search, for both the API and the console.

use crate::problem::Problem;
use crate::query::{self, Query};
use ringfort_apps::devices::{DeviceQuery, Filter};
use ringfort_base::units;
use ringfort_features::fleets::last_seen::table::ACTIVE_WINDOW_S;

/// The maximum length of a text parameter. A longer text cannot match any id.
const TEXT_BYTES_MAX: usize = 1024;
/// The largest value of the query parameter `within`, which sets how recently a device must have
/// been seen to count as active. A larger value would be useless, because last-seen records are
/// deleted at this age.
const ACTIVE_WINDOW_S_MAX: u32 = 180 * 24 * 3600;

pub fn parse(query: &Query, limit: usize) -> Result<DeviceQuery, Problem> {
    let text_parameter = |name| match query.text_or_empty(name)? {
        text if text.len() <= TEXT_BYTES_MAX => Ok(text.to_owned()),
        _ => Err(Problem::bad_parameter(format!(
            "`{name}` is longer than any id"
        ))),
    };

    let filter_name = query.text("only")?.unwrap_or(Filter::All.name());
    let filter = Filter::ALL
        .into_iter()
        .find(|filter| filter.name() == filter_name);
    let filter = filter.ok_or_else(|| {
        let names = Filter::ALL.map(Filter::name).join(", ");
        Problem::bad_parameter(format!("`only` is one of {names}"))
    })?;

    let window_text = Some(text_parameter("within")?).filter(|window_text| !window_text.is_empty());
    let active_window_s = window_text
        .as_deref()
        .map(parse_active_window)
        .transpose()?
        .filter(|seconds| *seconds != ACTIVE_WINDOW_S);

    let fleet = Some(text_parameter("fleet")?).filter(|name| !name.is_empty());
    Ok(DeviceQuery {
        fleet,
        text: text_parameter("search")?.trim().to_owned(),
        filter,
        active_window_s,
        after_id: text_parameter("after")?,
        limit,
    })
}

fn parse_active_window(text: &str) -> Result<u32, Problem> {
    let seconds = units::parse_duration_ms(text)
        .ok()
        .and_then(|ms| u32::try_from(ms / 1000).ok());
    let seconds =
        seconds.filter(|seconds| (ACTIVE_WINDOW_S..=ACTIVE_WINDOW_S_MAX).contains(seconds));
    seconds.ok_or_else(|| query::bad_parameter("within", "a duration from 15m to 180d"))
}
