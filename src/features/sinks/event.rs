//! Renders a change log entry as a CloudEvent in JSON. A sink sends such events to its external
//! receiver.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use ringfort_proto::kv::embed::{self, JsonPortability};
use ringfort_proto::kv::object::{Stamp, coding};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::value::RawValue;

use ringfort_base::id::ClusterId;
use ringfort_base::{codec, schema, time};
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::change_log::entry::EntryId;
use ringfort_proto::kv::causal::Dot;

#[derive(Default, Serialize, JsonSchema)]
#[schemars(rename = "SinkEvent")]
pub(super) struct Event<'e> {
    #[schemars(transform = schema::one_of(&["1.0"]))]
    specversion: &'e str,
    id: String,
    source: String,
    #[schemars(transform = schema::one_of(&["ringfort.put", "ringfort.delete"]))]
    r#type: &'e str,
    subject: String,
    #[schemars(transform = schema::time)]
    time: String,
    bucket: &'e str,
    version: String,
    /// The key in base64, if `subject` had to be percent-encoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    keybase64: Option<String>,
    /// Identifies the write request. A retried write can produce a second event with the same `op`.
    #[serde(skip_serializing_if = "Option::is_none")]
    op: Option<String>,
    /// True if the event comes from a full copy of the bucket's existing values, rather than from a
    /// write.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    copy: bool,
    /// The versions that this write replaced, separated by spaces. Only for buckets of kind
    /// `siblings`, which retain concurrent values.
    #[serde(skip_serializing_if = "String::is_empty")]
    replaces: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::time)]
    expirytime: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    datacontenttype: &'e str,
    #[serde(skip_serializing_if = "str::is_empty")]
    contentencoding: &'e str,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    data_base64: Option<String>,
}

/// Formats a version as a string that sorts in last-write-wins order. The order holds under any
/// collation, because all parts have a fixed width and there is no punctuation.
fn format_version(stamp: Stamp, Dot { actor, counter }: Dot) -> String {
    format!(
        "{:016x}{:016x}{:016x}{counter:016x}",
        stamp.0, actor.node.0, actor.incarnation.0
    )
}

/// Returns the key as text. Returns `None` if the key is not UTF-8 or contains a control character;
/// CloudEvents forbids control characters in attributes.
fn key_as_text(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key)
        .ok()
        .filter(|text| !text.contains(char::is_control))
}

pub(super) fn subject_of_key(key: &[u8]) -> String {
    key_as_text(key).map_or_else(
        || percent_encode(key, NON_ALPHANUMERIC).to_string(),
        str::to_owned,
    )
}

/// Whether the content type is `*/json` or `*/*+json`. CloudEvents allows JSON in `data` only for
/// these types (JSON format, section 3.1.1).
fn is_json_type(content_type: &str) -> bool {
    let media_type = content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    media_type.ends_with("/json") || media_type.ends_with("+json")
}

impl<'e> Event<'e> {
    fn set_value(&mut self, content_type: &'e str, content_encoding: &'e str, body: &[u8]) {
        let text = if content_encoding.is_empty() {
            std::str::from_utf8(body).ok()
        } else {
            None
        };
        let declares_json = is_json_type(content_type);

        // Some content types, such as `application/x-ndjson`, have "json" in their name but are not
        // JSON. The event keeps such a content type, and carries the value as a string.
        let is_json_in_name_only =
            !declares_json && content_type.to_ascii_lowercase().contains("json");
        let portability =
            if text.is_some() && coding::may_be_json(content_type) && !is_json_in_name_only {
                JsonPortability::classify(body)
            } else {
                JsonPortability::Invalid
            };

        (self.datacontenttype, self.contentencoding) = (content_type, content_encoding);
        if let JsonPortability::Portable(json) = portability {
            self.data = embed::to_single_line(json);
            self.datacontenttype = if declares_json {
                content_type
            } else {
                "application/json"
            };
        } else if let Some(text) = text
            && matches!(portability, JsonPortability::Invalid)
            && !declares_json
            && !text.contains('\0')
        {
            self.data = serde_json::value::to_raw_value(text).ok();

            // Without a content type, a CloudEvents reader would treat `data` as JSON.
            self.datacontenttype = if content_type.is_empty() {
                "text/plain"
            } else {
                content_type
            };
        } else {
            self.data_base64 = Some(codec::base64(body));
        }
    }
}

