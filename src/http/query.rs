//! Parses URL query parameters. Unknown names are refused, so that a typo causes an error instead
//! of silently selecting the default.

use axum::http::Uri;

use crate::path;
use crate::problem::Problem;
use ringfort_base::limits::TTL_MS_MAX;
use ringfort_base::units;

/// A URL's query parameters, as pairs of name and percent-decoded value.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, Vec<u8>)>);

impl Query {
    /// Parses the query of `uri`. Fails with a 400 for a name that is not in `known_names`, a
    /// repeated name, or an invalid percent-escape.
    pub fn parse(uri: &Uri, known_names: &[&str]) -> Result<Self, Problem> {
        Self::parse_with_repeatable(uri, known_names.iter().copied(), "")
    }

    /// Parses like [`Self::parse`], but the parameter called `repeatable_name` may be repeated.
    pub fn parse_with_repeatable<'k>(
        uri: &Uri,
        known_names: impl Iterator<Item = &'k str> + Clone,
        repeatable_name: &str,
    ) -> Result<Self, Problem> {
        let mut parameters: Vec<(String, Vec<u8>)> = Vec::new();
        for pair in uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty())
        {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if !known_names.clone().any(|known_name| known_name == name) {
                let known_names: Vec<&str> = known_names.collect();
                let known_names = if known_names.is_empty() {
                    "none".to_owned()
                } else {
                    known_names.join(", ")
                };
                let detail = format!(
                    "`{}` is not a parameter here; known: {known_names}",
                    name.escape_default()
                );
                return Err(Problem::bad_request("unknown_parameter", detail));
            }

            if name != repeatable_name
                && parameters
                    .iter()
                    .any(|(parameter_name, _)| parameter_name == name)
            {
                return Err(Problem::bad_request(
                    "repeated_parameter",
                    format!("`{name}` is given twice"),
                ));
            }

            parameters.push((name.to_owned(), decode(value)?));
        }
        Ok(Self(parameters))
    }

    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.0
            .iter()
            .find(|(parameter_name, _)| parameter_name == name)
            .map(|(_, value)| value.as_slice())
    }

    /// Returns every value of a repeated parameter.
    pub fn all_values<'q>(&'q self, name: &'q str) -> impl Iterator<Item = &'q [u8]> {
        self.0
            .iter()
            .filter(move |(parameter_name, _)| parameter_name == name)
            .map(|(_, value)| value.as_slice())
    }

    /// Returns a parameter as text. Fails with a 400 if the value is not UTF-8.
    pub fn text(&self, name: &'static str) -> Result<Option<&str>, Problem> {
        self.bytes(name)
            .map(std::str::from_utf8)
            .transpose()
            .map_err(|_invalid| bad_parameter(name, "not UTF-8"))
    }

    /// Like [`Self::text`], but returns an empty string for a missing parameter.
    pub fn text_or_empty(&self, name: &'static str) -> Result<&str, Problem> {
        Ok(self.text(name)?.unwrap_or_default())
    }

    /// Like [`Self::text`], but an empty parameter counts as missing, because a form sends its
    /// empty fields too.
    pub fn non_empty_text(&self, name: &'static str) -> Result<Option<&str>, Problem> {
        Ok(self.text(name)?.filter(|text| !text.is_empty()))
    }

    /// Parses a boolean parameter. A missing parameter is false. Fails with a 400 for any value
    /// other than `true` or `false`.
    pub fn flag(&self, name: &'static str) -> Result<bool, Problem> {
        match self.text(name)? {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(bad_parameter(name, "true or false")),
        }
    }

    /// Parses a parameter as a number. Fails with a 400 if it is not a number within the type's
    /// range.
    pub fn number<T: std::str::FromStr>(&self, name: &'static str) -> Result<Option<T>, Problem> {
        let parse = |text: &str| {
            let invalid_number = || match text {
                "" => bad_parameter(name, "empty, and must be a number"),
                _ => bad_parameter(
                    name,
                    format!("`{}`, not a number in range", text.escape_default()),
                ),
            };
            text.parse().map_err(|_invalid| invalid_number())
        };
        self.text(name)?.map(parse).transpose()
    }

    /// Parses a parameter as a time to live, in milliseconds. See [`ttl_ms`] for the errors.
    pub fn ttl_ms(&self, name: &'static str) -> Result<Option<u64>, Problem> {
        let parse = |text: &str| ttl_ms(name, text);
        self.text(name)?.map(parse).transpose()
    }
}

/// Builds the 400 error for an invalid parameter. The message has the form "`name` is
/// `description`", as in "`limit` is not UTF-8".
pub fn bad_parameter(name: &str, description: impl std::fmt::Display) -> Problem {
    Problem::bad_parameter(format!("`{name}` is {description}")).with_field(name)
}

fn out_of_range(name: &str, reason: &str) -> Problem {
    Problem::unprocessable(
        "out_of_range",
        format!("{name}: {reason}; nothing was changed"),
    )
    .with_field(name)
}

/// Returns the bytes of one parameter, without validating the others.
pub fn parameter_bytes(uri: &Uri, name: &str) -> Result<Option<Vec<u8>>, Problem> {
    let mut pairs = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs
        .find(|(parameter_name, _)| *parameter_name == name)
        .map(|(_, value)| decode(value))
        .transpose()
}

/// Percent-decodes a value. `+` becomes a space, because most clients encode a space that way in a
/// query.
fn decode(value: &str) -> Result<Vec<u8>, Problem> {
    path::percent_decode(&value.replace('+', "%20"))
}

/// Parses an optional duration. Fails with a 422 if it is invalid.
pub fn duration_ms(name: &str, text: Option<&str>) -> Result<Option<u64>, Problem> {
    text.map(units::parse_duration_ms)
        .transpose()
        .map_err(|error| out_of_range(name, &error.to_string()))
}

/// Parses a time to live. Fails with a 422 if it is invalid, zero, or longer than ten years.
pub fn ttl_ms(name: &'static str, text: &str) -> Result<u64, Problem> {
    match units::parse_duration_ms(text) {
        Ok(ms) if (1..=TTL_MS_MAX).contains(&ms) => Ok(ms),
        Ok(_) => Err(out_of_range(
            name,
            &format!("`{text}` is not between 1ms and 3660d"),
        )),
        Err(error) => Err(out_of_range(name, &error.to_string())),
    }
}
