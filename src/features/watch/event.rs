//! A change as watchers get it.

use ringfort_proto::kv::embed;
use ringfort_proto::kv::object::{Object, coding};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use ringfort_base::codec::{self, Blob};
use ringfort_base::time::{self, WallTime};

/// A larger value is left out of its event, or a few of them would push all other events out of
/// memory.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// The state of a key after one change or several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub key: Vec<u8>,
    /// None: the key has no value.
    pub etag: Option<String>,
    /// When the first of its values ends.
    pub expires_ms: Option<u64>,
    pub size: usize,
    pub values: usize,
    /// The content type, coding and body of a single value that is not too large.
    pub value: Option<(String, String, Blob)>,
    /// The bodies of several values that are not too large together.
    pub siblings: Vec<Blob>,
    /// It is about a present id, not about a stored key.
    pub is_presence: bool,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub struct ChangeEvent<'c> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<&'c str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    pub etag: Option<&'c str>,
    pub deleted: bool,
    pub size: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<usize>,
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

impl Change {
    pub(super) fn new(key: Vec<u8>, object: Option<&Object>) -> Self {
        let now_ms = WallTime::now().as_millis();
        let live: Vec<_> = object
            .into_iter()
            .flat_map(|object| &object.siblings)
            .filter_map(|one| Some((one, one.live(now_ms)?)))
            .collect();
        let single = live
            .first()
            .filter(|(_, (_, body))| live.len() == 1 && body.0.len() <= VALUE_BYTES_MAX);
        let size = live.iter().map(|(_, (_, body))| body.0.len()).sum();
        let several = live
            .iter()
            .filter(|_| live.len() > 1 && size <= VALUE_BYTES_MAX);
        Self {
            key,
            siblings: several.map(|(_, (_, body))| (*body).clone()).collect(),
            is_presence: false,
            etag: object
                .filter(|_| !live.is_empty())
                .map(|object| object.etag(now_ms)),
            expires_ms: live.iter().filter_map(|(one, _)| one.expires_ms).min(),
            size,
            values: live.len(),
            value: single.map(|(one, (content_type, body))| {
                (
                    (*content_type).to_owned(),
                    one.coding().to_owned(),
                    (*body).clone(),
                )
            }),
        }
    }

    pub(super) fn approx_size(&self) -> usize {
        320 + 2 * self.key.len() + self.bodies().map(|body| body.0.len()).sum::<usize>()
    }

    pub(crate) fn bodies(&self) -> impl Iterator<Item = &Blob> {
        self.value
            .iter()
            .map(|(_, _, body)| body)
            .chain(&self.siblings)
    }

    /// One line of JSON. A value is `value` if it is portable JSON, else `text` if it is UTF-8,
    /// else `value_b64`.
    pub fn json(&self, with_value: bool) -> String {
        let key = std::str::from_utf8(&self.key).ok();
        let mut json = ChangeEvent {
            key,
            key_b64: key.is_none().then(|| codec::base64(&self.key)),
            etag: self.etag.as_deref(),
            deleted: self.etag.is_none(),
            size: self.size,
            expires: self.expires_ms.map(time::rfc3339),
            siblings: Some(self.values).filter(|values| *values > 1),
            presence: self.is_presence,
            ..ChangeEvent::default()
        };
        if let Some((content_type, coding, body)) = self.value.as_ref().filter(|_| with_value) {
            let text = std::str::from_utf8(&body.0)
                .ok()
                .filter(|_| coding.is_empty());
            let may_be_json = coding::may_be_json(content_type);
            let portable = text
                .filter(|_| may_be_json)
                .and_then(|_| embed::Json::of(&body.0).portable());
            json.value = portable.and_then(embed::on_one_line);
            json.text = text.filter(|_| json.value.is_none());
            json.value_b64 = text.is_none().then(|| codec::base64(&body.0));
            (json.content_type, json.content_encoding) = (
                Some(content_type.as_str()),
                Some(coding.as_str()).filter(|it| !it.is_empty()),
            );
        }
        serde_json::to_string(&json).unwrap_or_default()
    }
}
