//! Parses a patch for a map record (a JSON object whose fields merge). There are two syntaxes:
//! Ringfort's own operators, such as `add` and `put`, and JSON merge patch (RFC 7396). This module
//! also defines the errors of parsing and applying a patch.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{BYTES_MAX, ITEMS_MAX};
use crate::kv::pointer::{self, InvalidPointer};

/// The maximum nesting depth of the fields in a record.
pub const DEPTH_MAX: usize = 8;
pub const NAME_BYTES_MAX: usize = 255;
const OPERATORS: [&str; 6] = ["add", "least", "most", "put", "remove", "set"];

/// A change to one field. Each `String` holds JSON without whitespace between tokens.
///
/// This enum is sent between nodes by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FieldChange {
    /// Adds to a counter. Fails if the result would be below `least` or above `most`.
    Add {
        amount: i64,
        least: Option<i64>,
        most: Option<i64>,
    },
    /// Adds elements to a set.
    AddElements(Vec<String>),
    /// Removes elements from a set.
    RemoveElements(Vec<String>),
    Set(String),
    Remove,
    /// Makes the field an empty map, unless it already is a map.
    EnsureMap,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Patch {
    /// Pairs of a field path and the change to that field. They are applied atomically, in order.
    pub edits: Vec<(Vec<String>, FieldChange)>,
    /// The time to live, counted from the write.
    pub ttl_ms: Option<u64>,
}

/// Why a write cannot be applied to a record. This enum is sent between nodes by variant index, so
/// add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Fault {
    /// The value is not a JSON object.
    #[error("a value of a map bucket is a JSON object, in UTF-8 and not compressed")]
    NoObject,
    #[error(
        "`add` needs a whole number, and the field holds something else; `set` or remove it first"
    )]
    NotACounter,
    #[error("the field holds no list, so it has no elements; `set` or remove it first")]
    NotASet,
    #[error("a field above it holds no map; `set` or remove that one first")]
    ParentNotAMap,
    #[error("the counter would leave the range of a signed 64-bit number")]
    Overflow,
    #[error("the counter would fall below `least`")]
    TooLow,
    #[error("the counter would rise above `most`")]
    TooHigh,
    #[error(
        "the record would have more than {ITEMS_MAX} fields and elements; spread them over several keys"
    )]
    TooManyItems,
    #[error(
        "the record would have more than {BYTES_MAX} bytes as JSON; spread it over several keys"
    )]
    TooLarge,
    #[error(
        "a record has at most {DEPTH_MAX} levels of fields, and a name at most {NAME_BYTES_MAX} bytes"
    )]
    TooDeep,
}

/// Why a request body cannot be parsed as a [`Patch`].
#[derive(Debug, thiserror::Error)]
pub enum PatchError {
    #[error("the patch is not JSON: {0}")]
    NotJson(#[source] serde_json::Error),
    #[error("a patch is a JSON object with a member for each field")]
    NotAnObject,
    #[error("{}", Fault::NoObject)]
    UnreadableMembers,
    #[error(transparent)]
    Pointer(#[from] InvalidPointer),
    #[error("{}: {source}", named(.path))]
    Operation {
        path: Vec<String>,
        source: OperationError,
    },
    #[error(
        "{} needs an operation: {{\"add\":1}}, {{\"put\":[…]}}, {{\"remove\":[…]}}, {{\"set\":…}} or {{\"remove\":true}}; \
         for plain values send `Content-Type: application/merge-patch+json`",
        named(.path)
    )]
    NoOperation { path: Vec<String> },
    #[error("{}: {}", named(.path), Fault::TooDeep)]
    TooDeep { path: Vec<String> },
    #[error("a patch changes at most {ITEMS_MAX} fields")]
    TooManyFields,
}

