//! Lists the rules of the routing table, and handles the form that adds, changes or removes one
//! rule. A rule maps a device's request path to a stored value or a redirect.

use std::collections::BTreeSet;

use crate::form::{self, Form};
use ringfort_base::search::Phrase;
use ringfort_http::problem::Problem;
use ringfort_proto::documents::routes::{Rule, Table};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::error::NodeError;

/// The maximum number of rules that the page lists. A table may have thousands, and the user finds
/// the others by searching.
const ROWS_MAX: usize = 50;

/// The rules in the displayed version of the routing table, with the page's search text and the
/// values of its rule form.
#[derive(Default)]
pub struct Rules {
    pub all: Vec<Rule>,
    /// The buckets that rules refer to, but that do not exist.
    pub missing_buckets: BTreeSet<String>,
    /// Only rules that contain this text are shown.
    pub search_text: String,
    pub form: RuleForm,
}

#[derive(Default)]
pub struct RuleForm {
    /// The current path of the rule to change, or empty for a new rule. The path identifies the
    /// rule, because the rule's position in the table may change before the form is submitted.
    pub original_path: String,
    pub path: String,
    /// The rule's target: a bucket, or the URL of a redirect.
    pub to: String,
}

impl Rules {
    pub fn is_bucket_missing(&self, bucket: &str) -> bool {
        self.missing_buckets.contains(bucket)
    }

    /// Returns the rules that match the search, each with its 1-based position in the table.
    pub fn matching(&self) -> impl Iterator<Item = (usize, &Rule)> {
        let phrase = Phrase::new(&self.search_text);
        (1..)
            .zip(&self.all)
            .filter(move |(_, rule)| phrase.is_in(&rule.path) || phrase.is_in(&rule.to))
    }

    /// The matching rules that the page lists: the first `ROWS_MAX`.
    pub fn rows(&self) -> Vec<(usize, &Rule)> {
        self.matching().take(ROWS_MAX).collect()
    }

    /// Fills the form with the rule that has this path.
    pub fn fill_form(&mut self, path: &str) -> Result<(), NodeError> {
        let not_found =
            || Reason::Invalid.because(format!("there is no rule for `{path}` any more"));
        let Rule { path, to } = self
            .all
            .iter()
            .find(|rule| rule.path == path)
            .cloned()
            .ok_or_else(not_found)?;
        self.form = RuleForm {
            original_path: path.clone(),
            path,
            to,
        };
        Ok(())
    }
}

impl RuleForm {
    pub fn of(form: &Form) -> Self {
        let [original_path, path, to] = ["was", "path", "to"].map(|field| form.text(field));
        // Trim the path only if the user changed it, because a stored path may end in a space.
        let path = if path == original_path {
            path
        } else {
            path.trim()
        };
        Self {
            original_path: original_path.to_owned(),
            path: path.to_owned(),
            to: to.trim().to_owned(),
        }
    }

    /// Adds or changes this rule in `table`, and returns the table as JSON. Only this rule is
    /// validated here; the whole table is validated when it is saved.
    pub fn apply_to(&self, mut table: Table) -> Result<String, Problem> {
        let rule = Rule {
            path: self.path.clone(),
            to: self.to.clone(),
        };
        rule.check_path()
            .map_err(|reason| form::field_error("path", reason))?;
        rule.check_target()
            .map_err(|reason| form::field_error("to", reason))?;
        if rule.path != self.original_path
            && table.rules.iter().any(|other| other.path == rule.path)
        {
            return Err(form::field_error("path", "another rule has the same path"));
        }

        if self.original_path.is_empty() {
            table.rules.push(rule);
        } else {
            let index = self.original_index(&table)?;
            table.rules.splice(index..=index, [rule]);
        }
        Ok(table.to_stored_json())
    }

    /// Removes this rule from `table`, and returns the table as JSON.
    pub fn remove_from(&self, mut table: Table) -> Result<String, NodeError> {
        let index = self.original_index(&table)?;
        table.rules.remove(index);
        Ok(table.to_stored_json())
    }

    fn original_index(&self, table: &Table) -> Result<usize, NodeError> {
        let not_found = || {
            Reason::Conflict.because(format!(
                "there is no rule for `{}` any more",
                self.original_path
            ))
        };
        Ok(table
            .rules
            .iter()
            .position(|rule| rule.path == self.original_path)
            .ok_or_else(not_found)?)
    }
}
