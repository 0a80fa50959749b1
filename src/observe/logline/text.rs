//! Makes untrusted text safe to display. It escapes characters that control a terminal, reorder a line or are
//! invisible. It truncates long text and says so.

use std::fmt::Write;

use crate::logline::Record;
use ringfort_base::time;
use ringfort_base::units;
use ringfort_proto::migrate;

/// Cuts a text to `bytes_max`, including a note about the cut if that fits.
pub fn cut(text: &mut String, bytes_max: usize) {
    if text.len() <= bytes_max {
        return;
    }
    let word = format!("… ({} bytes in all)", text.len());
    let end = text.floor_char_boundary(bytes_max.saturating_sub(word.len()));
    text.truncate(end);
    if word.len() <= bytes_max {
        text.push_str(&word);
    }
}

/// Whether a character is shown unescaped.
#[must_use]
pub fn is_harmless(c: char) -> bool {
    let reorders = matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{61c}');
    !c.is_control() && !reorders && !('\u{e0000}'..='\u{e0fff}').contains(&c)
}

/// Shows invalid UTF-8 as `\xff`.
#[must_use]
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
#[must_use]
pub fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        if is_harmless(c) || c == '\n' || c == '\t' { plain.push(c) } else { plain.extend(c.escape_default()) }
    }
    plain
}

/// Rewrites a timeline text for display: `node 2 (n2)` becomes `n2`, `node 2` becomes `machine 2`, and a bucket's
/// numbers are explained.
#[must_use]
pub fn with_names(text: &str) -> String {
    const WORD: &str = "node ";
    let bucket = explain_bucket(text);
    let text = bucket.as_deref().unwrap_or(text);
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.to_ascii_lowercase().find(WORD) {
        let (before, found) = rest.split_at(at);
        let (word, behind) = found.split_at(WORD.len());
        let number = behind.len() - behind.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (number, after) = behind.split_at(number);
        shown.push_str(before);
        let named = after.strip_prefix(" (").and_then(|after| after.split_once(')'));
        rest = match named {
            _ if number.is_empty() && after.starts_with('`') => {
                shown.push_str("machine ");
                behind
            }
            _ if number.is_empty() || before.ends_with(char::is_alphanumeric) => {
                shown.push_str(word);
                behind
            }
            Some((name, after)) if !name.contains(' ') => {
                shown.push_str(name);
                after
            }
            Some(_) | None => {
                shown.push_str(if word.starts_with('N') { "Machine " } else { "machine " });
                shown.push_str(number);
                after
            }
        };
    }
    shown + rest
}

/// Rephrases a bucket's definition from the audit log, such as `kind lww, n 3, r 2, w 2, ttl 3600000 ms, class normal`.
fn explain_bucket(text: &str) -> Option<String> {
    let (head, definition) = text.split_once("`: kind ")?;
    let parts: Vec<&str> = definition.split(", ").collect();
    let [kind, n, r, w, ttl, class] = parts.as_slice() else { return None };
    let n = n.strip_prefix("n ")?;
    let r = r.strip_prefix("r ")?;
    let w = w.strip_prefix("w ")?;

    let ttl = ttl.strip_prefix("ttl ")?;
    let expiry = match ttl.strip_suffix(" ms").and_then(|ms| ms.parse().ok()) {
        Some(ms) => format!("values are deleted after {}", units::short_duration(ms)),
        None if ttl == "none" => "values stay".to_owned(),
        // The plan of a deployment has formatted it already.
        None => format!("values are deleted after {ttl}"),
    };
    let writers = match *kind {
        "lww" => "the later of two writes stays",
        "siblings" => "two writes at once are both kept",
        "map" => "two writes at once are merged",
        "file" => "it holds files",
        _ => "all writes have one order",
    };
    let copies = if n == "1" { "1 copy".to_owned() } else { format!("{n} copies, {w} for a write, {r} for a read") };
    let class = class.strip_prefix("class ").filter(|class| *class != "normal");
    let class = class.map(|class| format!("; {class}")).unwrap_or_default();

    let head = head.replace("sets bucket", "defines bucket");
    Some(format!("{head}`: {copies}; {writers}; {expiry}{class}"))
}

/// Escapes all texts of a record, and removes a request that an older release quoted in it.
#[must_use]
pub fn plain_record(mut record: Record) -> Record {
    migrate::quotes::remove(&mut record.message);
    let fields = record.fields.iter().map(|(name, value)| (plain(name), plain(value))).collect();
    Record {
        target: plain(&record.target),
        message: plain(&record.message),
        fields,
        spans: record.spans.iter().map(|span| plain(span)).collect(),
        ..record
    }
}

/// Escapes line feeds and tabs too.
#[must_use]
pub fn one_line(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    push(&mut shown, text, false);
    shown
}

/// Keeps line breaks, but indents the later lines by four spaces so that none looks like another record.
#[must_use]
pub fn lines(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    push(&mut shown, text, true);
    shown
}

fn push(shown: &mut String, text: &str, keep_lines: bool) {
    for c in text.chars() {
        match c {
            '\n' if keep_lines => shown.push_str("\n    "),
            '\t' if keep_lines => shown.push(c),
            c if is_harmless(c) => shown.push(c),
            c => shown.extend(c.escape_default()),
        }
    }
}

/// A record without its time and node: `target: message name=value`, and its spans.
#[must_use]
pub fn body(record: &Record) -> String {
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
#[must_use]
pub fn line(record: &Record, name_of_node: &str) -> String {
    let at = time::rfc3339(record.stamp.ms());
    let level = record.level.name().to_uppercase();
    format!("{at} {level:<5} {} {}", one_line(name_of_node), body(record))
}

#[cfg(test)]
mod tests {
    #[test]
    fn machines_are_called_by_their_names() {
        for (text, shown) in [
            ("node 2 (n2) gave no answer", "n2 gave no answer"),
            ("Node 12 (berlin-3) is down; node 1 sees it", "berlin-3 is down; machine 1 sees it"),
            ("x: lets node `n3` in", "x: lets machine `n3` in"),
            (
                "ann: sets bucket `b`: kind lww, n 3, r 2, w 2, ttl 2592000000 ms, class normal",
                "ann: defines bucket `b`: 3 copies, 2 for a write, 2 for a read; the later of two writes stays; \
                 values are deleted after 30d",
            ),
            (
                "sets bucket `b`: kind siblings, n 1, r 1, w 1, ttl none, class critical",
                "defines bucket `b`: 1 copy; two writes at once are both kept; values stay; critical",
            ),
            (
                "sets bucket `b`: kind file, n 1, r 1, w 1, ttl none, class normal",
                "defines bucket `b`: 1 copy; it holds files; values stay",
            ),
            (
                "sets bucket `b`: kind lww, n 1, r 1, w 1, ttl 5s, class normal",
                "defines bucket `b`: 1 copy; the later of two writes stays; values are deleted after 5s",
            ),
            ("node 3 (a b) says: anode 4, node x, node", "machine 3 (a b) says: anode 4, node x, node"),
        ] {
            assert_eq!(super::with_names(text), shown);
        }
    }
}