/// Why the operations on one field are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    #[error("`{operator}` takes a whole number that fits 64 bits")]
    NotAnInteger { operator: &'static str },
    #[error("`{operator}` takes a list of texts, numbers or booleans")]
    NotAList { operator: &'static str },
    #[error("{}", Fault::TooManyItems)]
    TooManyElements,
    /// The operand of `remove` is neither a valid list nor `true`.
    #[error("{0}, or `true`")]
    InvalidRemoveOperand(Box<OperationError>),
    #[error(
        "give one operation: `add` with `least` and `most`, `put` with `remove`, `set`, or `remove`"
    )]
    ConflictingOperators,
}

/// Names a field for an error message, as in "field `visits`".
pub fn named(path: &[String]) -> String {
    let name = if let [top_level_name] = path {
        top_level_name.clone()
    } else {
        pointer::format_path(path)
    };
    format!(
        "field `{}`",
        name.chars()
            .take(NAME_BYTES_MAX)
            .collect::<String>()
            .escape_debug()
    )
}

/// Removes the white space between the tokens of valid JSON. Numbers stay exactly as they were
/// written.
pub fn compact(json: &str) -> String {
    let mut in_string = false;
    let mut is_escaped = false;
    let mut compact_json = json.to_owned();
    compact_json.retain(|character| {
        in_string ^= character == '"' && !is_escaped;
        is_escaped = in_string && character == '\\' && !is_escaped;
        in_string || !character.is_ascii_whitespace()
    });
    compact_json
}

fn parse_object(body: &[u8]) -> Result<String, PatchError> {
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    match serde_json::from_slice::<&RawValue>(body) {
        Ok(json) if json.get().starts_with('{') => Ok(compact(json.get())),
        Ok(_) => Err(PatchError::NotAnObject),
        Err(error) => Err(PatchError::NotJson(error)),
    }
}

/// Checks that `body` is a JSON object, and returns it without whitespace between tokens.
pub(super) fn compact_object(body: &[u8]) -> Result<String, Fault> {
    parse_object(body).map_err(|_patch_error| Fault::NoObject)
}

/// The canonical JSON text of a set element, so that `"\u00e4"` and `"ä"` are equal.
pub(super) fn canonical_element(element: &str) -> Cow<'_, str> {
    if element.contains('\\')
        && let Ok(text) = serde_json::from_str::<String>(element)
        && let Ok(json) = serde_json::to_string(&text)
    {
        return Cow::Owned(json);
    }
    Cow::Borrowed(element)
}

fn parse_members(json: &str) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_str(json).ok()
}

fn parse_elements(operator: &'static str, list: &RawValue) -> Result<Vec<String>, OperationError> {
    let elements = serde_json::from_str::<Vec<&RawValue>>(list.get()).ok();
    let elements = elements.filter(|elements| {
        elements
            .iter()
            .all(|element| !element.get().starts_with(['[', '{', 'n']))
    });
    let elements = elements.ok_or(OperationError::NotAList { operator })?;
    if elements.len() > ITEMS_MAX {
        return Err(OperationError::TooManyElements);
    }
    Ok(elements
        .into_iter()
        .map(|element| canonical_element(element.get()).into_owned())
        .collect())
}

/// Converts the operators of one field, such as `{"add":1}`, into changes.
fn parse_changes(
    operators: &BTreeMap<String, &RawValue>,
) -> Result<Vec<FieldChange>, OperationError> {
    let integer_operand = |operator: &'static str| {
        let operand = operators
            .get(operator)
            .map(|json| json.get().parse::<i64>())
            .transpose();
        operand.map_err(|_parse_error| OperationError::NotAnInteger { operator })
    };
    let has_only = |allowed: &[&str]| {
        operators
            .keys()
            .all(|operator| allowed.contains(&operator.as_str()))
    };
    match (
        integer_operand("add")?,
        operators.get("set"),
        operators.get("remove"),
    ) {
        (Some(amount), ..) if has_only(&["add", "least", "most"]) => Ok(vec![FieldChange::Add {
            amount,
            least: integer_operand("least")?,
            most: integer_operand("most")?,
        }]),
        (_, Some(json), _) if operators.len() == 1 => {
            Ok(vec![FieldChange::Set(json.get().to_owned())])
        }
        (.., Some(json)) if operators.len() == 1 && json.get() == "true" => {
            Ok(vec![FieldChange::Remove])
        }
        (.., removal) if has_only(&["put", "remove"]) => {
            let removal = removal.map(|list| {
                parse_elements("remove", list)
                    .map(FieldChange::RemoveElements)
                    .map_err(|error| OperationError::InvalidRemoveOperand(Box::new(error)))
            });
            removal
                .into_iter()
                .chain(
                    operators
                        .get("put")
                        .map(|list| parse_elements("put", list).map(FieldChange::AddElements)),
                )
                .collect()
        }
        _ => Err(OperationError::ConflictingOperators),
    }
}

