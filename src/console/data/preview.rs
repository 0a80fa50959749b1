//! Renders the preview of a value: indented JSON, text with invisible characters escaped, an image
//! or a hex dump. The code does no I/O, and its output is bounded for any value.

use std::fmt;
use std::fmt::Write as _;

use askama::filters::HtmlSafe;
use serde::de::IgnoredAny;

use crate::data;
use ringfort_base::units;

/// The maximum number of bytes that a hex dump shows. The dump's text is about four times as large.
const HEX_BYTES_MAX: usize = 4 * 1024;

/// The number of bytes on one line of a hex dump.
const HEX_LINE_BYTES: usize = 16;

/// How a value is displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreviewMode {
    /// Chooses a format based on the value's content type and bytes.
    Formatted,
    /// Shows text without formatting it as JSON, and anything else as a hex dump.
    Text,
    /// Shows a hex dump.
    Hex,
}

impl PreviewMode {
    /// Parses the URL parameter `view`. An unknown name means [`Self::Formatted`].
    pub fn parse(name: &str) -> Self {
        match name {
            "text" => Self::Text,
            "hex" => Self::Hex,
            _ => Self::Formatted,
        }
    }

    /// The mode's name in a URL.
    pub fn name(self) -> &'static str {
        match self {
            Self::Formatted => "fitting",
            Self::Text => "text",
            Self::Hex => "hex",
        }
    }
}

/// The rendered preview of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// The label, such as `JSON`, `Text`, `PNG picture`, `Bytes` or `Empty`.
    pub name: &'static str,
    /// The content of the `pre` element. It is empty for an image.
    pub text: Verbatim,
    /// Whether the value is an image in a format that cannot contain scripts.
    pub picture: bool,
    /// A note that the preview is truncated, or that the value does not match its content type.
    pub note: Option<String>,
}

/// Returns the media type and the label of an image. Returns `None` if the format is not known to
/// be free of scripts, or if the file signature does not match the content type.
pub fn safe_image_type(content_type: &str, bytes: &[u8]) -> Option<(&'static str, &'static str)> {
    let is_webp = bytes.starts_with(b"RIFF") && bytes.get(8..12) == Some(b"WEBP");
    let formats = [
        (
            "image/png",
            "PNG picture",
            bytes.starts_with(b"\x89PNG\r\n\x1a\n"),
        ),
        (
            "image/jpeg",
            "JPEG picture",
            bytes.starts_with(b"\xff\xd8\xff"),
        ),
        (
            "image/gif",
            "GIF picture",
            bytes.starts_with(b"GIF87a") || bytes.starts_with(b"GIF89a"),
        ),
        ("image/webp", "WebP picture", is_webp),
    ];

    let media_type = base_media_type(content_type);
    formats
        .into_iter()
        .find(|(format_type, _, has_signature)| *format_type == media_type && *has_signature)
        .map(|(format_type, label, _)| (format_type, label))
}

/// The media type in lower case, without parameters such as `charset`.
fn base_media_type(content_type: &str) -> String {
    content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// Whether a content type denotes JSON.
pub fn is_json_type(content_type: &str) -> bool {
    let media_type = base_media_type(content_type);
    media_type == "application/json" || media_type == "text/json" || media_type.ends_with("+json")
}

/// Text that is HTML-escaped when displayed, for use as the content of an element. Only `<`, `>`
/// and `&` are escaped, because quotes are special only in attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verbatim(String);

impl Verbatim {
    /// Whether there is nothing to show.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn escape(character: char) -> Option<&'static str> {
        match character {
            '<' => Some("&#60;"),
            '>' => Some("&#62;"),
            '&' => Some("&#38;"),
            _ => None,
        }
    }

    /// Returns the size of a text after escaping.
    pub fn escaped_len(text: &str) -> usize {
        text.chars()
            .map(|character| Self::escape(character).map_or(character.len_utf8(), str::len))
            .sum()
    }

    /// Truncates a text so that it has at most `bytes_max` bytes after escaping. Also returns
    /// `true` if nothing was cut off.
    fn truncated(mut text: String, bytes_max: usize) -> (Self, bool) {
        let mut total_bytes = 0;
        let cut_offset = text.char_indices().find_map(|(offset, character)| {
            total_bytes += Self::escape(character).map_or(character.len_utf8(), str::len);
            (total_bytes > bytes_max).then_some(offset)
        });
        if let Some(offset) = cut_offset {
            text.truncate(offset);
        }
        (Self(text), cut_offset.is_none())
    }
}

