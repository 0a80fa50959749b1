//! Removes quoted client requests from old diagnostic records. Releases before 0.3.0 quoted a
//! refused request in the text of the alarm `requests_refused`. So the event timelines and crash
//! reports of those releases may contain user data or an access token. All code that reads such
//! records must remove the quote.

use ringfort_base::time;

/// Truncates an alarm's text where the quoted request begins. The text after the quote is removed
/// too, because the end of the quote cannot be found safely: the client chose its content, and a
/// long quote was cut off.
pub fn remove_from_alarm(text: &mut String) {
    let Some((_, after_summary)) = text.split_once(" %) were refused, ") else {
        return;
    };
    let Some((_, error_code_and_rest)) = after_summary.split_once(" with `") else {
        return;
    };
    let Some((_, after_error_code)) = error_code_and_rest.split_once('`') else {
        return;
    };
    if after_error_code.starts_with(" (\"") {
        text.truncate(text.len() - after_error_code.len());
        text.push('.');
    }
}

/// Removes the quotes from a crash report's event log. The first row of each event begins with a
/// timestamp. A quote that contains line breaks continues in rows without a timestamp.
pub fn remove_from_events(rows: &mut Vec<String>) {
    let has_timestamp = |row: &String| {
        row.split(' ')
            .next()
            .and_then(time::parse_rfc3339)
            .is_some()
    };

    // Drop the rows before the first timestamp, by starting as if inside a quote. The log is a ring
    // buffer, so those rows may be the rest of a quote whose first row was overwritten.
    let mut in_quote = rows.iter().any(has_timestamp);
    rows.retain_mut(|row| {
        if in_quote && !has_timestamp(row) {
            return false;
        }
        let original_len = row.len();
        remove_from_alarm(row);
        in_quote = row.len() != original_len;
        true
    });
}

#[cfg(test)]
mod tests {
    const ALARM_TEXT: &str = "In the last minute 30 of 30 requests of devices (100 %) were refused, for what was asked: 30 with `bad`";

    #[test]
    fn quote_is_removed_whatever_follows_it_and_other_text_is_unchanged() {
        for (suffix, expected_suffix) in [
            (" (\"a\"). Look.", "."),
            (" (\"a\"), b\nc", "."),
            (" (fixed words).", " (fixed words)."),
        ] {
            let mut text = format!("{ALARM_TEXT}{suffix}");
            super::remove_from_alarm(&mut text);
            assert_eq!(text, format!("{ALARM_TEXT}{expected_suffix}"));
        }
    }
}
