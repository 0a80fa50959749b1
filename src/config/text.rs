//! Reads a configuration file, and converts its TOML values to text.

use std::fmt;
use std::path::Path;

use toml_edit::Item;

use crate::ConfigError;
use ringfort_base::file;
use ringfort_base::file::Privacy;

/// The size limit of a configuration file. A typical file has a few thousand bytes.
const CONFIG_BYTES_MAX: usize = 256 * 1024;

pub(super) fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let text_before = text.get(..offset).unwrap_or(text);
    let line = text_before.matches('\n').count() + 1;
    (
        line,
        text_before
            .rsplit('\n')
            .next()
            .unwrap_or("")
            .chars()
            .count()
            + 1,
    )
}

/// Converts a string, an integer, a boolean or a list of strings to text. A list is joined by
/// commas. Returns `None` for any other item.
pub(super) fn toml_item_to_text(item: &Item) -> Option<String> {
    if let Some(text) = item.as_str() {
        return Some(text.to_owned());
    }
    if let Some(number) = item.as_integer() {
        return Some(number.to_string());
    }
    if let Some(flag) = item.as_bool() {
        return Some(flag.to_string());
    }

    let list: Option<Vec<&str>> = item
        .as_array()?
        .iter()
        .map(toml_edit::Value::as_str)
        .collect();
    Some(list?.join(","))
}

/// Reads a configuration file. The path is resolved first, because `file::read` refuses symbolic
/// links. Following a link is safe here, because the operator chose the path.
pub(super) fn read_config_text(path: &Path) -> Result<String, ConfigError> {
    let read_error = |error: &dyn fmt::Display| ConfigError {
        location: path.display().to_string(),
        reason: format!("cannot be read: {error}"),
    };
    let resolved_path = std::fs::canonicalize(path).map_err(|error| read_error(&error))?;
    let bytes = file::read(&resolved_path, CONFIG_BYTES_MAX, Privacy::Public)
        .map_err(|error| read_error(&error))?;

    String::from_utf8(bytes).map_err(|error| {
        let valid_len = error.utf8_error().valid_up_to();
        let text = String::from_utf8_lossy(error.as_bytes().get(..valid_len).unwrap_or_default())
            .into_owned();
        let (line, column) = line_and_column(&text, text.len());
        ConfigError {
            location: format!("{}:{line}:{column}", path.display()),
            reason: "is not UTF-8 text".to_owned(),
        }
    })
}
