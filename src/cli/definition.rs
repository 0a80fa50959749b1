//! Helpers for the `create` and `set` subcommands of `ringfort fleet`, `sink`, `source` and `task`.
//! Each of those objects is configured by a JSON document, called its definition.
//!
//! The API can only replace a whole definition. So `create` applies its options to an empty
//! definition, and `set` reads the current definition and applies its options to it.

use clap::{Arg, Args};

#[derive(Args, Debug, Clone)]
pub(crate) struct ScheduleArguments {
    /// Run at this interval, such as 10m; at least 10s
    #[arg(long, value_name = "DURATION", conflicts_with = "cron")]
    pub every: Option<String>,
    /// Run on this cron schedule (minute, hour, day, month, weekday), such as "0 2 * * *"
    #[arg(long, value_name = "EXPRESSION")]
    pub cron: Option<String>,
    /// The time zone of --cron, such as Europe/Stockholm [default: UTC]
    #[arg(long)]
    pub zone: Option<String>,
}

impl ScheduleArguments {
    /// Returns `current` with these options applied. `--every` clears the cron expression and its
    /// time zone, and `--cron` clears the interval.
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

/// Returns the new value of a list field in a definition: the values of a repeatable command-line
/// option, or `current` if the option was not given.
pub(crate) fn option_values_or(option_values: &[String], current: Vec<String>) -> Vec<String> {
    if option_values.is_empty() {
        current
    } else {
        option_values.to_vec()
    }
}

/// Removes `[default: …]` from an option's help text. `set` shares its options with `create`, but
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

pub(crate) fn replaced_definition_warning(object_kind: &str, name: &str) -> String {
    format!(
        "{object_kind} `{name}` already existed, and its definition was replaced; `ringfort {object_kind} set` changes single options"
    )
}
