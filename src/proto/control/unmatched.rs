//! Warns about access grants (`Area`) of a token or a device fleet that match nothing. A grant
//! names a bucket, a key prefix, a document or a sink.
//!
//! A grant for a missing resource is allowed, because the resource may be created later. It gets a
//! warning because the name is usually a typo.

use super::State;
use crate::access::fleet::{self, FleetDefinition};
use crate::access::rights::{Area, AreaResource, Rights};
use crate::access::scope::{Need, Scope};
use crate::documents::routes;

impl State {
    /// Returns a warning for each of a token's grants that currently gives access to nothing.
    pub fn token_warnings(&self, rights: &Rights) -> Vec<String> {
        let area_warning = |area: &Area| {
            let has_id_placeholder = area.prefix.contains(fleet::ID);
            let placeholder_warning = || {
                has_id_placeholder.then(|| {
                    format!(
                        "only a fleet fills in `{}`, so `{area}` means these letters",
                        fleet::ID
                    )
                })
            };
            self.unmatched_area_warning(area, &rights.scopes)
                .or_else(placeholder_warning)
        };
        rights.areas.iter().filter_map(area_warning).collect()
    }

    /// Returns a warning for each of a fleet's key patterns that currently grants nothing.
    pub fn fleet_warnings(&self, definition: &FleetDefinition) -> Vec<String> {
        let areas = definition.patterns().map(|pattern| pattern.area(fleet::ID));
        let mut warnings: Vec<String> = areas
            .filter_map(|area| self.unmatched_area_warning(&area, definition.scopes()))
            .collect();
        warnings.sort();
        warnings.dedup();
        warnings
    }

    fn unmatched_area_warning(&self, area: &Area, scopes: &[Scope]) -> Option<String> {
        let missing_resource_warning = |resource_kind: &str, name: &str| {
            format!(
                "there is no {resource_kind} `{name}`, so `{area}` opens nothing until you make it"
            )
        };
        let missing_scope_warning = |permission: Need, scope_description: &str| {
            (!permission.is_met_by(scopes))
                .then(|| format!("`{area}` opens nothing without {scope_description}"))
        };

        match area.resource() {
            AreaResource::Bucket(name) if !self.buckets.contains_key(name) => {
                let intended_kind = ["document", "sink"].into_iter().find(|kind| name.trim_end_matches('s') == *kind);
                let hint = intended_kind.map(|kind| format!("; for a {kind} write `{kind}:NAME`")).unwrap_or_default();
                Some(missing_resource_warning("bucket", name) + &hint)
            }
            AreaResource::Bucket(_) => area.prefix.contains('*').then(|| {
                format!("`*` is no wildcard, so `{area}` opens only keys with a star; the prefix alone opens all keys that begin so")
            }),
            AreaResource::Document(routes::DOCUMENT_NAME) => Some(format!("`{area}` opens nothing; only a token without limits reads the routing table")),
            AreaResource::Document(name) if !self.sections.documents.all.contains_key(name) => Some(missing_resource_warning("document", name)),
            AreaResource::Document(_) => missing_scope_warning(Need::ReadValues, "the scope device:read"),
            AreaResource::Sink(name) => match self.sink(name) {
                Ok(sink) if sink.definition.push_target.is_some() => Some(format!("sink `{name}` pushes, so nobody can pull it")),
                Ok(_) => missing_scope_warning(Need::Data, "the scope data"),
                Err(_not_found) => Some(missing_resource_warning("sink", name)),
            },
        }
    }
}
