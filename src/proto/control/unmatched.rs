//! Warns of a token's area or a fleet's pattern that matches nothing. It may be meant for later,
//! but is more often mistyped.

use super::State;
use crate::access::fleet::{self, Definition};
use crate::access::rights::{Area, Rights, Subject};
use crate::access::scope::{Need, Scope};
use crate::documents::routes;

impl State {
    /// One sentence for each area that currently grants nothing.
    pub fn warnings_of_token(&self, rights: &Rights) -> Vec<String> {
        let warning = |area: &Area| {
            let has_id = area.prefix.contains(fleet::ID);
            let of_id = || {
                has_id.then(|| {
                    format!(
                        "only a fleet fills in `{}`, so `{area}` means these letters",
                        fleet::ID
                    )
                })
            };
            self.why_unmatched(area, &rights.scopes).or_else(of_id)
        };
        rights.only.iter().filter_map(warning).collect()
    }

    /// One sentence for each pattern that currently grants nothing.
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
        let missing = |what: &str, name: &str| {
            format!("there is no {what} `{name}`, so `{area}` opens nothing until you make it")
        };
        let lacks = |need: Need, what: &str| {
            (!need.met_by(scopes)).then(|| format!("`{area}` opens nothing without {what}"))
        };

        match area.subject() {
            Subject::Bucket(name) if !self.buckets.contains_key(name) => {
                let other = ["document", "sink"].into_iter().find(|word| name.trim_end_matches('s') == *word);
                let hint = other.map(|word| format!("; for a {word} write `{word}:NAME`")).unwrap_or_default();
                Some(missing("bucket", name) + &hint)
            }
            Subject::Bucket(_) => area.prefix.contains('*').then(|| {
                format!("`*` is no wildcard, so `{area}` opens only keys with a star; the prefix alone opens all keys that begin so")
            }),
            Subject::Document(routes::NAME) => Some(format!("`{area}` opens nothing; only a token without limits reads the routing table")),
            Subject::Document(name) if !self.sections.documents.all.contains_key(name) => Some(missing("document", name)),
            Subject::Document(_) => lacks(Need::ReadValues, "the scope device:read"),
            Subject::Sink(name) => match self.sink(name) {
                Ok(sink) if sink.definition.url.is_some() => Some(format!("sink `{name}` pushes, so nobody can pull it")),
                Ok(_) => lacks(Need::Data, "the scope data"),
                Err(_missing) => Some(missing("sink", name)),
            },
        }
    }
}
