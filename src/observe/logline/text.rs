//! Makes untrusted text safe to display. Truncates long text, and escapes unsafe characters:
//! invisible characters, terminal controls and text direction overrides.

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
    let end_index = text.floor_char_boundary(bytes_max.saturating_sub(note.len()));
    text.truncate(end_index);
    if note.len() <= bytes_max {
        text.push_str(&note);
    }
}

/// Whether a character is safe to display unescaped.
pub fn is_safe_to_display(c: char) -> bool {
    let is_invisible_or_bidi = matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{61c}');
    !c.is_control() && !is_invisible_or_bidi && !('\u{e0000}'..='\u{e0fff}').contains(&c)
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

/// Escapes unsafe characters (see [`is_safe_to_display`]), except for line feeds and tabs.
pub fn escape_unsafe(text: &str) -> String {
    let mut escaped_text = String::with_capacity(text.len());
    for c in text.chars() {
        if is_safe_to_display(c) || c == '\n' || c == '\t' {
            escaped_text.push(c)
        } else {
            escaped_text.extend(c.escape_default())
        }
    }
    escaped_text
}

/// Escapes unsafe characters in all strings of a log record. Also removes the request data that
/// older releases quoted in some alarm messages.
pub fn sanitize_record(mut record: LogRecord) -> LogRecord {
    migrate::quotes::remove_from_alarm(&mut record.message);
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

/// Like [`escape_unsafe`], but also indents every line after the first by four spaces. Such a line
/// then cannot be mistaken for a separate log record.
pub fn escape_multiline(text: &str) -> String {
    escape(text, true)
}

fn escape(text: &str, keeps_newlines_and_tabs: bool) -> String {
    let mut escaped_text = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' if keeps_newlines_and_tabs => escaped_text.push_str("\n    "),
            '\t' if keeps_newlines_and_tabs => escaped_text.push(c),
            c if is_safe_to_display(c) => escaped_text.push(c),
            c => escaped_text.extend(c.escape_default()),
        }
    }
    escaped_text
}

/// Formats a log record without its time, level and node: `target: span: message name=value`.
pub fn format_body(record: &LogRecord) -> String {
    let mut body = escape_single_line(&record.target);
    body.push_str(": ");
    for span in &record.spans {
        body.push_str(&escape_single_line(span));
        body.push_str(": ");
    }
    body.push_str(&escape_multiline(&record.message));
    for (name, value) in &record.fields {
        let _infallible = write!(
            body,
            " {}={}",
            escape_single_line(name),
            escape_multiline(value)
        );
    }
    body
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
