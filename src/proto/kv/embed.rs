//! Decides which stored values may be embedded as raw JSON in an event or a list response. A client
//! parses such a response in one call. If its parser rejected one value, all other values would be
//! unreadable too. RFC 8259 lets parsers limit nesting depth and number size, and all parsers do.

use serde_json::value::RawValue;

/// The maximum nesting depth of an embedded value. The JSON parser of .NET accepts 64 levels, and
/// the enclosing response uses some of them.
pub const DEPTH_MAX: usize = 50;
/// The maximum length of a number. Python accepts at most 4,300 digits, and Java's Jackson at most
/// 1,000. Real data, such as a sensor reading, needs far fewer than 100.
pub const NUMBER_BYTES_MAX: usize = 100;
/// The maximum number of digits in an exponent, without leading zeros. A double needs at most
/// three. Negative exponents are limited too, because PostgreSQL rejects a number like `1e-99999`.
const EXPONENT_DIGITS_MAX: usize = 3;
/// `serde_json` treats an object key with this prefix as an internal marker.
const SERDE_MARKER_PREFIX: &str = "$serde_json::private::";

#[derive(Debug, Clone, Copy)]
pub enum JsonPortability<'b> {
    /// JSON that every common parser accepts.
    Portable(&'b RawValue),
    /// Valid JSON that some parsers reject. Examples are deep nesting, a number beyond the range of
    /// a double, and an unpaired surrogate.
    NotPortable,
    /// Not valid JSON.
    Invalid,
}

impl<'b> JsonPortability<'b> {
    pub fn classify(body: &'b [u8]) -> Self {
        match serde_json::from_slice::<&RawValue>(body) {
            Ok(json) if is_trivially_portable(body) || is_portable(json.get()) => {
                Self::Portable(json)
            }
            Ok(_) => Self::NotPortable,
            Err(_) => Self::Invalid,
        }
    }

    pub fn as_portable(self) -> Option<&'b RawValue> {
        if let Self::Portable(json) = self {
            Some(json)
        } else {
            None
        }
    }
}

/// Deserializes an optional field as `Some` even if its value is `null`. Only a missing field
/// becomes `None`.
pub fn even_null<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<RawValue>>, D::Error> {
    serde::Deserialize::deserialize(deserializer).map(Some)
}

/// Replaces line breaks with spaces. This is safe, because valid JSON has line breaks only between
/// tokens.
pub fn to_single_line(json: &RawValue) -> Option<Box<RawValue>> {
    RawValue::from_string(json.get().replace(['\n', '\r'], " ")).ok()
}

/// A fast path for short values, such as sensor readings. Returns true if `json` is too short to
/// exceed any limit, and has no escapes, no exponents and no `$` (which starts
/// `SERDE_MARKER_PREFIX`).
fn is_trivially_portable(json: &[u8]) -> bool {
    // The scan below uses `fold` and not `any`, because the compiler vectorises only a loop without
    // an early exit.
    let detect_special_byte = |has_special_byte, (previous_byte, byte): (&u8, &u8)| {
        has_special_byte
            | matches!(byte, b'\\' | b'$')
            | (previous_byte.is_ascii_digit() & matches!(byte, b'e' | b'E'))
    };
    json.len() <= NUMBER_BYTES_MAX.min(2 * DEPTH_MAX)
        && !json
            .iter()
            .zip(json.get(1..).unwrap_or_default())
            .fold(false, detect_special_byte)
}

/// Whether `json`, which must be valid, is within the limits of all common parsers.
fn is_portable(json: &str) -> bool {
    let mut depth = 0_usize;
    let mut rest = json;
    while let Some(offset) = rest
        .bytes()
        .position(|byte| matches!(byte, b'"' | b'[' | b'{' | b']' | b'}' | b'0'..=b'9'))
    {
        let token = first_token(rest.split_at(offset).1);
        rest = rest.split_at(offset + token.len()).1;
        let is_within_limits = match token {
            "[" | "{" => {
                depth += 1;
                depth <= DEPTH_MAX
            }
            "]" | "}" => {
                depth = depth.saturating_sub(1);
                true
            }
            text if text.starts_with('"') && !text.contains("\\u") => {
                !text.contains(SERDE_MARKER_PREFIX)
            }
            text if text.starts_with('"') => serde_json::from_str(text)
                .is_ok_and(|text: String| !text.contains(SERDE_MARKER_PREFIX)),
            number => is_portable_number(number),
        };
        if !is_within_limits {
            return false;
        }
    }
    true
}

