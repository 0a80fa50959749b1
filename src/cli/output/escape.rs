//! Keeps the text of devices and other programs from controlling the terminal.

use std::fmt::Display;

use ringfort_observe::logline::text;

/// Escapes control characters and invisible ones, except line ends and tabs. The escapes are those
/// of JSON, so a JSON document keeps its meaning: `serde_json` leaves C1 controls and direction
/// marks raw.
pub(super) fn lines(text: impl Display) -> String {
    let text = text.to_string();
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if text::is_harmless(c) || matches!(c, '\n' | '\t') {
            shown.push(c);
        } else {
            shown.extend(
                c.encode_utf16(&mut [0; 2])
                    .iter()
                    .map(|unit| format!("\\u{unit:04x}")),
            );
        }
    }
    shown
}

/// Escapes stored bytes as [`lines`] does. They need not be UTF-8.
pub(super) fn bytes(bytes: &[u8]) -> String {
    lines(text::from_bytes(bytes).replace("\r\n", "\n"))
}

/// Escapes line ends too, so that no cell can forge a row.
pub(super) fn cells(rows: &[Vec<String>]) -> Vec<Vec<String>> {
    rows.iter()
        .map(|row| row.iter().map(|cell| text::one_line(cell)).collect())
        .collect()
}
