//! Defines sinks, which deliver the changes of buckets to other systems. Users write a
//! [`Document`], which is validated into a [`Definition`]. A [`SinkCommand`] changes the stored
//! sinks.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::refusal::{Refused, invalid_field};
use crate::secret::Secret;
use crate::sink_id::SinkId;
use ringfort_base::codec::{self, Blob};
use ringfort_base::id::BucketId;
use ringfort_base::{address, text};
use ringfort_base::{schema, units};

/// The value of [`Document::to`] for a sink whose consumers pull its events.
pub const PULL_TARGET: &str = "pull";
/// The name of the internal sink that replicates to a linked cluster (the second site). API
/// requests cannot use this name.
pub const SITE_SINK_NAME: &str = "~site";
pub const SINKS_MAX: usize = 16;
/// The most buckets in one sink.
pub const BUCKETS_MAX: usize = 64;
const URL_BYTES_MAX: usize = 2048;
const AUTHORIZATION_BYTES_MAX: usize = 4096;
const DAY_MS: u64 = 86_400_000;
const RETENTION_MS_MAX: u64 = 30 * DAY_MS;
const DEFAULT_LAG_ALARM_MS: u64 = 5 * 60_000;
const SECRET_PREFIX: &str = "whsec_";

/// Returns the name of the internal bucket that holds the change log of `bucket`.
pub fn log_bucket_name(bucket: BucketId) -> String {
    format!("~log.{}", bucket.0)
}

/// The definition of a sink, which delivers the changes of buckets to another system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SinkDefinition")]
pub struct Document {
    #[schemars(length(max = 64), transform = schema::bucket_name)]
    pub buckets: Vec<String>,
    /// The target of the events: a URL, `pull` if consumers fetch them, or `app:NAME` for an
    /// exported function of the app.
    pub to: String,
    /// Sends one event per request instead of a batch.
    #[serde(default)]
    pub single: bool,
    /// How long delivered events are retained, so that they can be sent again.
    #[serde(default)]
    #[schemars(transform = schema::duration)]
    pub keep: Option<String>,
    /// How long a change may wait for delivery before an alarm is raised.
    #[serde(default)]
    #[schemars(transform = schema::duration)]
    pub behind: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
    /// A bearer token, or the whole value of the `Authorization` header. Null keeps the stored
    /// value if the URL's origin is unchanged. An empty string removes the stored value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorization: Option<Secret>,
}

/// A sink's options, validated from a [`Document`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The target: a URL or `app:NAME`. `None` if consumers pull.
    pub push_target: Option<String>,
    /// Whether each request carries one event instead of a batch.
    pub one_event_per_request: bool,
    /// How long delivered events are retained for resending.
    pub retention_ms: u64,
    /// How long a change may wait for delivery before an alarm is raised.
    pub lag_alarm_ms: u64,
}

impl Default for Definition {
    fn default() -> Self {
        Self {
            push_target: None,
            one_event_per_request: false,
            retention_ms: DAY_MS,
            lag_alarm_ms: DEFAULT_LAG_ALARM_MS,
        }
    }
}

impl Definition {
    /// Returns the name of the app's exported function, if the target is `app:NAME`.
    pub fn exported_function(&self) -> Option<&str> {
        crate::app::export_name_of(self.push_target.as_ref()?)
    }

    /// Returns the target if it is an HTTP URL. Only such a sink needs a signing secret.
    pub fn http_url(&self) -> Option<&str> {
        if self.exported_function().is_some() {
            return None;
        }
        self.push_target.as_deref()
    }

    /// Returns the target without its path and query, which may hold a secret.
    pub fn public_target(&self) -> String {
        let url = self.push_target.as_deref().unwrap_or(PULL_TARGET);
        address::split_origin(url)
            .map_or(url, |(origin, _)| origin)
            .to_owned()
    }

    /// Returns the part of the URL that [`Self::public_target`] omits. It may hold a secret.
    pub fn path_and_query(&self) -> &str {
        let after_origin = self
            .push_target
            .as_ref()
            .and_then(|url| url.strip_prefix(&self.public_target()));
        after_origin
            .filter(|after_origin| *after_origin != "/")
            .unwrap_or_default()
    }

    /// Returns [`Self::public_target`] for use in messages, with an ellipsis in place of any path.
    pub fn abridged_target(&self) -> String {
        let ellipsis = if self.path_and_query().is_empty() {
            ""
        } else {
            "/…"
        };
        self.public_target() + ellipsis
    }
}

/// The subscription of a sink to one bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    /// Identifies this feed, not the whole sink, despite the type's name.
    pub id: SinkId,
    /// The number of full copies started. A full copy (backfill) sends all of the bucket's values
    /// to the sink. A `FullCopyProgress` command with a different `copy_count` belongs to an
    /// earlier copy.
    pub full_copy_count: u32,
    /// The last key that the running full copy has written to the change log, or `None` if no full
    /// copy is running.
    pub copy_cursor: Option<Blob>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sink {
    pub definition: Definition,
    /// The sink's subscriptions, by bucket name.
    pub feeds: BTreeMap<String, Feed>,
    pub secret: Option<Secret>,
    pub paused: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllSinks {
    pub by_name: BTreeMap<String, Sink>,
    /// The id of the most recently created [`Feed`].
    pub last_feed_id: u32,
}

/// A command that changes the sinks. Commands are stored in the Raft log, so variants are appended,
/// never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkCommand {
    /// Creates or updates a sink. If `secret` is `None`, the stored secret stays. `paused` applies
    /// only to a new sink.
    Put {
        name: String,
        buckets: Vec<String>,
        definition: Definition,
        secret: Option<Secret>,
        paused: bool,
    },
    Remove {
        name: String,
    },
    Pause {
        name: String,
        paused: bool,
    },
    /// Starts a full copy: sends all values of the sink's buckets again.
    StartFullCopy {
        name: String,
    },
    /// Reports that a full copy has reached the key `cursor`. A `cursor` of `None` means that the
    /// copy has ended.
    FullCopyProgress {
        feed: SinkId,
        copy_count: u32,
        cursor: Option<Blob>,
    },
    /// Like [`Self::Put`], but also sets the `Authorization` header, or removes it if `None`.
    PutWithAuthorization {
        name: String,
        buckets: Vec<String>,
        definition: Definition,
        secret: Option<Secret>,
        authorization: Option<Secret>,
    },
}

