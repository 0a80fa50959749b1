//! Parses the body of a receiver's 2xx response. A sink posts batches of change events to an
//! external server, the receiver. The response body may list events that the receiver refuses.
//!
//! Most receivers send an empty body or something like `OK`, which confirms all events. If a body
//! cannot be parsed but might list refused events, no event is confirmed.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::view::Refusal;

const REFUSED_FIELD: &str = "refused";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

type JsonObject<'b> = BTreeMap<String, &'b RawValue>;

/// Returns the events that a response refuses. The error never quotes the response.
pub fn parse_refusal_response(body: &[u8]) -> Result<Vec<Refusal>, &'static str> {
    let body = body
        .strip_prefix(BYTE_ORDER_MARK)
        .unwrap_or(body)
        .trim_ascii();

    // Unwrap double-encoded JSON: a web framework may encode a response that its handler has
    // already encoded.
    let inner_json = serde_json::from_slice::<String>(body).ok();
    let body = inner_json
        .as_ref()
        .map_or(body, |text| text.trim().as_bytes());

    // Also accept an array of objects, because workflow automation tools wrap their response in an
    // array.
    let objects = serde_json::from_slice::<JsonObject<'_>>(body)
        .map(|object| vec![object])
        .or_else(|_| serde_json::from_slice(body));
    if let Ok(objects) = objects {
        let refused_fields = objects
            .iter()
            .flatten()
            .filter(|(name, _)| name.eq_ignore_ascii_case(REFUSED_FIELD));
        let lists: Option<Vec<_>> = refused_fields
            .map(|(_, list)| parse_refused_list(list))
            .collect();
        return lists
            .map(|lists| lists.concat())
            .ok_or("its `refused` is no list of objects with an `id`");
    }

    // Remove the zero bytes, so that the field's name is also found in a UTF-16 body.
    let lowercase_body: Vec<u8> = body
        .iter()
        .filter(|byte| **byte != 0)
        .map(u8::to_ascii_lowercase)
        .collect();
    let may_list_refusals = lowercase_body.contains(&b'{')
        && lowercase_body
            .windows(REFUSED_FIELD.len())
            .any(|window| window == REFUSED_FIELD.as_bytes());
    match serde_json::from_slice::<&RawValue>(body) {
        Err(error) if may_list_refusals || error.is_eof() && body.starts_with(b"{") => {
            Err("it is broken JSON")
        }
        Ok(_) | Err(_) => Ok(Vec::new()),
    }
}

/// Deserializes the `refused` field of the request with which a consumer confirms a pulled batch.
/// Accepts the same forms of the field as `parse_refusal_response`.
pub fn deserialize_refused_list<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<Refusal>>, D::Error> {
    let list: Box<RawValue> = serde::Deserialize::deserialize(deserializer)?;
    parse_refused_list(&list).map(Some).ok_or_else(|| {
        serde::de::Error::custom("`refused` is a list of ids, or of objects with `id` and `why`")
    })
}

/// Parses the value of the `refused` field. An element of the list may be an object or just an id.
fn parse_refused_list(list: &RawValue) -> Option<Vec<Refusal>> {
    if ["null", "false", "0", "{}", "\"\""].contains(&list.get()) {
        return Some(Vec::new());
    }

    let parse_element = |element: &RawValue| match serde_json::from_str(element.get()) {
        Ok(id) => Some(Refusal {
            id,
            why: String::new(),
        }),
        Err(_not_a_string) => serde_json::from_str(element.get()).ok(),
    };
    serde_json::from_str::<Vec<&RawValue>>(list.get())
        .ok()?
        .into_iter()
        .map(parse_element)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::parse_refusal_response;

    fn refused_ids_and_reasons(body: &[u8]) -> Option<Vec<(String, String)>> {
        parse_refusal_response(body).ok().map(|refusals| {
            refusals
                .into_iter()
                .map(|refusal| (refusal.id, refusal.why))
                .collect()
        })
    }

    #[test]
    fn a_response_without_refusals_confirms_all_events() {
        let echoed_request = r#"{"json":[{"data":{"refused":1}}]}"#;
        for body in [
            "",
            "OK",
            "<html>fine</html>",
            "{}",
            "[]",
            r#"{"refused":null}"#,
            r#"{"stored":5,"refused":0}"#,
            echoed_request,
        ] {
            assert_eq!(
                refused_ids_and_reasons(body.as_bytes()),
                Some(Vec::new()),
                "{body}"
            );
        }
    }

    #[test]
    fn a_complete_nonstandard_body_without_refusals_confirms_all_events() {
        for body in [
            "{'ok': True}",
            "{\"ok\":1}\n{\"ok\":1}",
            "stored 3, refused 0",
            r#"{"refused":{}}"#,
        ] {
            assert_eq!(
                refused_ids_and_reasons(body.as_bytes()),
                Some(Vec::new()),
                "{body}"
            );
        }
    }

    #[test]
    fn refusals_are_parsed_in_all_accepted_forms() {
        for (body, reason) in [
            (r#"{"refused":[{"id":"a","why":"no"}]}"#, "no"),
            (r#"{"refused":[{"id":"a","why":null}]}"#, ""),
            (r#"[{"refused":[{"id":"a"}]}]"#, ""),
            (
                r#"{"refused":[{"id":"a","why":{"code":7}}]}"#,
                r#"{"code":7}"#,
            ),
            ("\u{feff}{\"Refused\":[{\"ID\":\"a\"}]}\r\n", ""),
            (r#""{\"refused\":[\"a\"]}""#, ""),
        ] {
            assert_eq!(
                refused_ids_and_reasons(body.as_bytes()),
                Some(vec![("a".to_owned(), reason.to_owned())]),
                "{body}"
            );
        }
    }

    #[test]
    fn an_unparsable_response_confirms_no_event() {
        let utf16: Vec<u8> = r#"{"refused":["a"]}"#.bytes().flat_map(|byte| [0, byte]).collect();
        let invalid_json = [
            r#"{"refu"#,
            r#"{'refused': ['a']}"#,
            r#"Warning: x {"refused":["a"]}"#,
        ];
        let invalid_refusal_lists = [
            r#"{"refused":3}"#,
            r#"{"refused":[7]}"#,
            r#"{"refused":[{"why":"no"}]}"#,
            r#"{"refused":{"a":"no"}}"#,
        ];
        for body in invalid_json
            .into_iter()
            .chain(invalid_refusal_lists)
            .map(str::as_bytes)
            .chain([utf16.as_slice()])
        {
            assert_eq!(
                refused_ids_and_reasons(body),
                None,
                "{}",
                body.escape_ascii()
            );
        }
    }
}
