//! Parses a search for devices, which the API and the console share.

use crate::problem::Problem;
use crate::query::{self, Query};
use ringfort_apps::devices::{DeviceQuery, Filter};
use ringfort_base::units;
use ringfort_features::fleets::last_seen::table::ACTIVE_S;

/// The longest id of an object.
const TEXT_BYTES_MAX: usize = 1024;
/// A node forgets a device after this time.
const PERIOD_S_MAX: u32 = 180 * 24 * 3600;

pub fn parse(query: &Query, limit: usize) -> Result<DeviceQuery, Problem> {
    let text = |name| match query.text_or_empty(name)? {
        text if text.len() <= TEXT_BYTES_MAX => Ok(text.to_owned()),
        _ => Err(Problem::bad_parameter(format!(
            "`{name}` is longer than any id"
        ))),
    };

    let only = query.text("only")?.unwrap_or(Filter::All.name());
    let filter = Filter::ALL.into_iter().find(|filter| filter.name() == only);
    let filter = filter.ok_or_else(|| {
        let names = Filter::ALL.map(Filter::name).join(", ");
        Problem::bad_parameter(format!("`only` is one of {names}"))
    })?;

    let within = Some(text("within")?).filter(|within| !within.is_empty());
    let active_s = within
        .as_deref()
        .map(parse_period)
        .transpose()?
        .filter(|seconds| *seconds != ACTIVE_S);

    let fleet = Some(text("fleet")?).filter(|name| !name.is_empty());
    Ok(DeviceQuery {
        fleet,
        text: text("search")?.trim().to_owned(),
        filter,
        active_s,
        after: text("after")?,
        limit,
    })
}

fn parse_period(text: &str) -> Result<u32, Problem> {
    let seconds = units::parse_duration_ms(text)
        .ok()
        .and_then(|ms| u32::try_from(ms / 1000).ok());
    let seconds = seconds.filter(|seconds| (ACTIVE_S..=PERIOD_S_MAX).contains(seconds));
    seconds.ok_or_else(|| query::bad_parameter("within", "a duration from 15m to 180d"))
}
