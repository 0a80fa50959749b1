//! Writes the lines of an export, and parses them for imports and restores.
//!
//! ```text
//! {"key":"a","value":{"x":1}}                                       a JSON value
//! {"key_b64":"/w==","value_b64":"…","content_type":"image/png"}     a binary key and value
//! {"key":"b","value":1,"expires":"2026-12-18T18:00:00.000Z"}        a value that expires
//! {"key":"c","siblings":[{"value":1},{"value":2}]}                  concurrent values
//! ```
//! A compressed value also has `"content_encoding"`. The first line also has the bucket's
//! definition as `"bucket"`, unless all of its settings are at their defaults.

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::import::rows::{ImportEntry, RowRejection, key_candidates, parse_fields};
use crate::import::text::content_error;
use ringfort_base::codec::Blob;
use ringfort_base::{codec, time};
use ringfort_proto::kv::bucket::{Definition, PartitionBy};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::{Action, Sibling, check_content_type, coding};
use ringfort_proto::typed_time::{ACCEPTED_FORMS, Period};

const JSON_CONTENT_TYPE: &str = "application/json";

#[derive(Serialize, Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct ExportLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    #[serde(
        borrow,
        default,
        deserialize_with = "keep_null",
        skip_serializing_if = "Option::is_none"
    )]
    value: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    #[serde(borrow, default, skip_serializing_if = "Vec::is_empty")]
    siblings: Vec<ExportLine<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bucket: Option<SourceBucket>,
}

/// The settings of the bucket that an export came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceBucket {
    #[serde(flatten)]
    pub definition: Definition,
    /// The record fields that are strongly consistent.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub strong_fields: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "PartitionBy::is_key")]
    pub partition_by: PartitionBy,
}

/// Deserializes JSON `null` as `Some`, to distinguish it from a missing field.
fn keep_null<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Option<&'a RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// How to write a JSON value that has line breaks or surrounding spaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonWhitespace {
    /// Write the value as JSON on one line, for the programs that read an export.
    Flattened,
    /// Write the value in base64, which preserves its exact bytes. Backups need this, because a
    /// client may verify the signature or hash of a restored value.
    Exact,
}

/// Writes the live values of a key as one line, or nothing if there are none.
pub fn write_line(
    key: &Key,
    live_siblings: &[&Sibling],
    now_ms: u64,
    (bucket, whitespace): (Option<&SourceBucket>, JsonWhitespace),
    output: &mut Vec<u8>,
) -> io::Result<()> {
    let values: Vec<_> = live_siblings
        .iter()
        .filter_map(|sibling| Some((sibling, sibling.live_value(now_ms)?)))
        .collect();
    let as_json = |(sibling, (content_type, body)): &(&&Sibling, (&str, &Blob))| {
        single_line_json(sibling, content_type, &body.0).filter(|json| {
            whitespace == JsonWhitespace::Flattened || json.get().as_bytes() == &*body.0
        })
    };
    let json_values: Vec<_> = values.iter().map(as_json).collect();

    let mut value_lines =
        values
            .iter()
            .zip(&json_values)
            .map(|((sibling, (content_type, body)), json)| {
                let base64_body = json.is_none().then(|| codec::base64(&body.0));
                ExportLine {
                    value: json.as_deref(),
                    content_type: base64_body.is_some().then(|| (*content_type).to_owned()),
                    content_encoding: Some(sibling.content_encoding().to_owned())
                        .filter(|coding| !coding.is_empty()),
                    value_b64: base64_body,
                    expires: sibling.expires_ms.map(time::rfc3339),
                    ..ExportLine::default()
                }
            });

    let Some(first_value) = value_lines.next() else {
        return Ok(());
    };
    let (key, key_b64) = match key.as_text() {
        Some(text) => (Some(text.to_owned()), None),
        None => (None, Some(codec::base64(key.as_bytes()))),
    };
    let mut siblings: Vec<_> = value_lines.collect();
    let line = if siblings.is_empty() {
        ExportLine {
            key,
            key_b64,
            bucket: bucket.cloned(),
            ..first_value
        }
    } else {
        siblings.insert(0, first_value);
        ExportLine {
            key,
            key_b64,
            siblings,
            bucket: bucket.cloned(),
            ..ExportLine::default()
        }
    };

    serde_json::to_writer(&mut *output, &line)?;
    output.push(b'\n');
    Ok(())
}

