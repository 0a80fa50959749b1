//! Writes the rows of a CSV export, either verbatim or protected from a spreadsheet's automatic
//! conversions.

use crate::export::columns::Columns;
use ringfort_proto::kv::key::Key;
use ringfort_runtime::error::NodeError;

/// The most characters that Excel allows in a string within a formula.
const FORMULA_STRING_CHARS_MAX: usize = 255;
/// How many significant digits of a number a spreadsheet keeps.
const SIGNIFICANT_DIGITS_MAX: usize = 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CsvStyle {
    pub separator: u8,
    /// Whether to protect text from a spreadsheet's automatic conversions, by writing it as a
    /// formula such as `="007"`. Also adds a byte order mark.
    pub for_spreadsheet: bool,
}

impl Default for CsvStyle {
    fn default() -> Self {
        Self {
            separator: b',',
            for_spreadsheet: false,
        }
    }
}

impl CsvStyle {
    pub fn write_header(self, columns: &Columns, output: &mut Vec<u8>) -> Result<(), NodeError> {
        if self.for_spreadsheet {
            output.extend_from_slice("\u{feff}".as_bytes());
        }
        let names: Vec<String> = columns.names().map(str::to_owned).collect();
        if names.is_empty() {
            Ok(())
        } else {
            self.write_line(names, output)
        }
    }

    pub fn write_row(
        self,
        columns: &Columns,
        key: &Key,
        value: &[u8],
        output: &mut Vec<u8>,
    ) -> Result<(), NodeError> {
        self.write_line(columns.row_cells(key, value)?, output)
    }

    fn write_line(self, mut fields: Vec<String>, output: &mut Vec<u8>) -> Result<(), NodeError> {
        if self.for_spreadsheet {
            fields
                .iter_mut()
                .filter(|field| spreadsheet_would_convert(field))
                .for_each(|field| *field = as_formula(field));
        }

        let to_node_error = |error: csv::Error| {
            NodeError::Unprocessable(format!("a row cannot be written as CSV: {error}"))
        };
        let mut writer = csv::WriterBuilder::new()
            .delimiter(self.separator)
            .from_writer(output);
        writer.write_record(&fields).map_err(to_node_error)?;
        writer.flush().map_err(|error| to_node_error(error.into()))
    }
}

/// Whether a spreadsheet could convert this text to a number, a date, a formula or a boolean. Date
/// formats depend on the locale, so all text is assumed to be at risk except:
///
/// - empty text;
/// - short unsigned integers without a leading zero;
/// - text that starts with a letter, has no digits and is not a boolean.
fn spreadsheet_would_convert(text: &str) -> bool {
    let is_safe_integer = text.len() <= SIGNIFICANT_DIGITS_MAX
        && text.bytes().all(|byte| byte.is_ascii_digit())
        && (text == "0" || !text.starts_with('0'));
    let is_safe_word = text.starts_with(char::is_alphabetic)
        && !text.contains(|character: char| character.is_ascii_digit())
        && !["TRUE", "FALSE", "WAHR", "FALSCH"].contains(&text.to_uppercase().as_str());
    !(text.is_empty() || is_safe_integer || is_safe_word)
}

/// Quotes `text` as a CSV cell that a spreadsheet displays unchanged.
pub fn quote_for_spreadsheet(text: &str) -> String {
    let text = if spreadsheet_would_convert(text) {
        as_formula(text)
    } else {
        text.to_owned()
    };
    format!("\"{}\"", text.replace('"', "\"\""))
}

/// Builds a formula such as `="007"` that displays exactly `text`. When a spreadsheet saves that
/// cell as CSV, it writes `text` and not the formula.
pub fn as_formula(text: &str) -> String {
    let characters: Vec<char> = text.chars().collect();
    let parts = characters.chunks(FORMULA_STRING_CHARS_MAX).map(|part| {
        let part: String = part.iter().collect();
        format!("\"{}\"", part.replace('"', "\"\""))
    });
    format!("={}", parts.collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use super::{as_formula, spreadsheet_would_convert};

    #[test]
    fn only_short_integers_and_words_are_safe_from_spreadsheet_conversion() {
        for safe_text in [
            "",
            "0",
            "42",
            "123456789012345",
            "Wien",
            "ok",
            "München Süd",
        ] {
            assert!(!spreadsheet_would_convert(safe_text), "{safe_text}");
        }
        let unsafe_texts = [
            "007",
            "1234567890123456",
            "=1+1",
            "+49170",
            "-5",
            "@x",
            "1.50",
            "1e5",
            "2024-01-02",
            "MAR1",
            "true",
            " 7",
        ];
        for text in unsafe_texts {
            assert!(spreadsheet_would_convert(text), "{text}");
        }
        assert_eq!(as_formula("0\"7"), "=\"0\"\"7\"");
        assert_eq!(as_formula(&"x".repeat(300)).matches("\"&\"").count(), 1);
    }
}
