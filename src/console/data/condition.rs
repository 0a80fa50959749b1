//! The optional second and third conditions of a search in a bucket's values. They only filter the
//! matches of the first condition, which alone can use an index.

use std::cmp::Ordering;

use serde_json::value::RawValue;

use crate::data::{self, find};
use ringfort_base::time::WallTime;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_proto::kv::index::Type;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::pointer;

/// For each condition, the names of its three query parameters: column, comparison and text.
pub const PARAMETERS: [[&str; 3]; 2] =
    [["column2", "test2", "text2"], ["column3", "test3", "text3"]];

/// How a column's value is compared with the condition's text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Test {
    Contains,
    Is,
    IsNot,
    AtLeast,
    Below,
}

pub struct Condition {
    /// The column (a field of the JSON values) to compare. Empty if the condition is unused.
    pub column: String,
    pub test: Test,
    pub text: String,
    /// The column, parsed as the path of a field in a JSON value.
    pub path: Vec<String>,
    parameter_names: [&'static str; 3],
}

impl Test {
    pub const ALL: [Self; 5] = [
        Self::Contains,
        Self::Is,
        Self::IsNot,
        Self::AtLeast,
        Self::Below,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Contains => "contains",
            Self::Is => "is",
            Self::IsNot => "is not",
            Self::AtLeast => "is at least",
            Self::Below => "is below",
        }
    }
}

impl Condition {
    /// Parses one condition for each entry of [`PARAMETERS`].
    pub fn parse_all(query: &Query) -> Result<Vec<Self>, Problem> {
        PARAMETERS
            .into_iter()
            .map(|parameter_names| Self::parse(query, parameter_names))
            .collect()
    }

    fn parse(query: &Query, parameter_names: [&'static str; 3]) -> Result<Self, Problem> {
        let [column_parameter, test_parameter, text_parameter] = parameter_names;
        let column = query.text_or_empty(column_parameter)?;
        let test_name = query.text(test_parameter)?.unwrap_or(Test::Contains.name());
        let unknown_test_error = || {
            Problem::bad_parameter(format!(
                "`{test_parameter}` is not a comparison of this page"
            ))
        };

        Ok(Self {
            column: column.to_owned(),
            test: Test::ALL
                .into_iter()
                .find(|candidate| candidate.name() == test_name)
                .ok_or_else(unknown_test_error)?,
            text: query.text_or_empty(text_parameter)?.trim().to_owned(),
            path: pointer::parse_field_path(column)
                .map_err(|error| Problem::bad_parameter(error.to_string()))?,
            parameter_names,
        })
    }

    pub fn is_used(&self) -> bool {
        !self.column.is_empty()
    }

    /// Returns the condition's parameters to append to a query string, or nothing if it is unused.
    pub fn query_suffix(&self) -> String {
        if !self.is_used() {
            return String::new();
        }

        let pairs = self.parameter_names.into_iter().zip([
            self.column.as_str(),
            self.test.name(),
            self.text.as_str(),
        ]);

        pairs
            .flat_map(|(name, value)| [format!("&{name}="), data::escape(value.as_bytes())])
            .collect()
    }

    pub fn is_met_by(&self, object: &Object) -> bool {
        if !self.is_used() {
            return true;
        }

        match self.test {
            Test::Contains => find::TextSearch::new(&self.text).is_in(object, &self.path),
            Test::Is => self.any_value_matches(object, Ordering::is_eq),
            Test::IsNot => !self.any_value_matches(object, Ordering::is_eq),
            Test::AtLeast => self.any_value_matches(object, Ordering::is_ge),
            Test::Below => self.any_value_matches(object, Ordering::is_lt),
        }
    }

    /// Compares each value of the column with the condition's text, and returns whether `accepts`
    /// is true for any result. A column has several values if it holds a JSON array, or if the key
    /// has siblings (concurrent values). Indexes treat columns in the same way.
    fn any_value_matches(&self, object: &Object, accepts: fn(Ordering) -> bool) -> bool {
        let now_ms = WallTime::now().as_millis();
        let matches = |json: &str| self.compare(json).is_some_and(accepts);
        let mut json_fields = object
            .siblings
            .iter()
            .filter_map(|sibling| pointer::find(&sibling.live_value(now_ms)?.1.0, &self.path));
        json_fields.any(|json| match serde_json::from_str::<Vec<&RawValue>>(json) {
            Ok(elements) => elements.iter().any(|element| matches(element.get())),
            Err(_) => matches(json),
        })
    }

    /// Compares a stored value with the condition's text, numerically if that text is a number.
    /// Returns `None` if the two are not comparable: a non-number with a number, or JSON `null`
    /// with any text but "null".
    fn compare(&self, json: &str) -> Option<Ordering> {
        let stored_text =
            serde_json::from_str::<String>(json).unwrap_or_else(|_not_a_string| json.to_owned());
        match Type::Number.encode_value(&self.text) {
            Some(entered_number) => Some(
                Type::Number
                    .encode_value(&stored_text)?
                    .cmp(&entered_number),
            ),
            None => {
                Some(stored_text.cmp(&self.text)).filter(|order| json != "null" || order.is_eq())
            }
        }
    }
}
