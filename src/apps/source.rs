//! Holds an app's JavaScript code, and maps its stack traces to the original source files of the
//! app's developer (the vendor). Also redacts errors for crash reports. Redaction keeps text that
//! appears in the code, and a few known error messages. It withholds all other text, which may be
//! user data.
//!
//! The prelude is Ringfort's own JavaScript, which the engine (QuickJS) loads together with the
//! app's code.

use sourcemap::DecodedMap;

use ringfort_engine::PRELUDE;
use ringfort_engine::wire::{TOO_LARGE_MESSAGE, ThrownError};

mod template;

pub const CODE_FILE: &str = ringfort_engine::wire::APP_MODULE_NAME;
pub const SOURCE_MAP_FILE: &str = "app.js.map";

/// The placeholder that replaces redacted text.
pub(crate) const WITHHELD: &str = "[withheld]";

const BUILT_IN_ERRORS: [&str; 9] = [
    "AggregateError",
    "Error",
    "EvalError",
    "InternalError",
    "RangeError",
    "ReferenceError",
    "SyntaxError",
    "TypeError",
    "URIError",
];
/// The QuickJS and prelude error messages that are safe to report. Each entry holds the text before
/// and the text after the message's variable part.
const KNOWN_MESSAGES: [(&str, &str); 15] = [
    ("cannot read property '", "' of undefined"),
    ("cannot read property '", "' of null"),
    ("cannot set property '", "' of undefined"),
    ("", " is not defined"),
    ("", " is not initialized"),
    ("", "not a function"),
    ("", "value is not iterable"),
    ("", "Maximum call stack size exceeded"),
    ("the request's body is not JSON: ", ""),
    ("the response's body is not JSON: ", ""),
    ("server '", "' has sent a body that is not JSON"),
    ("unexpected token: '", "'"),
    ("", "Unexpected end of JSON input"),
    ("", TOO_LARGE_MESSAGE),
    ("Ringfort lacks ", ""),
];

/// The start of an error message that `prelude/exports.js` throws. Keep this in sync with that
/// file.
const RETURNED_STATUS_PREFIX: &str = "the export returned a Response with status ";

/// Why an app's code or its source map cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("{file} is not UTF-8 text")]
    NotText { file: String },
    #[error("{SOURCE_MAP_FILE}: {0}")]
    InvalidMap(#[from] sourcemap::Error),
}

pub(crate) struct Source {
    pub(crate) code: String,
    /// The file name that stack traces show if there is no source map.
    pub(crate) file_name: String,
    /// The byte offset of each line in `code`.
    line_starts: Vec<usize>,
    source_map: Option<DecodedMap>,
}

/// A stack frame in the app's code.
pub(crate) struct Frame<'s> {
    function: &'s str,
    pub(crate) line: u32,
    column: u32,
}

impl<'s> Frame<'s> {
    /// Reads `at NAME (app.js:LINE:COLUMN)` or `at app.js:LINE:COLUMN`.
    pub(crate) fn parse(text: &'s str) -> Option<Self> {
        let text = text.strip_prefix("    at ")?.trim_end_matches(')');
        let (function, location) = text.rsplit_once(" (").unwrap_or(("", text));
        let (line, column) = location
            .strip_prefix(CODE_FILE)?
            .strip_prefix(':')?
            .split_once(':')?;
        Some(Self {
            function,
            line: line.parse().ok()?,
            column: column.parse().ok()?,
        })
    }
}

impl Source {
    pub(crate) fn new(
        file_name: &str,
        code: Vec<u8>,
        source_map: Option<Vec<u8>>,
    ) -> Result<Self, SourceError> {
        let code = String::from_utf8(code).map_err(|_utf8_error| SourceError::NotText {
            file: file_name.to_owned(),
        })?;
        let source_map = source_map
            .map(|source_map| sourcemap::decode_slice(&source_map))
            .transpose()?;
        let line_starts = [0]
            .into_iter()
            .chain(
                code.match_indices('\n')
                    .map(|(newline_offset, _)| newline_offset + 1),
            )
            .collect();
        Ok(Self {
            line_starts,
            file_name: file_name.to_owned(),
            code,
            source_map,
        })
    }

    /// Formats a frame's position in the vendor's files. QuickJS counts lines and columns from 1,
    /// and source maps from 0.
    fn location(&self, Frame { line, column, .. }: &Frame<'_>) -> String {
        let Some(source_map) = &self.source_map else {
            return format!("{}:{line}:{column}", self.file_name);
        };
        let line_index = line.saturating_sub(1);
        match source_map.lookup_token(
            line_index,
            self.utf16_column(line_index, column.saturating_sub(1)),
        ) {
            Some(token) => {
                let file = token.get_source().unwrap_or(CODE_FILE);
                format!(
                    "{file}:{}:{}",
                    u64::from(token.get_src_line()) + 1,
                    u64::from(token.get_src_col()) + 1
                )
            }
            None => format!("the bundled code:{line}:{column}"),
        }
    }

