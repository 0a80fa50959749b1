//! Makes untrusted text safe to display: escapes characters that are invisible, control a terminal
//! or reorder a line, and truncates long text.

use std::fmt::Write;

use crate::logline::LogRecord;
use ringfort_base::time;
use ringfort_proto::migrate;

/// Truncates a text to `bytes_max` bytes. If there is room, the result ends with a note that gives
/// the original length.
pub fn truncate(text: &mut String, bytes_max: usize) {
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

/// Whether a character is safe to display unescaped.
pub fn is_safe_to_display(c: char) -> bool {
    let is_invisible_or_reorders = matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{61c}');
    !c.is_control() && !is_invisible_or_reorders && !('\u{e0000}'..='\u{e0fff}').contains(&c)
}

/// Decodes bytes as UTF-8, and shows each invalid byte in the form `\xff`.
pub fn escape_invalid_utf8(bytes: &[u8]) -> String {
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
pub fn escape_unsafe(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_safe_to_display(c) || c == '\n' || c == '\t' {
            escaped.push(c)
        } else {
            escaped.extend(c.escape_default())
        }
    }
    escaped
}

/// Escapes all strings of a log record. If the record comes from an older release that quoted
/// request data in the message, that data is removed.
pub fn sanitize_record(mut record: LogRecord) -> LogRecord {
    migrate::quotes::remove(&mut record.message);
    let fields = record
        .fields
        .iter()
        .map(|(name, value)| (escape_unsafe(name), escape_unsafe(value)))
        .collect();
    LogRecord {
        target: escape_unsafe(&record.target),
        message: escape_unsafe(&record.message),
        fields,
        spans: record
            .spans
            .iter()
            .map(|span| escape_unsafe(span))
            .collect(),
        ..record
    }
}

/// Like [`escape_unsafe`], but also escapes line feeds and tabs, so that the result is one line.
pub fn escape_single_line(text: &str) -> String {
    escape(text, false)
}

/// Escapes unsafe characters, but keeps line feeds and tabs. Indents each further line by four
/// spaces, so that it cannot be mistaken for a separate log record.
pub fn escape_multiline(text: &str) -> String {
    escape(text, true)
}

fn escape(text: &str, keep_lines: bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' if keep_lines => escaped.push_str("\n    "),
            '\t' if keep_lines => escaped.push(c),
            c if is_safe_to_display(c) => escaped.push(c),
            c => escaped.extend(c.escape_default()),
        }
    }
    escaped
}

/// Formats a log record without its time, level and node: `target: span: message name=value`.
pub fn format_body(record: &LogRecord) -> String {
    let mut formatted = escape_single_line(&record.target);
    formatted.push_str(": ");
    for span in &record.spans {
        formatted.push_str(&escape_single_line(span));
        formatted.push_str(": ");
    }
    formatted.push_str(&escape_multiline(&record.message));
    for (name, value) in &record.fields {
        let _infallible = write!(
            formatted,
            " {}={}",
            escape_single_line(name),
            escape_multiline(value)
        );
    }
    formatted
}

/// Formats a log record as a line for a terminal.
pub fn format_line(record: &LogRecord, node_name: &str) -> String {
    let timestamp = time::rfc3339(record.stamp.ms());
    let level = record.level.name().to_uppercase();
    format!(
        "{timestamp} {level:<5} {} {}",
        escape_single_line(node_name),
        format_body(record)
    )
}
