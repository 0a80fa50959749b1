//! Releases before 0.3.0 quoted a refused request in the alarm `requests_refused`, so a user's data
//! or an access token may be in the timelines and crash reports that they stored. All code that
//! reads such records removes the quote.

use ringfort_base::time;

/// Removes the quoted request, and all that follows it, from an alarm's text. The end of a quote
/// cannot be found safely: the client chose the text, and a long quote was truncated.
pub fn remove(text: &mut String) {
    let Some((_, after_summary)) = text.split_once(" %) were refused, ") else {
        return;
    };
    let Some((_, from_error_code)) = after_summary.split_once(" with `") else {
        return;
    };
    let Some((_, after_error_code)) = from_error_code.split_once('`') else {
        return;
    };
    if after_error_code.starts_with(" (\"") {
        text.truncate(text.len() - after_error_code.len());
        text.push('.');
    }
}

/// Removes the quotes from the events of a crash report. A line break in a quote began a new row in
/// the report, and such a row has no date.
pub fn remove_from_events(rows: &mut Vec<String>) {
    let is_dated = |row: &String| {
        row.split(' ')
            .next()
            .and_then(time::parse_rfc3339)
            .is_some()
    };

    // The ring buffer of events may have overwritten the beginning of its oldest event, so leading
    // rows without a date may be part of a quote.
    let mut in_quote = rows.iter().any(is_dated);
    rows.retain_mut(|row| {
        if in_quote && !is_dated(row) {
            return false;
        }
        let bytes_before = row.len();
        remove(row);
        in_quote = row.len() != bytes_before;
        true
    });
}

#[cfg(test)]
mod tests {
    const ALARM: &str = "In the last minute 30 of 30 requests of devices (100 %) were refused, for what was asked: 30 with `bad`";

    #[test]
    fn quote_is_removed_whatever_follows_it_and_other_text_is_unchanged() {
        for (suffix, expected_suffix) in [
            (" (\"a\"). Look.", "."),
            (" (\"a\"), b\nc", "."),
            (" (fixed words).", " (fixed words)."),
        ] {
            let mut text = format!("{ALARM}{suffix}");
            super::remove(&mut text);
            assert_eq!(text, format!("{ALARM}{expected_suffix}"));
        }
    }
}