    /// Converts a column from bytes (as in QuickJS) to UTF-16 code units (as in source maps).
    fn utf16_column(&self, line_index: u32, byte_column: u32) -> u32 {
        let code_from_line = self
            .line_starts
            .get(line_index as usize)
            .and_then(|start| self.code.get(*start..));
        match ringfort_engine::wire::truncate(
            code_from_line.unwrap_or_default(),
            byte_column as usize,
        ) {
            line_prefix if line_prefix.is_ascii() => byte_column,
            line_prefix => line_prefix
                .encode_utf16()
                .count()
                .try_into()
                .unwrap_or(byte_column),
        }
    }

    fn format_frame(&self, frame: &Frame<'_>) -> String {
        if frame.function.is_empty() {
            self.location(frame)
        } else {
            format!("{} ({})", frame.function, self.location(frame))
        }
    }

    /// Rewrites the stack traces in `text` to positions in the vendor's files, and drops the
    /// prelude's frames.
    pub(crate) fn map_stack_traces(&self, text: &str) -> String {
        if !text.contains("\n    at ") {
            return text.to_owned();
        }

        let lines = text.lines().filter(|line| {
            !(line.starts_with("    at ")
                && (line.contains("(ringfort/") || line.ends_with("(native)")))
        });
        let map_line = |line: &str| match Frame::parse(line) {
            Some(frame) => format!("    at {}", self.format_frame(&frame)),
            None => line.to_owned(),
        };
        lines.map(map_line).collect::<Vec<_>>().join("\n")
    }

    /// Returns the app's stack frames, redacted for a crash report. JavaScript can derive a
    /// function's name from data, so a name is kept only if it appears in the code.
    pub(crate) fn redacted_frames(&self, stack: &str) -> Vec<String> {
        let frames = stack
            .lines()
            .filter_map(Frame::parse)
            .filter(|frame| frame.line as usize <= self.line_starts.len());
        frames
            .map(|frame| {
                self.format_frame(&Frame {
                    function: self.find_identifier(frame.function).unwrap_or(""),
                    ..frame
                })
            })
            .collect()
    }

    /// Formats an exception as `Class: message`, redacted for a crash report.
    pub(crate) fn redacted_error(&self, thrown: &ThrownError) -> String {
        let (class, message, stack) = (&thrown.class, &thrown.message, &thrown.stack);
        let class = BUILT_IN_ERRORS
            .into_iter()
            .find(|built_in| built_in == class)
            .or_else(|| self.find_literal(class))
            .or_else(|| self.find_identifier(class));

        let safe_message = KNOWN_MESSAGES.iter().find_map(|(prefix, suffix)| {
            let variable_part = message.strip_prefix(prefix)?.strip_suffix(suffix)?;
            let find_in_code = || {
                self.find_identifier(variable_part)
                    .or_else(|| self.find_literal(variable_part))
            };
            let redacted_part = if variable_part.is_empty() {
                ""
            } else {
                find_in_code().unwrap_or(WITHHELD)
            };
            Some(format!("{prefix}{redacted_part}{suffix}"))
        });

        // A `RingfortError` is a failed API request, and its message is `PROBLEM_CODE: DETAIL`. The
        // problem code comes from the node and is safe to show. The detail may quote a key.
        let is_problem_code = |problem_code: &&str| {
            class == Some("RingfortError")
                && problem_code
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        };
        let problem_code = message
            .split_once(": ")
            .map(|(problem_code, _)| problem_code)
            .filter(is_problem_code);
        let safe_message = safe_message.or_else(|| Some(format!("{}: {WITHHELD}", problem_code?)));

        let is_status = |text: &str| text.parse::<http::StatusCode>().is_ok();
        let safe_message = safe_message.or_else(|| {
            message
                .strip_prefix(RETURNED_STATUS_PREFIX)
                .is_some_and(is_status)
                .then(|| message.clone())
        });
        let safe_message = safe_message.or_else(|| self.find_message_template(stack, message));
        let safe_message = match safe_message {
            None if stack.is_empty() => self.redacted_object(message),
            safe_message => safe_message,
        };

        format!(
            "{}: {}",
            class.unwrap_or("a value"),
            self.find_literal(message)
                .or(safe_message.as_deref())
                .unwrap_or(WITHHELD)
        )
    }

