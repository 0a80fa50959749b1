//! Makes untrusted text safe to display. It escapes characters that control a terminal, reorder a
//! line or are invisible. It truncates long text and appends a note about that.

use std::fmt::Write;

use crate::logline::LogRecord;
use ringfort_base::time;
use ringfort_proto::migrate;

/// Cuts a text to `bytes_max`, including a note about the cut if that fits.
pub fn cut(text: &mut String, bytes_max: usize) {
    if text.len() <= bytes_max {
        return;
    }

    let note = format!("… ({} bytes in all)", text.len());
    let end = text.floor_char_boundary(bytes_max.saturating_sub(note.len()));
    text.truncate(end);
    if note.len() <= bytes_max {
        text.push_str(&note);
    }
}

/// Whether a character is shown unescaped.
pub fn is_harmless(c: char) -> bool {
    let reorders = matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{61c}');
    !c.is_control() && !reorders && !('\u{e0000}'..='\u{e0fff}').contains(&c)
}

/// Decodes bytes as UTF-8, and shows each invalid byte in the form `\xff`.
pub fn from_bytes(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            // Writing to a string cannot fail.
            let _infallible = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Escapes the characters that control a terminal or reorder a line. Keeps line feeds and tabs.
pub fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        if is_harmless(c) || c == '\n' || c == '\t' {
            plain.push(c)
        } else {
            plain.extend(c.escape_default())
        }
    }
    plain
}

/// Escapes all texts of a record, and removes a request that an older release quoted in it.
pub fn plain_record(mut record: LogRecord) -> LogRecord {
    migrate::quotes::remove(&mut record.message);
    let fields = record
        .fields
        .iter()
        .map(|(name, value)| (plain(name), plain(value)))
        .collect();
    LogRecord {
        target: plain(&record.target),
        message: plain(&record.message),
        fields,
        spans: record.spans.iter().map(|span| plain(span)).collect(),
        ..record
    }
}

/// Like [`plain`], but also escapes line feeds and tabs.
pub fn one_line(text: &str) -> String {
    escape(text, false)
}

/// Keeps line breaks, but indents the later lines by four spaces so that none looks like another
/// record.
pub fn lines(text: &str) -> String {
    escape(text, true)
}

fn escape(text: &str, keep_lines: bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' if keep_lines => shown.push_str("\n    "),
            '\t' if keep_lines => shown.push(c),
            c if is_harmless(c) => shown.push(c),
            c => shown.extend(c.escape_default()),
        }
    }
    shown
}

/// A record without its time and node: `target: message name=value`, and its spans.
pub fn body(record: &LogRecord) -> String {
    let mut shown = one_line(&record.target);
    shown.push_str(": ");
    for span in &record.spans {
        shown.push_str(&one_line(span));
        shown.push_str(": ");
    }
    shown.push_str(&lines(&record.message));
    for (name, value) in &record.fields {
        let _infallible = write!(shown, " {}={}", one_line(name), lines(value));
    }
    shown
}

/// A record as a line for a terminal.
pub fn line(record: &LogRecord, name_of_node: &str) -> String {
    let at = time::rfc3339(record.stamp.ms());
    let level = record.level.name().to_uppercase();
    format!(
        "{at} {level:<5} {} {}",
        one_line(name_of_node),
        body(record)
    )
}
