//! A change of a key, and the JSON event that subscribed clients receive for it.

use ringfort_proto::kv::embed;
use ringfort_proto::kv::object::{Object, coding};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use ringfort_base::codec::{self, Blob};
use ringfort_base::time::{self, WallTime};

/// The maximum size of a value that is included in an event. Without this limit, a few large values
/// could evict all other events from the bucket's in-memory buffer of recent events.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// The state of a key after one or more changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    pub key: Vec<u8>,
    /// The key's ETag, or `None` if it has no value.
    pub etag: Option<String>,
    /// The earliest expiry time among the key's values.
    pub expires_ms: Option<u64>,
    /// The total size of the key's values in bytes.
    pub size_bytes: usize,
    pub value_count: usize,
    /// The value's content type, content encoding and body. Set only if the key has exactly one
    /// value, of at most `VALUE_BYTES_MAX`.
    pub single_value: Option<(String, String, Blob)>,
    /// The bodies of concurrent values (siblings), if their total size is within `VALUE_BYTES_MAX`.
    pub sibling_bodies: Vec<Blob>,
    /// True for a presence event, which reports that a device or other client came online or went
    /// offline. False for a change of a stored key.
    pub is_presence: bool,
}

/// The JSON form of a [`KeyChange`], which clients receive.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct ChangeEvent<'c> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<&'c str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    pub etag: Option<&'c str>,
    pub deleted: bool,
    /// The total size of the key's values in bytes.
    pub size: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// The number of concurrent values, if there is more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<usize>,
    /// See [`KeyChange::is_presence`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub presence: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<&'c str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_encoding: Option<&'c str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<&'c str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_b64: Option<String>,
}

impl KeyChange {
    pub(super) fn new(key: Vec<u8>, object: Option<&Object>) -> Self {
        let now_ms = WallTime::now().as_millis();
        let live_values: Vec<_> = object
            .into_iter()
            .flat_map(|object| &object.siblings)
            .filter_map(|sibling| Some((sibling, sibling.live_value(now_ms)?)))
            .collect();
        let single_value = live_values
            .first()
            .filter(|(_, (_, body))| live_values.len() == 1 && body.0.len() <= VALUE_BYTES_MAX);
        let size_bytes = live_values.iter().map(|(_, (_, body))| body.0.len()).sum();
        let sibling_bodies = if live_values.len() > 1 && size_bytes <= VALUE_BYTES_MAX {
            live_values
                .iter()
                .map(|(_, (_, body))| (*body).clone())
                .collect()
        } else {
            Vec::new()
        };
        Self {
            key,
            sibling_bodies,
            is_presence: false,
            etag: match object {
                Some(object) if !live_values.is_empty() => Some(object.etag(now_ms)),
                _ => None,
            },
            expires_ms: live_values
                .iter()
                .filter_map(|(sibling, _)| sibling.expires_ms)
                .min(),
            size_bytes,
            value_count: live_values.len(),
            single_value: single_value.map(|(sibling, (content_type, body))| {
                (
                    (*content_type).to_owned(),
                    sibling.content_encoding().to_owned(),
                    (*body).clone(),
                )
            }),
        }
    }

    pub(super) fn approx_memory_bytes(&self) -> usize {
        320 + 2 * self.key.len() + self.bodies().map(|body| body.0.len()).sum::<usize>()
    }

    pub(crate) fn bodies(&self) -> impl Iterator<Item = &Blob> {
        self.single_value
            .iter()
            .map(|(_, _, body)| body)
            .chain(&self.sibling_bodies)
    }

    /// Renders the change as one line of JSON.
    ///
    /// If `with_value` is set, includes `single_value` in one of three fields:
    /// - `value` for JSON that all common parsers accept;
    /// - `text` for other UTF-8;
    /// - `value_b64` for binary data, and for any value with a content encoding.
    pub fn to_json(&self, with_value: bool) -> String {
        let key = std::str::from_utf8(&self.key).ok();
        let mut event = ChangeEvent {
            key,
            key_b64: key.is_none().then(|| codec::base64(&self.key)),
            etag: self.etag.as_deref(),
            deleted: self.etag.is_none(),
            size: self.size_bytes,
            expires: self.expires_ms.map(time::rfc3339),
            siblings: Some(self.value_count).filter(|value_count| *value_count > 1),
            presence: self.is_presence,
            ..ChangeEvent::default()
        };
        if with_value && let Some((content_type, content_encoding, body)) = &self.single_value {
            let text = if content_encoding.is_empty() {
                std::str::from_utf8(&body.0).ok()
            } else {
                None
            };
            if text.is_some() && coding::may_be_json(content_type) {
                event.value = embed::JsonPortability::classify(&body.0)
                    .as_portable()
                    .and_then(embed::to_single_line);
            }

            if event.value.is_none() {
                event.text = text;
            }

            event.value_b64 = text.is_none().then(|| codec::base64(&body.0));
            event.content_type = Some(content_type.as_str());
            event.content_encoding =
                (!content_encoding.is_empty()).then_some(content_encoding.as_str());
        }

        serde_json::to_string(&event).unwrap_or_default()
    }
}
