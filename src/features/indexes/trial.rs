//! Tests a new index on a sample of its bucket's values, and warns about values that the index
//! would omit. Without a warning, the user would not notice that queries miss those values.

use ringfort_proto::kv::index::{Definition, Type, numbers};
use ringfort_proto::kv::pointer;

/// The most characters of a value that a warning quotes.
const QUOTED_CHARS_MAX: usize = 40;

fn field_values<'v>(bucket_values: &'v [Vec<u8>], path: &[String]) -> Vec<&'v str> {
    bucket_values
        .iter()
        .filter_map(|value| pointer::find(value, path))
        .collect()
}

/// Splits a field name such as `device.model` at its dots, as a data import does. Returns `None` if
/// the name has no dots or is a JSON pointer.
fn dotted_path(field: &str) -> Option<Vec<String>> {
    if !field.contains('.') || field.starts_with('/') {
        return None;
    }
    Some(field.split('.').map(str::to_owned).collect())
}

/// Treats a field name such as `a.b` as the nested path `/a/b`, if a sampled value has that path.
/// The name stays unchanged if any sampled value has a field that is literally called `a.b`.
pub(super) fn resolve_dotted_field(
    definition: Definition,
    bucket_values: &[Vec<u8>],
) -> Definition {
    let has_literal_field =
        || !field_values(bucket_values, std::slice::from_ref(&definition.field)).is_empty();
    match dotted_path(&definition.field) {
        Some(path) if !has_literal_field() && !field_values(bucket_values, &path).is_empty() => {
            Definition {
                field: pointer::format_path(&path),
                ..definition
            }
        }
        _ => definition,
    }
}

/// Returns warnings about the sampled values that the index will omit.
pub(super) fn unindexed_value_warnings(
    definition: &Definition,
    bucket_values: &[Vec<u8>],
) -> Vec<String> {
    let field = definition.field.escape_debug();
    let sampled_field_values = field_values(
        bucket_values,
        &pointer::parse_field_path(&definition.field).unwrap_or_default(),
    );

    if sampled_field_values.is_empty() {
        let mut warnings = Vec::new();
        if !bucket_values.is_empty() {
            warnings.push(format!(
                "none of the first {} values has the field `{field}`",
                bucket_values.len()
            ));
        }
        if let Some(path) = dotted_path(&definition.field) {
            warnings.push(format!(
                "`{field}` is one name; for a field inside another, write `{}`",
                pointer::format_path(&path).escape_debug()
            ));
        }
        return warnings;
    }

    let string_values = sampled_field_values
        .iter()
        .filter_map(|json| serde_json::from_str::<String>(json).ok());
    let unindexed_values: Vec<_> = string_values
        .filter(|text| {
            !text.trim().is_empty() && definition.of_type.encode_string_value(text).is_none()
        })
        .collect();
    let ambiguous_number = unindexed_values
        .iter()
        .find(|text| numbers::from_decimal_comma(text).is_some());
    let Some(example) = ambiguous_number.or(unindexed_values.first()) else {
        return Vec::new();
    };

    let example: String = example.chars().take(QUOTED_CHARS_MAX).collect();
    let reason = if ambiguous_number.is_some() && definition.of_type == Type::Number {
        "whose comma may mark decimals or thousands; if it marks decimals, use the type `number_with_comma` (`--decimal-comma`)"
    } else {
        "which is no number"
    };
    vec![format!(
        "the index leaves out {} of the first {} values, such as `{}`, {reason}",
        unindexed_values.len(),
        bucket_values.len(),
        example.escape_debug()
    )]
}
