//! The rules of a routing table as rows, and the form that adds, changes or removes one of them.

use std::collections::BTreeSet;

use crate::form::{self, Form};
use ringfort_base::search::Phrase;
use ringfort_http::problem::Problem;
use ringfort_proto::documents::routes::{Rule, Table};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::error::NodeError;

/// A table may have thousands of rules. The search finds the others.
const ROWS_MAX: usize = 50;

/// The rules of the version that a page shows.
#[derive(Default)]
pub struct Rules {
    pub all: Vec<Rule>,
    /// The buckets that rules name, and that do not exist.
    pub missing: BTreeSet<String>,
    /// Only rules that contain this are shown.
    pub find: String,
    pub form: RuleForm,
}

#[derive(Default)]
pub struct RuleForm {
    /// The path of the rule to change; empty for a new one. A number could name another rule by the
    /// time it is sent.
    pub was: String,
    pub path: String,
    pub to: String,
}

impl Rules {
    pub fn lacks(&self, bucket: &str) -> bool {
        self.missing.contains(bucket)
    }

    /// Returns the rules that match the search, each with its number from 1.
    pub fn found(&self) -> impl Iterator<Item = (usize, &Rule)> {
        let phrase = Phrase::new(&self.find);
        (1..)
            .zip(&self.all)
            .filter(move |(_, rule)| phrase.is_in(&rule.path) || phrase.is_in(&rule.to))
    }

    pub fn rows(&self) -> Vec<(usize, &Rule)> {
        self.found().take(ROWS_MAX).collect()
    }

    /// Fills the form with the rule of this path.
    pub fn choose(&mut self, path: &str) -> Result<(), NodeError> {
        let not_found =
            || Reason::Invalid.because(format!("there is no rule for `{path}` any more"));
        let Rule { path, to } = self
            .all
            .iter()
            .find(|rule| rule.path == path)
            .cloned()
            .ok_or_else(not_found)?;
        self.form = RuleForm {
            was: path.clone(),
            path,
            to,
        };
        Ok(())
    }
}

impl RuleForm {
    pub fn of(form: &Form) -> Self {
        let [was, path, to] = ["was", "path", "to"].map(|field| form.text(field));
        // A stored path may end in a space.
        let path = if path == was { path } else { path.trim() };
        Self {
            was: was.to_owned(),
            path: path.to_owned(),
            to: to.trim().to_owned(),
        }
    }

    /// Returns the text of the table with this rule added or changed. The whole table is validated
    /// when it is saved.
    pub fn put_into(&self, mut table: Table) -> Result<String, Problem> {
        let rule = Rule {
            path: self.path.clone(),
            to: self.to.clone(),
        };
        rule.check_path()
            .map_err(|why| form::invalid("path", why))?;
        rule.check_target()
            .map_err(|why| form::invalid("to", why))?;
        if rule.path != self.was && table.rules.iter().any(|other| other.path == rule.path) {
            return Err(form::invalid("path", "another rule has the same path"));
        }

        if self.was.is_empty() {
            table.rules.push(rule);
        } else {
            let at = self.position(&table)?;
            table.rules.splice(at..=at, [rule]);
        }
        Ok(table.text())
    }

    /// The text of the table without this rule.
    pub fn remove_from(&self, mut table: Table) -> Result<String, NodeError> {
        let at = self.position(&table)?;
        table.rules.remove(at);
        Ok(table.text())
    }

    fn position(&self, table: &Table) -> Result<usize, NodeError> {
        let not_found =
            || Reason::Conflict.because(format!("there is no rule for `{}` any more", self.was));
        Ok(table
            .rules
            .iter()
            .position(|rule| rule.path == self.was)
            .ok_or_else(not_found)?)
    }
}
