//! Parses numbers in the formats that spreadsheets save: `12,5`, `1.234,5` or `1,234.5`.

use std::borrow::Cow;

/// The thousands separators other than the point and the comma: spaces, including no-break ones,
/// and the Swiss apostrophe.
const OTHER_THOUSANDS_SEPARATORS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '’'];

/// Rewrites a number so that it has a decimal point and no thousands separators. A text without a
/// comma is only trimmed. Returns `None` if a text with a comma is not a number, or is ambiguous,
/// such as `1,234`.
pub fn with_decimal_point(text: &str) -> Option<Cow<'_, str>> {
    let text = text.trim();
    if !text.contains(',') {
        return Some(text.into());
    }
    match (from_decimal_comma(text), normalize(text, '.', ',')) {
        (Some(number), None) | (None, Some(number)) => Some(number.into()),
        (Some(_), Some(_)) | (None, None) => None,
    }
}

/// Rewrites a number whose decimal mark is known to be the comma, so that it has a decimal point
/// and no thousands separators. Returns `None` if the text is not such a number.
pub fn from_decimal_comma(text: &str) -> Option<String> {
    normalize(text.trim(), ',', '.')
}

/// Parses a number. Returns `None` if the text is ambiguous or is not a number.
pub fn parse_number(text: &str) -> Option<f64> {
    // This check rejects most non-numeric texts without an allocation.
    if !text
        .trim_start()
        .starts_with(|first_char: char| first_char.is_ascii_digit() || first_char == '-')
    {
        return None;
    }
    with_decimal_point(text)?.parse().ok()
}

fn normalize(text: &str, decimal_mark: char, thousands_mark: char) -> Option<String> {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let unsigned_text = text.strip_prefix(['-', '+']).unwrap_or(text);
    let sign = if text.starts_with('-') { "-" } else { "" };
    let (integer_part, fraction) = unsigned_text
        .split_once(decimal_mark)
        .map_or((unsigned_text, None), |(integer_part, rest)| {
            (integer_part, Some(rest))
        });
    // A number uses only one kind of thousands separator.
    let separator = integer_part
        .chars()
        .find(|character| OTHER_THOUSANDS_SEPARATORS.contains(character))
        .unwrap_or(thousands_mark);
    let groups: Vec<_> = integer_part.split(separator).collect();
    let (leading_group, later_groups) = groups.split_first()?;
    let has_valid_groups = leading_group.len() <= 3
        && !leading_group.starts_with('0')
        && later_groups.iter().all(|group| group.len() == 3);
    if !groups.iter().copied().chain(fraction).all(is_digits)
        || !later_groups.is_empty() && !has_valid_groups
    {
        return None;
    }

    let integer_part = groups.concat();
    Some(fraction.map_or_else(
        || format!("{sign}{integer_part}"),
        |fraction| format!("{sign}{integer_part}.{fraction}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::{from_decimal_comma, with_decimal_point};

    #[test]
    fn a_number_with_a_comma_is_parsed_only_if_it_is_unambiguous() {
        let unambiguous_cases = [
            ("12,5", "12.5"),
            (" -0,125 ", "-0.125"),
            ("1234,567", "1234.567"),
            ("1.234,5", "1234.5"),
            ("1\u{a0}234,567", "1234.567"),
            ("1,234.5", "1234.5"),
            ("1,234,567", "1234567"),
            ("1.234", "1.234"),
        ];
        for (text, number) in unambiguous_cases {
            assert_eq!(with_decimal_point(text).as_deref(), Some(number), "{text}");
        }
        for rejected_text in ["1,234", "1,2,3", "12,", ",5", "a,b", "12, 5"] {
            assert_eq!(with_decimal_point(rejected_text), None, "{rejected_text}");
        }
        assert_eq!(from_decimal_comma("1,234").as_deref(), Some("1.234"));
        assert_eq!(from_decimal_comma("1.234").as_deref(), Some("1234"));
        assert_eq!(from_decimal_comma("1.5"), None);
    }
}