/// Returns the time of an event. That is the version's timestamp, or the logging time if the
/// timestamp is implausibly far ahead of it.
///
/// A key's timestamps never decrease, so after one write by a node with a fast clock, the key's
/// later versions have future timestamps too.
fn event_time_ms(change: &LoggedChange) -> u64 {
    let version_time_ms = change.version.written_at_ms();
    let is_in_the_future =
        version_time_ms > change.logged_ms + time::millis(ringfort_base::limits::CLOCK_SKEW_MAX);
    if is_in_the_future {
        change.logged_ms
    } else {
        version_time_ms
    }
}

pub(super) fn render(
    cluster: ClusterId,
    id: EntryId,
    bucket: &str,
    change: &LoggedChange,
) -> Box<RawValue> {
    let sibling = &change.version;
    let key = &change.key.0;
    let mut event = Event {
        specversion: "1.0",
        id: id.to_string(),
        source: format!("/ringfort/{cluster}/{bucket}"),
        r#type: "ringfort.delete",
        subject: subject_of_key(key),
        time: time::rfc3339(event_time_ms(change)),
        bucket,
        version: format_version(sibling.stamp, sibling.dot),
        keybase64: key_as_text(key).is_none().then(|| codec::base64(key)),
        op: if let Cause::Write(op) = change.cause {
            Some(format!("{:032x}", op.0))
        } else {
            None
        },
        copy: change.cause == Cause::FullCopy,
        replaces: change
            .replaced_versions
            .iter()
            .map(|(stamp, dot)| format_version(*stamp, *dot))
            .collect::<Vec<_>>()
            .join(" "),
        expirytime: sibling.expires_ms.map(time::rfc3339),
        ..Event::default()
    };
    if let Some((content_type, body)) = sibling.live_value(0) {
        event.r#type = "ringfort.put";
        event.set_value(content_type, sibling.content_encoding(), &body.0);
    }

    serde_json::value::to_raw_value(&event).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Event;

    #[test]
    fn a_value_is_rendered_on_one_line_as_json_or_text_or_base64() {
        let form_type = "application/x-www-form-urlencoded";
        for (content_type, content_encoding, body, expected_field, expected_value, expected_type) in [
            (
                form_type,
                "",
                &b"{\n\"a\": 1}\n"[..],
                "data",
                json!({ "a": 1 }),
                "application/json",
            ),
            (
                "text/plain",
                "",
                b"12\n",
                "data",
                json!("12\n"),
                "text/plain",
            ),
            ("", "", b"", "data", json!(""), "text/plain"),
            (
                "application/json",
                "",
                b"{",
                "data_base64",
                json!("ew=="),
                "application/json",
            ),
            (
                form_type,
                "",
                b"1e999",
                "data_base64",
                json!("MWU5OTk="),
                form_type,
            ),
            (
                "application/x-ndjson",
                "",
                b"{}\n",
                "data",
                json!("{}\n"),
                "application/x-ndjson",
            ),
            (
                "application/LD+json; v=1",
                "",
                b"{}",
                "data",
                json!({}),
                "application/LD+json; v=1",
            ),
            (
                "text/plain",
                "gzip",
                b"a",
                "data_base64",
                json!("YQ=="),
                "text/plain",
            ),
            (
                "image/png",
                "",
                b"\0",
                "data_base64",
                json!("AA=="),
                "image/png",
            ),
        ] {
            let mut event = Event::default();
            event.set_value(content_type, content_encoding, body);
            let line = serde_json::to_string(&event).unwrap();
            let parsed: serde_json::Value = serde_json::from_str(&line).unwrap();
            assert_eq!(
                (
                    &parsed[expected_field],
                    &parsed["datacontenttype"],
                    line.lines().count()
                ),
                (&expected_value, &json!(expected_type), 1)
            );
        }
    }
}
