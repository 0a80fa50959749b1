//! Converts a flat JSON object to the fields of a form and back. The conversion preserves the
//! member names, their order, and whether each value is a string.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::form::Form;

/// The maximum number of form fields. An object with more members is edited as text.
const FIELDS_MAX: usize = 40;

/// One member of the object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    pub name: String,
    /// The content of a string, or the JSON text of any other value.
    pub value: String,
    /// Whether the value is a JSON string.
    pub is_text: bool,
}

/// The members of a JSON object, in their original order and with their raw JSON values. This is
/// not a map, because a map would hide duplicate names from the caller.
pub(super) struct JsonMembers(pub Vec<(String, Box<RawValue>)>);

impl<'de> Deserialize<'de> for JsonMembers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct MembersVisitor;
        impl<'de> Visitor<'de> for MembersVisitor {
            type Value = JsonMembers;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonMembers, A::Error> {
                let mut members = Vec::new();
                while let Some(member) = map.next_entry()? {
                    members.push(member);
                }
                Ok(JsonMembers(members))
            }
        }
        deserializer.deserialize_map(MembersVisitor)
    }
}

/// Converts a JSON text to form fields. The list is empty if the value is not a flat object, has
/// more than `FIELDS_MAX` members, or would be altered by a round trip through a form.
pub fn from_json(text: &str) -> Vec<Field> {
    let members = serde_json::from_str::<JsonMembers>(text)
        .map(|members| members.0)
        .unwrap_or_default();
    let names: BTreeSet<&str> = members.iter().map(|(name, _)| name.as_str()).collect();
    if members.len() > FIELDS_MAX || names.len() < members.len() {
        return Vec::new();
    }

    members
        .iter()
        .map(|(name, value)| parse_field(name, value.get()))
        .collect::<Option<_>>()
        .unwrap_or_default()
}

fn parse_field(name: &str, raw_json: &str) -> Option<Field> {
    let text = serde_json::from_str::<String>(raw_json).ok();
    let is_text = text.is_some();
    let value = text.unwrap_or_else(|| raw_json.to_owned());

    let is_flat = is_text || !raw_json.starts_with(['{', '[']);
    let fits_single_line_input = |text: &str| !text.contains(char::is_control);
    (is_flat && fits_single_line_input(&value) && fits_single_line_input(name)).then(|| Field {
        name: name.to_owned(),
        value,
        is_text,
    })
}

/// Returns the fields of a submitted form. The list is empty if the form edits the whole text.
pub fn from_form(form: &Form) -> Vec<Field> {
    let fields = form
        .values("name")
        .zip(form.values("field"))
        .zip(form.values("kind"));
    fields
        .map(|((name, value), kind)| Field {
            name: name.to_owned(),
            value: value.to_owned(),
            is_text: kind == "text",
        })
        .collect()
}

/// A non-string field was edited into something other than a number, a boolean or null.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name}: \"{value}\" is not a number, true, false or null, as it was before. To store something else, edit it as text."
)]
pub struct InvalidField {
    name: String,
    value: String,
}

/// Serializes the fields as a JSON object. Fails at the first invalid field.
pub fn to_json(fields: &[Field]) -> Result<String, InvalidField> {
    let quote = |text: &str| Value::from(text).to_string();
    let format_member = |field: &Field| {
        let Field {
            name,
            value,
            is_text,
        } = field;
        if *is_text {
            return Ok(format!("{}:{}", quote(name), quote(value)));
        }

        let value = value.trim();
        match serde_json::from_str::<Value>(value) {
            Ok(Value::Null | Value::Bool(_) | Value::Number(_)) => {
                Ok(format!("{}:{value}", quote(name)))
            }
            Ok(_) | Err(_) => Err(InvalidField {
                name: name.clone(),
                value: value.to_owned(),
            }),
        }
    };
    Ok(format!(
        "{{{}}}",
        fields
            .iter()
            .map(format_member)
            .collect::<Result<Vec<_>, _>>()?
            .join(",")
    ))
}

#[cfg(test)]
mod tests {
    use super::{Field, from_form, from_json, to_json};
    use crate::form::Form;

    #[test]
    fn a_flat_object_round_trips_through_a_form_with_its_number_formatting() {
        let text =
            r#"{"name":"Frankfurt \"Main\"","runways":1.50,"open":true,"id":"007","none":null}"#;
        let fields = from_json(text);
        assert_eq!(
            fields.iter().map(|field| field.is_text).collect::<Vec<_>>(),
            [true, false, false, true, false]
        );
        assert_eq!(to_json(&fields).as_deref(), Ok(text));
        for unsupported in [
            "[1]",
            "12",
            "{\"a\":{}}",
            "{\"a\":[1]}",
            "{\"a\":1,\"a\":2}",
            "{\"a\":\"x\\ny\"}",
            "{}",
            "no",
        ] {
            assert!(from_json(unsupported).is_empty(), "{unsupported}");
        }
    }

    #[test]
    fn the_error_names_a_numeric_field_that_no_longer_holds_a_number() {
        let form = Form::parse("name=runways&field=12a&kind=json&name=city&field=R%26D&kind=text")
            .unwrap();
        let mut fields = from_form(&form);
        assert!(
            to_json(&fields)
                .unwrap_err()
                .to_string()
                .starts_with("runways: \"12a\" is not a number")
        );
        fields[0] = Field {
            value: " 12 ".to_owned(),
            ..fields[0].clone()
        };
        assert_eq!(
            to_json(&fields).as_deref(),
            Ok(r#"{"runways":12,"city":"R&D"}"#)
        );
    }
}