    /// Redacts a thrown JavaScript object, given as JSON. A member is kept only if both its name
    /// and its value appear in the code.
    fn redacted_object(&self, json: &str) -> Option<String> {
        const MEMBERS_MAX: usize = 8;

        let object: serde_json::Map<_, _> = serde_json::from_str(json).ok()?;
        let members = object.iter().take(MEMBERS_MAX).filter_map(|(name, value)| {
            Some(format!(
                "{}: \"{}\"",
                self.find_identifier(name)?,
                self.find_literal(value.as_str()?)?
            ))
        });
        let members: Vec<_> = members.collect();
        (!members.is_empty()).then(|| format!("{{{}}}", members.join(", ")))
    }

    /// Returns the string literal that built `message`, with its variable parts withheld, such as
    /// `meter [withheld] has no tariff`. Searches the code at the two innermost stack frames.
    ///
    /// The returned template distinguishes the errors that one function throws. Crash reports are
    /// grouped without regard to line numbers, so these errors would otherwise share one report.
    fn find_message_template(&self, stack: &str, message: &str) -> Option<String> {
        // The `throw` statement can be the second frame: if the error's class extends `Error`, the
        // first frame is that class's constructor.
        stack
            .lines()
            .filter_map(Frame::parse)
            .take(2)
            .find_map(|frame| {
                let line_start = self.line_starts.get(frame.line.checked_sub(1)? as usize)?;
                template::find_template_near(
                    &self.code,
                    line_start + frame.column as usize,
                    message,
                )
            })
    }

    /// Returns `text` if it is a complete string literal in the app's code or the prelude. A
    /// substring match is not enough: private data, such as a short device id, could occur in the
    /// code by chance and would then be revealed.
    pub(crate) fn find_literal<'t>(&self, text: &'t str) -> Option<&'t str> {
        let quoted_forms = ['"', '\'', '`'].map(|quote| format!("{quote}{text}{quote}"));
        let mut code_texts =
            std::iter::once(self.code.as_str()).chain(PRELUDE.map(|(_, code)| code));
        (!text.is_empty()
            && code_texts.any(|code| quoted_forms.iter().any(|quoted| code.contains(quoted))))
        .then_some(text)
    }

    /// Returns `name` if it appears in the code as a complete identifier.
    fn find_identifier<'t>(&self, name: &'t str) -> Option<&'t str> {
        let is_identifier_char = |c: char| c.is_alphanumeric() || c == '_' || c == '$';
        let is_whole_word = |(offset, _)| {
            !self.code.split_at(offset).0.ends_with(is_identifier_char)
                && !self
                    .code
                    .split_at(offset + name.len())
                    .1
                    .starts_with(is_identifier_char)
        };
        let is_identifier =
            name.starts_with(|c: char| !c.is_numeric()) && name.chars().all(is_identifier_char);
        (is_identifier && self.code.match_indices(name).any(is_whole_word)).then_some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::{Source, ThrownError};

    #[test]
    fn column_after_non_ascii_text_maps_to_the_right_position() {
        let map = br#"{"version":3,"sources":["a.ts"],"names":[],"mappings":"AAAA,KACA,EACA"}"#;
        let source = Source::new("app.js", "'ää';a;b;".into(), Some(map.to_vec())).unwrap();
        assert_eq!(source.redacted_frames("    at app.js:1:8"), ["a.ts:2:1"]);
    }

    #[test]
    fn redaction_keeps_only_whole_literals_and_identifiers_from_the_code() {
        let source = Source::new(
            "main.js",
            b"function bill(r) { r.total; throw 'meter 4711 is gone' }".to_vec(),
            None,
        )
        .unwrap();
        for (class, message, expected) in [
            ("Error", "meter 4711 is gone", "Error: meter 4711 is gone"),
            (
                "RingfortError",
                "not_found: no key 4711",
                "RingfortError: not_found: [withheld]",
            ),
            ("Error", "depot: 4711", "Error: [withheld]"),
            (
                "SyntaxError",
                "the request's body is not JSON: unexpected token: 'id4711'",
                "SyntaxError: the request's body is not JSON: [withheld]",
            ),
            ("4711", "4711", "a value: [withheld]"),
            (
                "TypeError",
                "cannot read property 'total' of null",
                "TypeError: cannot read property 'total' of null",
            ),
            (
                "TypeError",
                "cannot read property 'tot' of null",
                "TypeError: cannot read property '[withheld]' of null",
            ),
        ] {
            assert_eq!(
                source.redacted_error(&ThrownError {
                    class: class.into(),
                    message: message.into(),
                    ..ThrownError::default()
                }),
                expected
            );
        }
        let stack = "    at bill (app.js:1:20)\n    at secret (app.js:1:2)\n    at x (app.js:4711:1)\n    at parse (native)\nsecret";
        assert_eq!(
            source.redacted_frames(stack),
            ["bill (main.js:1:20)", "main.js:1:2"]
        );
    }
}
