//! Parses and formats byte sizes with binary units, such as `64MiB`.

const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
const NO_LIMIT: &str = "none";

/// A text that is not a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a size: write it as 512KiB, 64MiB or 1GiB")]
pub struct ParseSizeError {
    text: String,
}

/// A text that is neither a size nor `none`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}, or {NO_LIMIT}")]
pub struct ParseLimitError(#[from] ParseSizeError);

/// Parses a size such as `64MiB`, `1GiB` or `512KiB` into bytes.
pub fn parse(text: &str) -> Result<u64, ParseSizeError> {
    let invalid_size = || ParseSizeError {
        text: text.to_owned(),
    };
    let digit_count = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digit_count);

    let (_, factor) = UNITS
        .into_iter()
        .find(|(name, _)| *name == unit.trim())
        .ok_or_else(invalid_size)?;
    let number: u64 = number.parse().map_err(|_invalid| invalid_size())?;
    number.checked_mul(factor).ok_or_else(invalid_size)
}

/// Like [`parse`], but also accepts `none` and `0`. Both mean no limit, and return 0.
pub fn parse_limit(text: &str) -> Result<u64, ParseLimitError> {
    if [NO_LIMIT, "0"].contains(&text) {
        Ok(0)
    } else {
        Ok(parse(text)?)
    }
}

/// Formats a size limit in the syntax of [`parse_limit`], rounded up to whole KiB.
pub fn describe_limit(bytes: u64) -> String {
    let (unit_name, unit_bytes) = UNITS
        .into_iter()
        .find(|(_, unit_bytes)| bytes.is_multiple_of(*unit_bytes))
        .unwrap_or(("KiB", 1 << 10));
    if bytes == 0 {
        NO_LIMIT.to_owned()
    } else {
        format!("{}{unit_name}", bytes.div_ceil(unit_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::{describe_limit, parse_limit};

    #[test]
    fn a_limit_round_trips_and_needs_a_binary_unit() {
        for text in ["none", "1536KiB", "64MiB", "2GiB"] {
            assert_eq!(describe_limit(parse_limit(text).unwrap()), text);
        }
        assert!(parse_limit("64").is_err());
        assert!(parse_limit("64MB").is_err());
    }
}