/// The first token of `json`, which must start with a quote, a digit or a bracket. A string token
/// includes its quotes.
fn first_token(json: &str) -> &str {
    let mut is_escaped = false;
    let ends_string = |byte: u8| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    };
    let length = match json.bytes().next() {
        Some(b'"') => json
            .bytes()
            .skip(1)
            .position(ends_string)
            .map(|inner_length| inner_length + 2),
        Some(b'0'..=b'9') => json
            .bytes()
            .position(|byte| !matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-')),
        _ => Some(1),
    };
    json.get(..length.unwrap_or(json.len())).unwrap_or(json)
}

fn is_portable_number(number: &str) -> bool {
    let fits_in_double = |(_, exponent): (&str, &str)| {
        exponent.trim_start_matches(['+', '-', '0']).len() <= EXPONENT_DIGITS_MAX
            && number.parse().is_ok_and(f64::is_finite)
    };
    number.len() <= NUMBER_BYTES_MAX && number.split_once(['e', 'E']).is_none_or(fits_in_double)
}

#[cfg(test)]
mod tests {
    use super::{DEPTH_MAX, JsonPortability, NUMBER_BYTES_MAX};

    fn nested_arrays(depth: usize) -> String {
        "[".repeat(depth) + &"]".repeat(depth)
    }

    #[test]
    fn json_within_the_limits_is_portable() {
        let extremes_inside_string = format!(
            r#"{{"a\"\\":"{} 1e999 {}"}}"#,
            nested_arrays(99),
            "9".repeat(200)
        );
        let adjacent_arrays = format!(
            "[{}]",
            [nested_arrays(DEPTH_MAX - 1), nested_arrays(DEPTH_MAX - 1)].join(",")
        );
        let short_examples = [
            "-1.5E+308",
            "1e-999",
            "true",
            r#"["\ud83d\ude00","\\ud800","ä"]"#,
        ]
        .map(str::to_owned);
        for json in [
            extremes_inside_string,
            adjacent_arrays,
            "9".repeat(NUMBER_BYTES_MAX),
        ]
        .into_iter()
        .chain(short_examples)
        {
            assert_eq!(
                JsonPortability::classify(json.as_bytes())
                    .as_portable()
                    .map(|raw| raw.get()),
                Some(json.as_str())
            );
        }
    }

    #[test]
    fn json_that_a_common_parser_refuses_is_not_portable() {
        let short_examples = [
            r#"{"kwh":-1e999}"#,
            "[1e-99999]",
            r#""\ud800""#,
            r#"{"\udc00":1}"#,
        ]
        .map(str::to_owned);
        for json in [
            nested_arrays(DEPTH_MAX + 1),
            nested_arrays(20_000),
            "9".repeat(NUMBER_BYTES_MAX + 1),
        ]
        .into_iter()
        .chain(short_examples)
        {
            std::assert_matches!(
                JsonPortability::classify(json.as_bytes()),
                JsonPortability::NotPortable,
                "{json:.40}"
            );
        }
        std::assert_matches!(
            JsonPortability::classify(br#"{"a":1,"\u0024serde_json::private::RawValue":"x"}"#),
            JsonPortability::NotPortable
        );
        std::assert_matches!(
            JsonPortability::classify(br#"{"a":1,"$serde_json::private::RawValue":"x"}"#),
            JsonPortability::NotPortable
        );
        std::assert_matches!(JsonPortability::classify(b"[1"), JsonPortability::Invalid);
    }
}
