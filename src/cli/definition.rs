//! What `create` and `set` have in common for fleets, sinks, sources and tasks.
//!
//! The API replaces these definitions as a whole. So `create` applies its options to an empty
//! definition, and `set` applies them to the one that it has just read.

use clap::{Arg, Args};

#[derive(Args, Debug, Clone)]
pub(crate) struct Schedule {
    /// An interval, such as 10m; at least 10s
    #[arg(long, value_name = "DURATION", conflicts_with = "cron")]
    pub every: Option<String>,
    /// Minute, hour, day, month and weekday, such as "0 2 * * *"
    #[arg(long, value_name = "EXPRESSION")]
    pub cron: Option<String>,
    /// The time zone of --cron, such as Europe/Stockholm [default: UTC]
    #[arg(long)]
    pub zone: Option<String>,
}

impl Schedule {
    /// An interval replaces a cron expression with its zone, and a cron expression replaces an
    /// interval.
    pub(crate) fn apply_to(&self, current: Self) -> Self {
        if self.every.is_some() {
            return self.clone();
        }

        Self {
            every: if self.cron.is_some() {
                None
            } else {
                current.every
            },
            cron: self.cron.clone().or(current.cron),
            zone: self.zone.clone().or(current.zone),
        }
    }
}

/// Returns the values of a repeatable option if it has any, because they replace the whole list.
pub(crate) fn given_or(given: &[String], current: Vec<String>) -> Vec<String> {
    if given.is_empty() {
        current
    } else {
        given.to_vec()
    }
}

/// Removes the default from the help of an option that `set` shares with `create`, because `set`
/// applies no defaults.
pub(crate) fn hide_default(option: Arg) -> Arg {
    let help = option
        .get_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    match help.split_once(" [default: ") {
        Some((description, _)) => option.help(description.to_owned()),
        None => option,
    }
}

pub(crate) fn replaced_warning(noun: &str, name: &str) -> String {
    format!(
        "{noun} `{name}` already existed, and its definition was replaced; `ringfort {noun} set` changes single options"
    )
}
