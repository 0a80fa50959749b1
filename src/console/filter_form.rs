//! The filters of the log page and the crash reports page, as the user entered them.

use crate::show;
use ringfort_base::id::NodeId;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_observe::logline::text;

/// The name and the value of each filter, in the order in which they appear in a URL.
#[derive(Clone, Default)]
pub struct FilterForm(Vec<(&'static str, String)>);

impl FilterForm {
    /// Reads the filters with these names from a URL's query.
    pub fn of(query: &Query, names: &[&'static str]) -> Result<Self, Problem> {
        let mut filters = Vec::new();
        for &name in names {
            filters.push((name, query.text_or_empty(name)?.to_owned()));
        }
        Ok(Self(filters))
    }

    pub fn trimmed(mut self) -> Self {
        for (_, value) in &mut self.0 {
            *value = value.trim().to_owned();
        }
        self
    }

    /// Returns a filter's value for display, with line breaks and other unsafe characters escaped.
    /// The value comes from a URL, which an attacker may have crafted.
    pub fn get(&self, name: &str) -> String {
        let filter = self.0.iter().find(|(filter_name, _)| *filter_name == name);
        filter.map_or_else(String::new, |(_, value)| text::escape_single_line(value))
    }

    /// Whether no filter is set.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, value)| value.is_empty())
    }

    /// Whether any filter is set, apart from the one named `text` (the search text).
    pub fn has_more_than_text(&self) -> bool {
        self.has_filter_other_than(&["text"])
    }

    /// Whether a filter in the log page's collapsible "Time and more filters" section is set.
    pub fn has_advanced_filters(&self) -> bool {
        self.has_filter_other_than(&["node", "level", "text"])
    }

    fn has_filter_other_than(&self, ignored_names: &[&str]) -> bool {
        let mut other_filters = self
            .0
            .iter()
            .filter(|(name, _)| !ignored_names.contains(name));
        other_filters.any(|(_, value)| !text::escape_single_line(value).is_empty())
    }

    pub fn with_period(&self, since: &str, until: &str) -> Self {
        self.clone()
            .with_filter("since", since)
            .with_filter("until", until)
    }

    pub fn with_node(&self, node: NodeId) -> Self {
        self.clone().with_filter("node", &node.to_string())
    }

    fn with_filter(mut self, name: &'static str, value: &str) -> Self {
        match self
            .0
            .iter_mut()
            .find(|(filter_name, _)| *filter_name == name)
        {
            Some((_, old_value)) => value.clone_into(old_value),
            None => self.0.push((name, value.to_owned())),
        }
        self
    }

    /// Returns the filters as a query string.
    pub fn query(&self) -> String {
        let non_empty_filters = self.0.iter().filter(|(_, value)| !value.is_empty());
        let pairs =
            non_empty_filters.map(|(name, value)| format!("{name}={}", show::escaped(value)));
        pairs.collect::<Vec<_>>().join("&")
    }
}