impl From<&str> for Verbatim {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Display for Verbatim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .chars()
            .try_for_each(|character| match Self::escape(character) {
                Some(escaped) => f.write_str(escaped),
                None => f.write_char(character),
            })
    }
}

impl HtmlSafe for Verbatim {}

/// Returns the preview of a value, with at most `bytes_max` bytes of escaped text.
pub fn render(content_type: &str, bytes: &[u8], mode: PreviewMode, bytes_max: usize) -> Preview {
    let DraftPreview {
        label,
        text,
        is_image,
        note,
    } = draft_preview(content_type, bytes, mode, bytes_max);

    let (text, is_complete) = Verbatim::truncated(text, bytes_max);
    let note = if is_complete || note.is_some() {
        note
    } else {
        Some(truncation_note(bytes.len()))
    };
    Preview {
        name: label,
        text,
        picture: is_image,
        note,
    }
}

/// A [`Preview`] whose text may still exceed the size limit.
struct DraftPreview {
    label: &'static str,
    text: String,
    is_image: bool,
    note: Option<String>,
}

fn draft_preview(
    content_type: &str,
    bytes: &[u8],
    mode: PreviewMode,
    bytes_max: usize,
) -> DraftPreview {
    let text_preview = |label, text, note| DraftPreview {
        label,
        text,
        is_image: false,
        note,
    };
    if bytes.is_empty() {
        return text_preview("Empty", String::new(), None);
    }

    let text = std::str::from_utf8(bytes)
        .ok()
        .filter(|text| is_mostly_printable(text));
    match (mode, text) {
        (PreviewMode::Hex, _) => hex_dump(bytes, bytes_max),
        (PreviewMode::Formatted, _) if safe_image_type(content_type, bytes).is_some() => {
            let label = safe_image_type(content_type, bytes).map_or("Picture", |(_, label)| label);
            DraftPreview {
                is_image: true,
                ..text_preview(label, String::new(), None)
            }
        }
        (PreviewMode::Formatted | PreviewMode::Text, None) => hex_dump(bytes, bytes_max),
        (PreviewMode::Text, Some(text)) => plain_text(text, bytes_max, None),
        (PreviewMode::Formatted, Some(text)) => match serde_json::from_str::<IgnoredAny>(text) {
            // Objects and arrays are always shown as JSON. A scalar such as `12` needs no
            // indentation, so it is shown as JSON only if its content type says so.
            Ok(_) if is_json_type(content_type) || text.trim_start().starts_with(['{', '[']) => {
                let (indented, is_complete) = indent_json(text, bytes_max);
                text_preview(
                    "JSON",
                    indented,
                    (!is_complete).then(|| truncation_note(bytes.len())),
                )
            }
            Err(error) if is_json_type(content_type) => plain_text(
                text,
                bytes_max,
                Some(format!("Its type says JSON, but it is none: {error}.")),
            ),
            Ok(_) | Err(_) => plain_text(text, bytes_max, None),
        },
    }
}

fn truncation_note(value_len: usize) -> String {
    format!(
        "Only the beginning of {} is shown; the download has all of it.",
        units::size(value_len as u64)
    )
}

/// Whether this is real text rather than bytes that happen to be UTF-8: it has no NUL, and few
/// other control characters.
fn is_mostly_printable(text: &str) -> bool {
    let control_count = text
        .chars()
        .filter(|character| character.is_control() && !character.is_whitespace())
        .count();
    !text.contains('\0') && control_count * 20 <= text.len()
}

fn plain_text(text: &str, bytes_max: usize, note: Option<String>) -> DraftPreview {
    let mut escaped_text = String::with_capacity(text.len().min(bytes_max));
    let mut characters = text.chars().peekable();
    let mut is_complete = true;

    while let Some(character) = characters.next() {
        if escaped_text.len() >= bytes_max {
            is_complete = false;
            break;
        }
        match character {
            '\n' | '\t' => escaped_text.push(character),
            // Drop the CR of a CR LF line ending, instead of escaping it.
            '\r' if characters.peek() == Some(&'\n') => {}
            other => data::push_visible(&mut escaped_text, other),
        }
    }

    let note = if is_complete {
        note
    } else {
        Some([note.unwrap_or_default(), truncation_note(text.len())].join(" "))
    };
    DraftPreview {
        label: "Text",
        text: escaped_text,
        is_image: false,
        note,
    }
}

