//! Warns when an area of a token (a bucket, key prefix, document or sink that the token is limited
//! to) or a pattern of a fleet matches nothing. The resource may be created later, but more often
//! its name is mistyped.

use super::State;
use crate::access::fleet::{self, Definition};
use crate::access::rights::{Area, Rights, Subject};
use crate::access::scope::{Need, Scope};
use crate::documents::routes;

impl State {
    /// Returns a warning for each area that currently grants nothing.
    pub fn warnings_of_token(&self, rights: &Rights) -> Vec<String> {
        let warning = |area: &Area| {
            let has_id_placeholder = area.prefix.contains(fleet::ID);
            let placeholder_warning = || {
                has_id_placeholder.then(|| {
                    format!(
                        "only a fleet fills in `{}`, so `{area}` means these letters",
                        fleet::ID
                    )
                })
            };
            self.why_unmatched(area, &rights.scopes)
                .or_else(placeholder_warning)
        };
        rights.only.iter().filter_map(warning).collect()
    }

    /// Returns a warning for each pattern that currently grants nothing.
    pub fn warnings_of_fleet(&self, definition: &Definition) -> Vec<String> {
        let areas = definition.patterns().map(|pattern| pattern.area(fleet::ID));
        let mut warnings: Vec<String> = areas
            .filter_map(|area| self.why_unmatched(&area, definition.scopes()))
            .collect();
        warnings.sort();
        warnings.dedup();
        warnings
    }

    fn why_unmatched(&self, area: &Area, scopes: &[Scope]) -> Option<String> {
        let warn_missing = |what: &str, name: &str| {
            format!("there is no {what} `{name}`, so `{area}` opens nothing until you make it")
        };
        let warn_if_lacking = |need: Need, what: &str| {
            (!need.met_by(scopes)).then(|| format!("`{area}` opens nothing without {what}"))
        };

        match area.subject() {
            Subject::Bucket(name) if !self.buckets.contains_key(name) => {
                let intended_kind = ["document", "sink"].into_iter().find(|word| name.trim_end_matches('s') == *word);
                let hint = intended_kind.map(|word| format!("; for a {word} write `{word}:NAME`")).unwrap_or_default();
                Some(warn_missing("bucket", name) + &hint)
            }
            Subject::Bucket(_) => area.prefix.contains('*').then(|| {
                format!("`*` is no wildcard, so `{area}` opens only keys with a star; the prefix alone opens all keys that begin so")
            }),
            Subject::Document(routes::NAME) => Some(format!("`{area}` opens nothing; only a token without limits reads the routing table")),
            Subject::Document(name) if !self.sections.documents.all.contains_key(name) => Some(warn_missing("document", name)),
            Subject::Document(_) => warn_if_lacking(Need::ReadValues, "the scope device:read"),
            Subject::Sink(name) => match self.sink(name) {
                Ok(sink) if sink.definition.url.is_some() => Some(format!("sink `{name}` pushes, so nobody can pull it")),
                Ok(_) => warn_if_lacking(Need::Data, "the scope data"),
                Err(_missing) => Some(warn_missing("sink", name)),
            },
        }
    }
}