/// Returns the value as JSON on one line, or `None` if it is not uncompressed JSON. JSON strings
/// cannot contain raw line breaks, so replacing line breaks with spaces is safe.
fn single_line_json(sibling: &Sibling, content_type: &str, body: &[u8]) -> Option<Box<RawValue>> {
    if content_type != JSON_CONTENT_TYPE || !sibling.content_encoding().is_empty() {
        return None;
    }

    let json: &RawValue = serde_json::from_slice(body).ok()?;
    RawValue::from_string(json.get().replace(['\n', '\r'], " ")).ok()
}

/// Refuses a file whose first JSON object has neither a `key` nor a `key_b64` field, and so is not
/// a Ringfort export. The error lists the fields that the user could pass to `--key`.
pub fn check_first_line(text: &[u8]) -> io::Result<()> {
    match parse_fields(text) {
        Ok(fields) if !fields.contains_key("key") && !fields.contains_key("key_b64") => {
            let candidate_names = key_candidates(&fields);
            Err(content_error(format!(
                "this is no export of ringfort; say which field is the key (`--key`): {candidate_names}"
            )))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Parses a line into its entry and, if the line has one, the bucket's definition.
pub fn parse_line(
    text: &[u8],
    now_ms: u64,
) -> Result<(ImportEntry, Option<SourceBucket>), RowRejection> {
    let reject = |reason: &str| (1, reason.to_owned());
    let mut line: ExportLine<'_> = serde_json::from_slice(text).map_err(|error| {
        (
            (error.column() as u64).max(1),
            format!("not a line of an export: {error}"),
        )
    })?;

    let key = match (line.key.take(), line.key_b64.take()) {
        (Some(key), None) => key.into_bytes(),
        (None, Some(key)) => {
            codec::from_base64(&key).ok_or_else(|| reject("`key_b64` is not base64"))?
        }
        (Some(_), Some(_)) | (None, None) => {
            return Err(reject("one of `key` and `key_b64` is needed"));
        }
    };
    let key = Key::new(key).map_err(|error| (1, error.to_string()))?;

    let source_bucket = line.bucket.take();
    let siblings = std::mem::take(&mut line.siblings);
    let values = if siblings.is_empty() {
        vec![line]
    } else {
        siblings
    };
    let values = values
        .into_iter()
        .filter_map(|value| parse_action(value, now_ms).transpose())
        .collect::<Result<_, _>>()?;
    Ok((ImportEntry { key, values }, source_bucket))
}

/// Returns the write operation that stores a line's value, or `None` if the value has expired.
fn parse_action(line: ExportLine<'_>, now_ms: u64) -> Result<Option<Action>, RowRejection> {
    let reject = |reason: String| (1, reason);
    let ttl_ms = match &line.expires {
        Some(text) => {
            let expiry_period = Period::parse(text)
                .ok_or_else(|| reject(format!("`expires` is not {ACCEPTED_FORMS}")))?;
            match expiry_period.first_ms.checked_sub(now_ms) {
                Some(0) | None => return Ok(None),
                remaining_ms => remaining_ms,
            }
        }
        None => None,
    };

    let (content_type, body) = match (line.value, line.value_b64) {
        (Some(value), None) => (
            JSON_CONTENT_TYPE.to_owned(),
            Blob(value.get().as_bytes().to_vec().into()),
        ),
        (None, Some(value)) => {
            let media_type = line.content_type.unwrap_or_default();
            let content_encoding = line.content_encoding.unwrap_or_default();
            // Validate `media_type` first. `coding::join` separates it from the encoding with a
            // line feed, so a line feed inside `media_type` would be misread as the separator.
            check_content_type(&media_type).map_err(|error| reject(error.to_string()))?;
            let content_type = coding::join(&media_type, &content_encoding)
                .map_err(|error| reject(error.to_string()))?;
            let body = codec::from_base64(&value)
                .ok_or_else(|| reject("`value_b64` is not base64".to_owned()))?;
            (content_type, Blob(body.into()))
        }
        (Some(_), Some(_)) | (None, None) => {
            return Err(reject(
                "one of `value` and `value_b64` is needed".to_owned(),
            ));
        }
    };
    Ok(Some(Action::Put {
        content_type,
        body,
        ttl_ms,
    }))
}
