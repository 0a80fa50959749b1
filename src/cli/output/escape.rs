//! Escapes text that comes from devices and other programs, so that it cannot control the terminal.

use std::fmt::Display;

use ringfort_observe::logline::text;

/// Escapes control characters and invisible characters, except newlines and tabs. JSON output needs
/// this escaping too, because `serde_json` leaves C1 control characters and bidirectional marks
/// unescaped. The escapes use JSON syntax (`\uXXXX`), so a JSON document keeps its meaning.
pub(super) fn multiline_text(text: impl Display) -> String {
    let text = text.to_string();
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if text::is_safe_to_display(c) || matches!(c, '\n' | '\t') {
            escaped.push(c);
        } else {
            escaped.extend(
                c.encode_utf16(&mut [0; 2])
                    .iter()
                    .map(|code_unit| format!("\\u{code_unit:04x}")),
            );
        }
    }
    escaped
}

/// Escapes stored bytes as [`multiline_text`] does. The bytes need not be UTF-8. CRLF becomes a
/// newline.
pub(super) fn bytes(bytes: &[u8]) -> String {
    multiline_text(text::escape_invalid_utf8(bytes).replace("\r\n", "\n"))
}

/// Escapes the cells of a table. Newlines are escaped too, so that no cell can fake an extra row.
pub(super) fn cells(rows: &[Vec<String>]) -> Vec<Vec<String>> {
    rows.iter()
        .map(|row| {
            row.iter()
                .map(|cell| text::escape_single_line(cell))
                .collect()
        })
        .collect()
}
