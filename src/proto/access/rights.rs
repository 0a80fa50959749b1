//! The rights of a token: its scopes (what it may do) and its areas (the parts of the data to which
//! it is limited).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::scope::Scope;
use crate::kv::key;
use ringfort_base::limits::{KEY_BYTES_MAX, TOKEN_AREAS_MAX};

/// The maximum total size of a token's areas. It is enough for one bucket with the longest key
/// prefix. A limit is needed because all tokens are stored in the cluster's replicated metadata.
const TOKEN_AREAS_BYTES_MAX: usize = 1536;

/// The prefixes that mark an area as a document or a sink instead of a bucket. An older release
/// reads such an area as a bucket name. It then grants no access, because no real bucket name
/// contains a colon.
pub const DOCUMENT_PREFIX: &str = "document:";
pub const SINK_PREFIX: &str = "sink:";

/// A part of the data to which a token can be limited. It is a whole bucket, a key prefix in a
/// bucket (such as `readings/site-7/`), one named document, or one sink (an outgoing change feed).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Area {
    /// A bucket's name, `document:NAME` or `sink:NAME`.
    pub bucket: String,
    /// The prefix of the keys. Empty for all keys.
    pub prefix: String,
}

/// The resource that an [`Area`] belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AreaResource<'a> {
    Bucket(&'a str),
    Document(&'a str),
    Sink(&'a str),
}

/// Why a text is not an [`Area`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AreaError {
    #[error(
        "`{}` is no part of the data: one whole name follows the colon, such as `document:hours`",
        .text.escape_debug()
    )]
    InvalidName { text: String },
    #[error(
        "`{}` is no part of the data: it is a bucket, or a bucket, a slash and how its keys begin, such as \
         `readings/site-7/`; or `document:NAME`, or `sink:NAME`",
        .text.escape_debug()
    )]
    InvalidBucketOrPrefix { text: String },
}

impl Area {
    /// Parses `BUCKET`, `BUCKET/PREFIX`, `document:NAME` or `sink:NAME`.
    pub fn parse(text: &str) -> Result<Self, AreaError> {
        match text
            .strip_prefix(DOCUMENT_PREFIX)
            .or_else(|| text.strip_prefix(SINK_PREFIX))
        {
            None => Self::parse_bucket_and_prefix(text),
            Some(name) if key::check_bucket_name(name).is_ok() => Ok(Self {
                bucket: text.to_owned(),
                prefix: String::new(),
            }),
            Some(_) => Err(AreaError::InvalidName {
                text: text.to_owned(),
            }),
        }
    }

    /// Parses `BUCKET` or `BUCKET/PREFIX`. The prefix is taken literally.
    pub fn parse_bucket_and_prefix(text: &str) -> Result<Self, AreaError> {
        let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
        if key::check_bucket_name(bucket).is_err() || prefix.len() > KEY_BYTES_MAX {
            return Err(AreaError::InvalidBucketOrPrefix {
                text: text.to_owned(),
            });
        }
        Ok(Self {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        })
    }

    pub fn resource(&self) -> AreaResource<'_> {
        let document = self
            .bucket
            .strip_prefix(DOCUMENT_PREFIX)
            .map(AreaResource::Document);
        document
            .or_else(|| {
                self.bucket
                    .strip_prefix(SINK_PREFIX)
                    .map(AreaResource::Sink)
            })
            .unwrap_or(AreaResource::Bucket(&self.bucket))
    }

    /// Whether the area contains every key of `bucket` that begins with `key_prefix`. For a single
    /// key, pass the key.
    pub fn covers(&self, bucket: &str, key_prefix: &[u8]) -> bool {
        self.bucket == bucket && key_prefix.starts_with(self.prefix.as_bytes())
    }
}

impl fmt::Display for Area {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.bucket)?;
        if self.prefix.is_empty() {
            Ok(())
        } else {
            write!(f, "/{}", self.prefix)
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Right>", into = "Vec<Right>")]
pub struct Rights {
    pub scopes: Vec<Scope>,
    /// The areas to which the token is limited. An empty list means all data.
    pub areas: Vec<Area>,
}

/// Why a token cannot have these rights.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RightsError {
    #[error(transparent)]
    Area(#[from] AreaError),
    #[error(
        "the scope {} is for users; a program calls the app with a fleet's token, or with the scope data",
        .scope.name()
    )]
    UserOnlyScope { scope: Scope },
    #[error(
        "a token is limited to {TOKEN_AREAS_MAX} parts of the data at most, of {TOKEN_AREAS_BYTES_MAX} bytes together"
    )]
    TooManyAreas,
    #[error(
        "the scope {} opens more than data, so it cannot be limited to {}; leave out one of them",
        .scope.name(),
        describe(.areas)
    )]
    NonDataScopeWithAreas { scope: Scope, areas: Vec<Area> },
}