impl Patch {
    /// Parses a patch in the operator syntax, such as
    /// `{"visits":{"add":1},"address":{"city":{"set":"Bonn"}}}`. A top-level member name that
    /// begins with `/` is a JSON pointer.
    pub fn parse_operations(body: &[u8]) -> Result<Self, PatchError> {
        let json = parse_object(body)?;
        let mut patch = Self::default();
        for (name, value) in parse_members(&json).ok_or(PatchError::UnreadableMembers)? {
            patch.collect_operations(pointer::parse_field_path(&name)?, value.get())?;
        }
        Ok(patch)
    }

    fn collect_operations(&mut self, path: Vec<String>, json: &str) -> Result<(), PatchError> {
        match parse_members(json).filter(|members| !members.is_empty()) {
            Some(operators)
                if operators
                    .keys()
                    .any(|operator| OPERATORS.contains(&operator.as_str())) =>
            {
                let changes =
                    parse_changes(&operators).map_err(|source| PatchError::Operation {
                        path: path.clone(),
                        source,
                    })?;
                for change in changes {
                    self.push_edit(path.clone(), change)?;
                }
                Ok(())
            }
            Some(fields) if path.len() < DEPTH_MAX => {
                fields.into_iter().try_for_each(|(name, value)| {
                    self.collect_operations([path.clone(), vec![name]].concat(), value.get())
                })
            }
            Some(_) => Err(PatchError::TooDeep { path }),
            None => Err(PatchError::NoOperation { path }),
        }
    }

    /// Whether any `add` has a `least` or `most` bound. The success or failure of such a patch
    /// reveals something about the counter's value, so the writer also needs permission to read.
    pub fn has_bound(&self) -> bool {
        self.edits
            .iter()
            .any(|(_, change)| matches!(change, FieldChange::Add { least, most, .. } if least.or(*most).is_some()))
    }

    /// Parses a JSON merge patch. An error identifies the invalid field.
    pub fn parse_merge_patch(body: &[u8]) -> Result<Self, PatchError> {
        let mut patch = Self::default();
        patch.collect_merge_patch(&[], &parse_object(body)?)?;
        Ok(patch)
    }

    fn collect_merge_patch(
        &mut self,
        parent_path: &[String],
        json: &str,
    ) -> Result<(), PatchError> {
        for (name, value) in parse_members(json).ok_or(PatchError::UnreadableMembers)? {
            let path = [parent_path, &[name]].concat();
            let json = value.get();
            if json.starts_with('{') {
                self.push_edit(path.clone(), FieldChange::EnsureMap)?;
                self.collect_merge_patch(&path, json)?;
            } else if json == "null" {
                self.push_edit(path, FieldChange::Remove)?;
            } else {
                self.push_edit(path, FieldChange::Set(json.to_owned()))?;
            }
        }
        Ok(())
    }

    fn push_edit(&mut self, path: Vec<String>, change: FieldChange) -> Result<(), PatchError> {
        if path.len() > DEPTH_MAX || path.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(PatchError::TooDeep { path });
        }
        if self.edits.len() >= ITEMS_MAX {
            return Err(PatchError::TooManyFields);
        }
        self.edits.push((path, change));
        Ok(())
    }
}