fn parse_duration_field(field: &str, text: Option<&str>, default_ms: u64) -> Result<u64, Refused> {
    match text.map(str::trim) {
        None | Some("") => Ok(default_ms),
        Some("0" | "0s") => Ok(0),
        Some(text) => units::parse_duration_ms(text).map_err(|reason| invalid_field(field, reason)),
    }
}

/// Decodes the signing key from a secret in the Standard Webhooks format.
pub fn signing_key(secret: &Secret) -> Option<Vec<u8>> {
    let text = text::trim(secret.reveal());
    codec::from_base64(text.strip_prefix(SECRET_PREFIX).unwrap_or(text))
        .filter(|key| (16..=256).contains(&key.len()))
}

pub fn encode_secret(key: &[u8]) -> String {
    format!("{SECRET_PREFIX}{}", codec::base64(key))
}

impl Document {
    /// Validates `authorization` and returns the header's value, or `None` if the field is missing
    /// or empty.
    pub fn authorization_header(&self, definition: &Definition) -> Result<Option<Secret>, Refused> {
        let text = self
            .authorization
            .as_ref()
            .map_or("", |secret| text::trim(secret.reveal()));
        if text.is_empty() {
            return Ok(None);
        }

        if definition.http_url().is_none() {
            return Err(invalid_field(
                "authorization",
                "it is for a sink with a URL",
            ));
        }
        if text.len() > AUTHORIZATION_BYTES_MAX
            || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        {
            return Err(invalid_field(
                "authorization",
                "it is one line of at most 4 KiB in ASCII",
            ));
        }
        if text.to_ascii_lowercase().starts_with("authorization:") {
            return Err(invalid_field(
                "authorization",
                "leave the name of the header out",
            ));
        }

        let value = if text.contains(' ') {
            text.to_owned()
        } else {
            format!("Bearer {text}")
        };
        Ok(Some(Secret::new(value)))
    }

    pub fn parse(&self) -> Result<Definition, Refused> {
        let target = self.to.trim();
        let defaults = Definition::default();
        let push_target = (target != PULL_TARGET).then(|| target.to_owned());
        let is_http = push_target.is_some() && crate::app::export_name_of(target).is_none();

        if is_http
            && (target.len() > URL_BYTES_MAX
                || !["http://", "https://"]
                    .iter()
                    .any(|scheme| target.starts_with(scheme)))
        {
            return Err(invalid_field(
                "to",
                "write `pull`, or a URL such as https://erp.example/in, or app:NAME",
            ));
        }

        if (push_target.is_none() && self.single) || (!is_http && self.secret.is_some()) {
            let field = if self.secret.is_some() {
                "secret"
            } else {
                "single"
            };
            return Err(invalid_field(
                field,
                "`single` and `secret` are for a sink with a URL",
            ));
        }

        if self
            .secret
            .as_ref()
            .is_some_and(|secret| signing_key(secret).is_none())
        {
            let reason =
                "write `whsec_` and at least 16 bytes in base64, or leave it out to get a new one";
            return Err(invalid_field("secret", reason));
        }

        let retention_ms =
            parse_duration_field("keep", self.keep.as_deref(), defaults.retention_ms)?;
        if retention_ms > RETENTION_MS_MAX {
            return Err(invalid_field("keep", "at most 30d"));
        }

        let lag_alarm_ms =
            parse_duration_field("behind", self.behind.as_deref(), defaults.lag_alarm_ms)?;
        if lag_alarm_ms < 1000 {
            return Err(invalid_field("behind", "at least 1s"));
        }

        Ok(Definition {
            push_target,
            one_event_per_request: self.single,
            retention_ms,
            lag_alarm_ms,
        })
    }
}

impl Sink {
    /// Returns the sink as users write it, without `secret` and `authorization`.
    pub fn to_document(&self) -> Document {
        self.definition
            .to_document(self.feeds.keys().cloned().collect())
    }
}

impl Definition {
    /// Reverses [`Document::parse`].
    pub fn to_document(&self, buckets: Vec<String>) -> Document {
        let Self {
            push_target,
            one_event_per_request,
            retention_ms,
            lag_alarm_ms,
        } = self;
        let format_duration = |duration_ms: u64| {
            Some(if duration_ms == 0 {
                "0s".to_owned()
            } else {
                units::exact_duration(duration_ms)
            })
        };
        Document {
            buckets,
            to: push_target
                .clone()
                .unwrap_or_else(|| PULL_TARGET.to_owned()),
            single: *one_event_per_request,
            keep: format_duration(*retention_ms),
            behind: format_duration(*lag_alarm_ms),
            secret: None,
            authorization: None,
        }
    }
}
