//! JSON Schema constraints for the API's string fields. A field selects a constraint with
//! `#[schemars(transform = schema::time)]`. On a list, the constraint applies to each item.

use schemars::Schema;

use crate::limits::{BUCKET_NAME_BYTES_MAX, NAME_BYTES_MAX};

pub fn time(schema: &mut Schema) {
    set_keyword(schema, "format", "date-time");
}

pub fn duration(schema: &mut Schema) {
    set_keyword(schema, "pattern", "^[0-9]{1,19}(ms|s|m|h|d)$");
}

pub fn base64(schema: &mut Schema) {
    set_keyword(schema, "contentEncoding", "base64");
}

pub fn bucket_name(schema: &mut Schema) {
    set_keyword(
        schema,
        "pattern",
        &format!("^[a-z0-9][a-z0-9._-]{{0,{}}}$", BUCKET_NAME_BYTES_MAX - 1),
    );
}

/// Constrains a field to the valid names of users, tokens and programs.
pub fn name(schema: &mut Schema) {
    set_keyword(
        schema,
        "pattern",
        "^[A-Za-z0-9._@-]([A-Za-z0-9._@ -]*[A-Za-z0-9._@-])?$",
    );
    schema.insert("maxLength".to_owned(), NAME_BYTES_MAX.into());
}

/// Restricts a field to `values` in the schema. The field's Rust type stays a string, so that the
/// CLI can show unknown values from a node of a newer release.
pub fn one_of(values: &[&str]) -> impl Fn(&mut Schema) {
    move |schema| {
        if let Some(items) = item_schema(schema) {
            return one_of(values)(items);
        }

        let is_nullable = schema.get("type").is_some_and(|types| types.is_array());
        schema.insert(
            "enum".to_owned(),
            values
                .iter()
                .copied()
                .map(Some)
                .chain(is_nullable.then_some(None))
                .collect(),
        );
    }
}

fn set_keyword(schema: &mut Schema, keyword: &str, value: &str) {
    match item_schema(schema) {
        Some(items) => set_keyword(items, keyword, value),
        None => drop(schema.insert(keyword.to_owned(), value.into())),
    }
}

fn item_schema(schema: &mut Schema) -> Option<&mut Schema> {
    schema.get_mut("items")?.try_into().ok()
}
