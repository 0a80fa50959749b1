//! Parses JSON pointers (RFC 6901), and finds the value that a pointer refers to in a document.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

/// The error for a JSON pointer in which a `~` is not followed by `0` or `1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("in a JSON pointer, write `~` as `~0` and `/` as `~1`")]
pub struct InvalidPointer;

/// Parses a field reference into path segments. `field` is either a JSON pointer, or the plain name
/// of a top-level field.
pub fn parse_field_path(field: &str) -> Result<Vec<String>, InvalidPointer> {
    let Some(pointer) = field.strip_prefix('/') else {
        return Ok(vec![field.to_owned()]);
    };
    if pointer
        .split('~')
        .skip(1)
        .any(|after_tilde| !after_tilde.starts_with(['0', '1']))
    {
        return Err(InvalidPointer);
    }
    Ok(pointer
        .split('/')
        .map(|name| name.replace("~1", "/").replace("~0", "~"))
        .collect())
}

pub fn format_path(path: &[String]) -> String {
    path.iter()
        .flat_map(|name| ["/".to_owned(), name.replace('~', "~0").replace('/', "~1")])
        .collect()
}

/// Returns the JSON text at `path`, or `None` if the path does not exist or `json` is invalid. It
/// avoids building a JSON tree, because it runs on each write.
pub fn find<'j>(json: &'j [u8], path: &[String]) -> Option<&'j str> {
    let json = std::str::from_utf8(json)
        .ok()?
        .trim_start_matches('\u{feff}');
    path.iter().try_fold(json, |json, name| {
        let child = if json.trim_start().starts_with('[') {
            *serde_json::from_str::<Vec<&RawValue>>(json)
                .ok()?
                .get(name.parse::<usize>().ok()?)?
        } else {
            let mut parser = serde_json::Deserializer::from_str(json);
            let member = parser.deserialize_map(MemberFinder(name)).ok()?;
            parser.end().ok()?;
            member?
        };
        Some(child.get())
    })
}

/// A serde visitor that finds the value of the JSON object member with this name.
struct MemberFinder<'n>(&'n str);

/// A member's name, which is borrowed from the input unless it has escapes.
#[derive(Deserialize)]
struct MemberName<'j>(#[serde(borrow)] std::borrow::Cow<'j, str>);

impl<'j> Visitor<'j> for MemberFinder<'_> {
    type Value = Option<&'j RawValue>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'j>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut value = None;
        while let Some(MemberName(name)) = members.next_key()? {
            if name == self.0 {
                value = Some(members.next_value()?);
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::{find, format_path, parse_field_path};

    #[test]
    fn the_examples_of_the_rfc_find_their_values() {
        let json =
            br#"{"foo": ["bar", "baz"], "": 0, "a/b": 1, "i\\j": 5, "k\"l": 6, " ": 7, "m~n": 8}"#;
        let examples = [
            ("/foo/1", "\"baz\""),
            ("/", "0"),
            ("/a~1b", "1"),
            ("/i\\j", "5"),
            ("/k\"l", "6"),
            ("/ ", "7"),
            ("/m~0n", "8"),
        ];
        for (pointer, value) in examples {
            let path = parse_field_path(pointer).unwrap();
            assert_eq!(
                (find(json, &path), format_path(&path)),
                (Some(value), pointer.to_owned())
            );
        }
        assert_eq!(find(json, &parse_field_path("a/b").unwrap()), Some("1"));
        assert_eq!(find(json, &parse_field_path("/foo/2").unwrap()), None);
        assert_eq!(find(br#"{"a":1} x"#, &parse_field_path("a").unwrap()), None);
        assert!(parse_field_path("/m~n").is_err());
    }
}