/// Indents valid JSON with one member per line. Names, numbers and strings are copied without being
/// normalized. Also returns whether the whole text fits into `bytes_max`.
fn indent_json(json: &str, bytes_max: usize) -> (String, bool) {
    let mut text = String::with_capacity(json.len().min(bytes_max));
    let mut characters = json.chars().peekable();
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_after_backslash = false;

    while let Some(character) = characters.next() {
        if text.len() >= bytes_max {
            return (text, false);
        }
        match character {
            _ if is_in_string => {
                data::push_visible(&mut text, character);
                is_in_string = character != '"' || is_after_backslash;
                is_after_backslash = character == '\\' && !is_after_backslash;
            }
            ' ' | '\t' | '\n' | '\r' => {}
            '{' | '[' => {
                text.push(character);
                while characters
                    .peek()
                    .is_some_and(|next| next.is_ascii_whitespace())
                {
                    characters.next();
                }
                match characters.next_if(|next| matches!(next, '}' | ']')) {
                    Some(closing) => text.push(closing),
                    None => {
                        depth += 1;
                        push_indented_line(&mut text, depth);
                    }
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                push_indented_line(&mut text, depth);
                text.push(character);
            }
            ',' => {
                text.push(character);
                push_indented_line(&mut text, depth);
            }
            ':' => text.push_str(": "),
            other => {
                is_in_string = other == '"';
                text.push(other);
            }
        }
    }
    (text, true)
}

fn push_indented_line(text: &mut String, depth: usize) {
    text.push('\n');
    text.extend(std::iter::repeat_n("  ", depth));
}

/// Returns a hex dump with sixteen bytes per line, such as `00000010  68 65 6c 6c 6f …  hello…`.
fn hex_dump(bytes: &[u8], bytes_max: usize) -> DraftPreview {
    let shown_bytes = bytes
        .get(..HEX_BYTES_MAX.min(bytes_max / 4))
        .unwrap_or(bytes);
    let mut text = String::with_capacity(shown_bytes.len() * 5);

    for (line_index, line) in shown_bytes.chunks(HEX_LINE_BYTES).enumerate() {
        // Writing to a String cannot fail.
        let _infallible = write!(text, "{:08x} ", line_index * HEX_LINE_BYTES);
        for column_index in 0..HEX_LINE_BYTES {
            let _infallible = match line.get(column_index) {
                Some(byte) => write!(text, " {byte:02x}"),
                None => write!(text, "   "),
            };
        }

        text.push_str("  ");
        text.extend(line.iter().map(|byte| {
            if byte.is_ascii_graphic() || *byte == b' ' {
                char::from(*byte)
            } else {
                '.'
            }
        }));
        text.push('\n');
    }

    let note = (shown_bytes.len() < bytes.len()).then(|| truncation_note(bytes.len()));
    DraftPreview {
        label: "Bytes",
        text,
        is_image: false,
        note,
    }
}

#[cfg(test)]
mod tests {
    use super::{PreviewMode, render, safe_image_type};

    fn label_and_text(content_type: &str, bytes: &[u8]) -> (&'static str, String) {
        let preview = render(content_type, bytes, PreviewMode::Formatted, 1000);
        (preview.name, preview.text.0)
    }

    #[test]
    fn json_is_indented_without_reordering_or_normalizing() {
        let json =
            br#"{"b":1.50,"a":[1,{ },[ ],"x, {y}: \" \\"],"n":123456789012345678901234567890}"#;
        let indented = "{\n  \"b\": 1.50,\n  \"a\": [\n    1,\n    {},\n    [],\n    \"x, {y}: \\\" \\\\\"\n  ],\n  \"n\": 123456789012345678901234567890\n}";
        assert_eq!(
            label_and_text("application/json", json),
            ("JSON", indented.to_owned())
        );
        assert_eq!(label_and_text("", b"[1]").0, "JSON");
        assert_eq!(
            label_and_text("text/plain", b"12"),
            ("Text", "12".to_owned())
        );
        let invalid_json_preview =
            render("application/json", b"{\"a\":", PreviewMode::Formatted, 1000);
        assert_eq!(invalid_json_preview.name, "Text");
        assert!(
            invalid_json_preview
                .note
                .unwrap()
                .contains("line 1 column 5")
        );
        // Deeply nested, unclosed arrays are shown as text, without a stack overflow.
        assert_eq!(
            label_and_text("application/json", "[".repeat(100_000).as_bytes()).0,
            "Text"
        );
    }

    #[test]
    fn invisible_characters_in_text_are_escaped() {
        let (label, text) = label_and_text(
            "text/plain",
            "a\tb\r\nc\u{202e}d\u{1b}[31m <script>".as_bytes(),
        );
        assert_eq!(
            (label, text.as_str()),
            ("Text", "a\tb\nc\\u{202e}d\\u{1b}[31m <script>")
        );
        assert_eq!(label_and_text("text/plain", b"a\0b").0, "Bytes");
        assert_eq!(
            label_and_text("application/json", "{\"a\":\"\u{202e}\"}".as_bytes()).1,
            "{\n  \"a\": \"\\u{202e}\"\n}"
        );
    }

    #[test]
    fn binary_data_is_a_hex_dump_and_every_preview_is_bounded() {
        let (label, text) =
            label_and_text("application/octet-stream", b"hello\xff\x00 world, again");
        assert_eq!(label, "Bytes");
        assert!(
            text.starts_with(
                "00000000  68 65 6c 6c 6f ff 00 20 77 6f 72 6c 64 2c 20 61  hello.. world, a\n00000010  67"
            )
        );
        assert!(text.ends_with("  gain\n"));
        // Indentation makes this JSON many times longer than the limit.
        let nested_json = format!("{}1{}", "[".repeat(120), "]".repeat(120));
        let preview = render(
            "application/json",
            nested_json.as_bytes(),
            PreviewMode::Formatted,
            1000,
        );
        assert!(preview.name == "JSON");
        assert!(preview.text.0.len() < 2000);
        assert!(preview.note.is_some());
        for large_value in [
            vec![0; 1 << 20],
            vec![b'x'; 1 << 20],
            "é".repeat(1 << 19).into_bytes(),
        ] {
            for mode in [PreviewMode::Formatted, PreviewMode::Text, PreviewMode::Hex] {
                let preview = render("application/json", &large_value, mode, 1000);
                assert!(
                    preview.text.0.len() < 2000,
                    "{} {}",
                    preview.name,
                    preview.text.0.len()
                );
                assert!(preview.note.is_some());
            }
        }
    }

    #[test]
    fn markup_is_escaped_and_the_size_limit_applies_to_the_escaped_text() {
        let preview = render(
            "text/plain",
            b"</code><script>&amp; \"'",
            PreviewMode::Formatted,
            1000,
        );
        assert_eq!(
            preview.text.to_string(),
            "&#60;/code&#62;&#60;script&#62;&#38;amp; \"'"
        );
        for value in ["<".repeat(400), "&".repeat(5000), "[\"<\"]".repeat(300)] {
            let preview = render("text/plain", value.as_bytes(), PreviewMode::Formatted, 1000);
            let html = preview.text.to_string();
            assert!((990..=1000).contains(&html.len()), "{} bytes", html.len());
            assert!(preview.note.is_some(), "{} bytes", html.len());
            assert_eq!(super::Verbatim::escaped_len(&preview.text.0), html.len());
        }
    }

    #[test]
    fn an_image_needs_a_matching_content_type_and_file_signature() {
        assert_eq!(
            safe_image_type("image/png", b"\x89PNG\r\n\x1a\n...").map(|(media_type, _)| media_type),
            Some("image/png")
        );
        assert_eq!(
            safe_image_type("image/webp", b"RIFF1234WEBPVP8 ").map(|(media_type, _)| media_type),
            Some("image/webp")
        );
        for (content_type, bytes) in [
            ("image/png", &b"<svg onload=alert(1)>"[..]),
            ("image/svg+xml", b"\x89PNG\r\n\x1a\n"),
            ("text/html", b"GIF89a<script>"),
            ("image/gif", b""),
        ] {
            assert_eq!(safe_image_type(content_type, bytes), None, "{content_type}");
        }
    }
}
