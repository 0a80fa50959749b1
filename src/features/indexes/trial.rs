//! Tries a new index on the first values of its bucket. An index that leaves values out still
//! becomes ready, so its queries would silently find nothing.

use ringfort_proto::kv::index::{Definition, Type, numbers};
use ringfort_proto::kv::pointer;

/// Letters of a value that a warning quotes.
const QUOTED_LETTERS: usize = 40;

fn found<'v>(values: &'v [Vec<u8>], path: &[String]) -> Vec<&'v str> {
    values
        .iter()
        .filter_map(|value| pointer::find(value, path))
        .collect()
}

/// The path that `device.model` means to an import.
fn dotted(field: &str) -> Option<Vec<String>> {
    (field.contains('.') && !field.starts_with('/'))
        .then(|| field.split('.').map(str::to_owned).collect())
}

/// Follows a name with dots as a path, if the values have that path and no field of that name.
pub(super) fn follow_dots(definition: Definition, values: &[Vec<u8>]) -> Definition {
    let is_name = || !found(values, std::slice::from_ref(&definition.field)).is_empty();
    match dotted(&definition.field) {
        Some(path) if !is_name() && !found(values, &path).is_empty() => Definition {
            field: pointer::join(&path),
            ..definition
        },
        _ => definition,
    }
}

/// What the index will leave out.
pub(super) fn warnings(definition: &Definition, values: &[Vec<u8>]) -> Vec<String> {
    let field = definition.field.escape_debug();
    let fields = found(
        values,
        &pointer::of_field(&definition.field).unwrap_or_default(),
    );
    if fields.is_empty() {
        let missing = (!values.is_empty()).then(|| {
            format!(
                "none of the first {} values has the field `{field}`",
                values.len()
            )
        });
        let as_path = dotted(&definition.field).map(|path| {
            format!(
                "`{field}` is one name; for a field inside another, write `{}`",
                pointer::join(&path).escape_debug()
            )
        });
        return missing.into_iter().chain(as_path).collect();
    }
    let texts = fields
        .iter()
        .filter_map(|json| serde_json::from_str::<String>(json).ok());
    let left_out: Vec<_> = texts
        .filter(|text| !text.trim().is_empty() && definition.of_type.value_of_text(text).is_none())
        .collect();
    let unclear = left_out
        .iter()
        .find(|text| numbers::from_decimal_comma(text).is_some());
    let Some(example) = unclear.or(left_out.first()) else {
        return Vec::new();
    };
    let example: String = example.chars().take(QUOTED_LETTERS).collect();
    let why = if unclear.is_some() && definition.of_type == Type::Number {
        "whose comma may mark decimals or thousands; if it marks decimals, use the type `number_with_comma` (`--decimal-comma`)"
    } else {
        "which is no number"
    };
    vec![format!(
        "the index leaves out {} of the first {} values, such as `{}`, {why}",
        left_out.len(),
        values.len(),
        example.escape_debug()
    )]
}