impl Rights {
    /// Parses and checks `area_texts`. If there are none, the scopes apply to all data.
    pub fn new<'a>(
        scopes: Vec<Scope>,
        area_texts: impl Iterator<Item = &'a str>,
    ) -> Result<Self, RightsError> {
        let rights = Self {
            scopes,
            areas: area_texts.map(Area::parse).collect::<Result<_, _>>()?,
        };
        rights.check().map(|()| rights)
    }

    /// Whether all scopes are `device:` scopes.
    pub fn is_for_devices(&self) -> bool {
        self.scopes
            .iter()
            .all(|scope| matches!(scope, Scope::DeviceRead | Scope::DeviceWrite))
    }

    /// Checks that a token may have these scopes, and that the areas are within their limits. A
    /// token with areas may have only data scopes.
    pub fn check(&self) -> Result<(), RightsError> {
        if let Some(scope) = self.scopes.iter().find(|scope| scope.is_for_pages()) {
            return Err(RightsError::UserOnlyScope { scope: *scope });
        }

        let total_bytes: usize = self
            .areas
            .iter()
            .map(|area| area.bucket.len() + area.prefix.len())
            .sum();
        if self.areas.len() > TOKEN_AREAS_MAX || total_bytes > TOKEN_AREAS_BYTES_MAX {
            return Err(RightsError::TooManyAreas);
        }

        match self.scopes.iter().find(|scope| !scope.is_data_scope()) {
            Some(scope) if !self.areas.is_empty() => Err(RightsError::NonDataScopeWithAreas {
                scope: *scope,
                areas: self.areas.clone(),
            }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Formats areas for a message: each in backticks, separated by commas.
pub fn describe(areas: &[Area]) -> String {
    areas
        .iter()
        .map(|area| format!("`{area}`"))
        .collect::<Vec<_>>()
        .join(", ")
}

impl From<Vec<Scope>> for Rights {
    fn from(scopes: Vec<Scope>) -> Self {
        Self {
            scopes,
            areas: Vec::new(),
        }
    }
}

/// One element of the serialized form of [`Rights`]. Variants are appended, never reordered.
///
/// The variants before `Area` have the same numbers as in `Scope`, because older releases store a
/// token's rights as a list of `Scope`. Those releases fail to decode a token with areas. That is
/// intended, because ignoring the areas would grant access to all data.
///
/// Backups store rights as JSON, so the serialized variant names must not change either.
#[derive(Serialize, Deserialize)]
enum Right {
    DeviceRead,
    DeviceWrite,
    Data,
    Operate,
    Support,
    Admin,
    DataRead,
    /// An area to which the token is limited.
    #[serde(rename = "Only")]
    Area(Area),
    Routes,
    App,
    AppRead,
}

impl From<Rights> for Vec<Right> {
    fn from(rights: Rights) -> Self {
        let to_right = |scope| match scope {
            Scope::DeviceRead => Right::DeviceRead,
            Scope::DeviceWrite => Right::DeviceWrite,
            Scope::Data => Right::Data,
            Scope::Operate => Right::Operate,
            Scope::Support => Right::Support,
            Scope::Admin => Right::Admin,
            Scope::DataRead => Right::DataRead,
            Scope::Routes => Right::Routes,
            Scope::App => Right::App,
            Scope::AppRead => Right::AppRead,
        };
        rights
            .scopes
            .into_iter()
            .map(to_right)
            .chain(rights.areas.into_iter().map(Right::Area))
            .collect()
    }
}

impl From<Vec<Right>> for Rights {
    fn from(stored: Vec<Right>) -> Self {
        let mut rights = Self::default();
        for right in stored {
            match right {
                Right::DeviceRead => rights.scopes.push(Scope::DeviceRead),
                Right::DeviceWrite => rights.scopes.push(Scope::DeviceWrite),
                Right::Data => rights.scopes.push(Scope::Data),
                Right::Operate => rights.scopes.push(Scope::Operate),
                Right::Support => rights.scopes.push(Scope::Support),
                Right::Admin => rights.scopes.push(Scope::Admin),
                Right::DataRead => rights.scopes.push(Scope::DataRead),
                Right::Routes => rights.scopes.push(Scope::Routes),
                Right::App => rights.scopes.push(Scope::App),
                Right::AppRead => rights.scopes.push(Scope::AppRead),
                Right::Area(area) => rights.areas.push(area),
            }
        }
        rights
    }
}

#[cfg(test)]
mod tests {
    use super::{Area, AreaResource, Rights};
    use crate::access::scope::Scope;
    use ringfort_base::codec;
    use ringfort_base::limits::TOKEN_AREAS_MAX;

    fn area(text: &str) -> Area {
        Area::parse(text).unwrap()
    }

    #[test]
    fn an_area_covers_only_keys_with_its_prefix_in_its_bucket() {
        let site_area = area("readings/site-7/");
        for (bucket, key_prefix, is_covered) in [
            ("readings", &b"site-7/"[..], true),
            ("readings", b"site-7/\xff", true),
            ("readings", b"site-7", false),
            ("readings", b"site-70/", false),
            ("readings", b"", false),
            ("readings2", b"site-7/a", false),
            ("reading", b"s/site-7/a", false),
        ] {
            assert_eq!(
                site_area.covers(bucket, key_prefix),
                is_covered,
                "{bucket} {key_prefix:?}"
            );
        }
        assert!(area("readings").covers("readings", b""));
        assert!(area("readings/").covers("readings", b"a"));
        assert!(!area("readings").covers("other", b""));
    }

    #[test]
    fn an_area_is_parsed_and_displayed_as_bucket_slash_prefix() {
        for text in ["readings", "readings/site-7/", "a/b,c d%2F", "a//"] {
            assert_eq!(area(text).to_string(), text);
        }
        assert_eq!(area("readings/").to_string(), "readings");
        for invalid_text in [
            "",
            "/",
            "/site-7",
            "Readings",
            "a b/c",
            &format!("a/{}", "x".repeat(1025)),
        ] {
            assert!(Area::parse(invalid_text).is_err(), "{invalid_text}");
        }
    }

    #[test]
    fn an_area_names_one_whole_document_or_sink() {
        assert_eq!(
            area("document:hours").resource(),
            AreaResource::Document("hours")
        );
        assert_eq!(area("sink:office").resource(), AreaResource::Sink("office"));
        assert_eq!(
            area("documents/hours").resource(),
            AreaResource::Bucket("documents")
        );
        assert!(!area("document:hours").covers("hours", b""));
        assert!(!area("document:hours").covers("sink:hours", b""));
        for invalid_text in [
            "document:",
            "document:a/b",
            "document:*",
            "sink:~site",
            "task:nightly",
        ] {
            assert!(Area::parse(invalid_text).is_err(), "{invalid_text}");
        }
    }

    #[test]
    fn only_data_scopes_can_be_limited_to_areas() {
        let rights = |scopes: &[Scope], areas: &[&str]| Rights {
            scopes: scopes.to_vec(),
            areas: areas.iter().map(|text| area(text)).collect(),
        };
        let (user_scopes, token_scopes): (Vec<_>, Vec<_>) = Scope::ALL
            .into_iter()
            .partition(|scope| scope.is_for_pages());
        assert!(
            user_scopes
                .iter()
                .all(|scope| rights(&[*scope], &[]).check().is_err())
        );
        assert_eq!(rights(&token_scopes, &[]).check(), Ok(()));
        for scope in token_scopes {
            let check_result = rights(&[Scope::DeviceRead, scope], &["a"]).check();
            let is_data_scope = !matches!(
                scope,
                Scope::Routes | Scope::Operate | Scope::Support | Scope::Admin
            );
            assert_eq!(check_result.is_ok(), is_data_scope, "{scope:?}");
        }
        assert!(
            rights(&[Scope::Data], &["a"; TOKEN_AREAS_MAX])
                .check()
                .is_ok()
        );
        assert!(
            rights(&[Scope::Data], &["a"; TOKEN_AREAS_MAX + 1])
                .check()
                .is_err()
        );
        let long_area = format!("a/{}", "x".repeat(1024));
        assert!(rights(&[Scope::Data], &[&long_area]).check().is_ok());
        assert!(
            rights(&[Scope::Data], &[&long_area, &long_area])
                .check()
                .is_err()
        );
    }

    #[test]
    fn rights_serialize_like_old_scope_lists_and_areas_match_the_golden_bytes() {
        let old_scopes: Vec<_> = Scope::ALL
            .into_iter()
            .filter(|scope| !scope.is_for_pages() && *scope != Scope::Routes)
            .collect();
        let bytes = postcard::to_vec(&old_scopes).unwrap();
        assert_eq!(
            postcard::from_bytes::<Rights>(&bytes).unwrap(),
            old_scopes.clone().into()
        );
        assert_eq!(postcard::to_vec(&Rights::from(old_scopes)).unwrap(), bytes);
        let limited_rights = Rights {
            scopes: vec![Scope::DeviceRead, Scope::DataRead],
            areas: vec![area("a"), area("b/c/")],
        };
        let stored = postcard::to_vec(&limited_rights).unwrap();
        assert_eq!(codec::hex(&stored), "0400060701610007016202632f");
        assert_eq!(
            postcard::from_bytes::<Rights>(&stored).unwrap(),
            limited_rights
        );
        #[derive(serde::Deserialize)]
        enum ScopeBeforeAreas {
            DeviceRead,
            DeviceWrite,
            Data,
            Operate,
            Support,
            Admin,
            DataRead,
        }
        assert_eq!(
            codec::hex(&postcard::to_vec(&Rights::from(vec![Scope::Routes])).unwrap()),
            "0108"
        );
        assert!(
            postcard::from_bytes::<Vec<ScopeBeforeAreas>>(&stored).is_err(),
            "who knows no areas does not leave them out"
        );
    }

    #[test]
    fn rights_keep_the_json_that_backups_store() {
        let stored = serde_json::json!(["DeviceWrite", { "Only": { "bucket": "readings", "prefix": "site-7/" } }]);
        let rights = Rights {
            scopes: vec![Scope::DeviceWrite],
            areas: vec![area("readings/site-7/")],
        };

        assert_eq!(serde_json::to_value(&rights).unwrap(), stored);
        assert_eq!(serde_json::from_value::<Rights>(stored).unwrap(), rights);
    }
}
