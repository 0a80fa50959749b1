//! Formats counts, times and messages for display. Times are rendered in UTC, and the console's
//! script converts them to the browser's time zone.

use std::borrow::Borrow;
use std::fmt;

use askama::filters::{Html, HtmlSafe, Safe, escape};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use ringfort_base::time::{self, WallTime};
use ringfort_base::units::duration;
pub use ringfort_base::units::plural;

/// Formats an RFC 3339 time in UTC as `2026-11-20 15:36:30 UTC`.
pub fn utc(timestamp: &str) -> String {
    match (timestamp.get(..10), timestamp.get(11..19)) {
        (Some(day), Some(time_of_day)) => format!("{day} {time_of_day} UTC"),
        _ => timestamp.to_owned(),
    }
}

/// Returns the time of day of an RFC 3339 time, as in `15:36:30`.
pub fn clock(timestamp: &str) -> &str {
    timestamp.get(11..19).unwrap_or(timestamp)
}

/// Formats an RFC 3339 time relative to now, as in `2 min ago` or `in 2 min`.
pub fn ago(timestamp: &str) -> String {
    match time::parse_rfc3339(timestamp) {
        Some(timestamp_ms) => format_relative_time(timestamp_ms, WallTime::now().as_millis()),
        None => timestamp.to_owned(),
    }
}

/// Formats the duration since an RFC 3339 time, as in `2 min`.
pub fn lasts(timestamp: &str) -> String {
    match time::parse_rfc3339(timestamp) {
        Some(timestamp_ms) => duration(WallTime::from_millis(timestamp_ms).elapsed().as_secs()),
        None => timestamp.to_owned(),
    }
}

fn format_relative_time(timestamp_ms: u64, now_ms: u64) -> String {
    let seconds_ago = now_ms.saturating_sub(timestamp_ms) / 1000;
    let seconds_ahead = timestamp_ms.saturating_sub(now_ms) / 1000;
    match (seconds_ago, seconds_ahead) {
        (0..5, 0..5) => "just now".to_owned(),
        (0, seconds) => format!("in {}", duration(seconds)),
        (seconds, _) => format!("{} ago", duration(seconds)),
    }
}

/// Returns the CSS class for a machine's colour. The colour depends only on the machine's id, so it
/// stays the same when other machines join or leave.
pub fn colour(machine_id: impl Borrow<u64>) -> &'static str {
    match machine_id.borrow() % 7 {
        1 => "m1",
        2 => "m2",
        3 => "m3",
        4 => "m4",
        5 => "m5",
        6 => "m6",
        _ => "m7",
    }
}

/// Percent-encodes a name for use as a path segment or a query value.
pub fn escaped(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

/// Truncates a text to `chars_max` characters, and appends an ellipsis if it was longer.
pub fn truncate_with_ellipsis(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end_index, _)) => format!("{}…", text.get(..end_index).unwrap_or_default()),
        None => text.to_owned(),
    }
}

/// Capitalises a message, and adds a full stop unless it ends in `.`, `!` or `?`. A first word that
/// ends in a colon is treated as a name and keeps its case, as in `ann: removes node 4`.
pub fn sentence(text: &str) -> String {
    let starts_with_name = text
        .split(' ')
        .next()
        .is_some_and(|word| word.ends_with(':'));

    let mut chars = text.chars();
    let first_letter = chars
        .next()
        .map(|first_letter| first_letter.to_uppercase().collect::<String>())
        .unwrap_or_default();

    let full_stop = if text.ends_with(['.', '!', '?']) {
        ""
    } else {
        "."
    };
    let capitalised = if starts_with_name {
        text.to_owned()
    } else {
        format!("{first_letter}{}", chars.as_str())
    };
    capitalised + full_stop
}

/// Text that renders as HTML. RFC 3339 timestamps become `<time>` elements, and spans between
/// backticks become `<code>` elements.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prose(String);

impl Prose {
    pub fn of(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Display for Prose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An unpaired final backtick is ordinary text.
        let paired_backtick_count = self.0.matches('`').count() / 2 * 2;
        for (index, part) in self.0.splitn(paired_backtick_count + 1, '`').enumerate() {
            let Ok(escaped) = escape(part, Html);
            if index % 2 == 1 {
                write!(f, "<code>{escaped}</code>")?;
                continue;
            }

            for word in part.split_inclusive(' ') {
                let timestamp = word.trim_end_matches([' ', '.', ',', ';', ':', ')']);
                let Ok(escaped) = escape(word, Html);
                match time::parse_rfc3339(timestamp) {
                    Some(_) => {
                        let trailing_text = word.get(timestamp.len()..).unwrap_or_default();
                        write!(
                            f,
                            "<time datetime=\"{timestamp}\">{}</time>{trailing_text}",
                            utc(timestamp)
                        )?;
                    }
                    None => write!(f, "{escaped}")?,
                }
            }
        }
        Ok(())
    }
}

impl HtmlSafe for Prose {}

/// Text that can be shown as HTML in a message box.
pub trait Message {
    fn to_html(&self) -> String;
}

impl Message for str {
    /// Unlike [`Prose`], this does not reformat timestamps. An error message may quote a timestamp
    /// from the input or show the expected format, so its timestamps must stay as written.
    fn to_html(&self) -> String {
        let paired_backtick_count = self.matches('`').count() / 2 * 2;
        let part_to_html = |(index, part): (usize, &str)| {
            let Ok(escaped) = escape(part, Html);
            if index % 2 == 1 {
                format!("<code>{escaped}</code>")
            } else {
                escaped.to_string()
            }
        };
        self.splitn(paired_backtick_count + 1, '`')
            .enumerate()
            .map(part_to_html)
            .collect()
    }
}

impl Message for String {
    fn to_html(&self) -> String {
        self.as_str().to_html()
    }
}

impl Message for Prose {
    fn to_html(&self) -> String {
        self.to_string()
    }
}

impl<T: Message + ?Sized> Message for &T {
    fn to_html(&self) -> String {
        T::to_html(self)
    }
}

/// HTML-escapes a message, and wraps spans between backticks in `<code>` elements.
pub fn with_code(message: impl Message) -> Safe<String> {
    Safe(message.to_html())
}

#[cfg(test)]
mod tests {
    use super::{Prose, format_relative_time, sentence, utc};

    #[test]
    fn prose_marks_up_code_and_times_and_escapes_everything_else() {
        let html = Prose::of("On machine `n2` run `ls <dir>`; a ` alone & <b>").to_string();
        assert_eq!(
            html,
            "On machine <code>n2</code> run <code>ls &#60;dir&#62;</code>; a ` alone &#38; &#60;b&#62;"
        );
        let html = Prose::of("heard at 2026-11-29T18:00:00.123Z.").to_string();
        assert!(
            html.starts_with("heard at <time datetime=\"2026-11-29T18:00:00.123Z\">2026-11-29 "),
            "{html}"
        );
    }

    #[test]
    fn times_are_formatted_in_utc_or_relative_to_now() {
        assert_eq!(utc("2026-11-20T15:36:30.123Z"), "2026-11-20 15:36:30 UTC");
        assert_eq!(format_relative_time(1_000_000, 1_000_500), "just now");
        assert_eq!(format_relative_time(1_000_000, 1_130_000), "2 min ago");
        assert_eq!(format_relative_time(90_000_000, 0), "in 25 h");
    }

    #[test]
    fn a_message_is_capitalised_and_ends_with_a_full_stop() {
        assert_eq!(
            sentence("the disk is full; nothing was stored"),
            "The disk is full; nothing was stored."
        );
        assert_eq!(sentence("machine `n3` started"), "Machine `n3` started.");
        assert_eq!(sentence("ann: removes node 4"), "ann: removes node 4.");
        assert_eq!(sentence(""), ".");
    }
}
