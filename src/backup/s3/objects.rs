//! Lists and deletes the objects of the backup folder, in S3 buckets with and without versioning.
//! Buckets with Object Lock are always versioned.
//!
//! In a versioned bucket, a `DELETE` without a version id frees nothing: it only hides the object
//! behind a delete marker. This module therefore lists hidden objects too, and deletes each version
//! by its id. If it cannot delete an object's versions, it tries not to hide the object.

use std::collections::BTreeMap;

use futures_util::future::join;
use hyper::HeaderMap;
use rusty_s3::Method;
use serde::Deserialize;

use super::client::{Client, NAME_PREFIX, Request, XmlResponse, header_text};
use super::error::S3Error;
use ringfort_base::time;

const LIST_PAGES_MAX: usize = 100;
/// The suffix of a marker object. An empty object named `NAME.damaged` shows that the backup `NAME`
/// is truncated and could not be deleted.
pub(super) const DAMAGED_SUFFIX: &str = ".damaged";
/// The version id of an object that was written while versioning was off.
const NULL_VERSION: &str = "null";
const VERSION_HEADER: &str = "x-amz-version-id";

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Object {
    /// The object's key, relative to the backup folder.
    #[serde(rename = "Key")]
    pub name: String,
    #[serde(rename = "Size")]
    pub bytes: u64,
    /// Whether a delete marker hides the object from ordinary requests.
    #[serde(skip)]
    pub is_hidden: bool,
    /// The ids of the object's versions, newest first. Empty if the versions could not be listed.
    #[serde(skip)]
    version_ids: Vec<String>,
    #[serde(skip)]
    delete_marker_ids: Vec<String>,
}

impl Object {
    pub fn visible(name: String, bytes: u64) -> Self {
        Self {
            name,
            bytes,
            ..Self::default()
        }
    }

    /// The `versionId` query parameter for reading a hidden object. `None` for a visible object,
    /// because reading by version id needs an extra permission.
    pub fn version_query(&self) -> Option<(&str, &str)> {
        if !self.is_hidden {
            return None;
        }

        self.version_ids
            .first()
            .map(|id| ("versionId", id.as_str()))
    }
}

/// A child element of the XML response `ListVersionsResult`. Versions and delete markers are
/// interleaved there, so they cannot be deserialized into two separate lists.
#[derive(Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub(super) enum VersionsEntry {
    Version {
        key: String,
        version_id: String,
        size: u64,
    },
    DeleteMarker {
        key: String,
        version_id: String,
    },
    IsTruncated(bool),
    NextKeyMarker(String),
    NextVersionIdMarker(String),
    #[serde(other)]
    Other,
}

/// Ringfort's objects in the folder (those named with [`NAME_PREFIX`]). Backups that are marked as
/// damaged are omitted.
pub(super) struct Listing {
    pub objects: Vec<Object>,
    version_listing: VersionListing,
    /// Whether a response has shown that the bucket has versioning.
    is_versioned: bool,
}

/// The outcome of listing the versions.
enum VersionListing {
    Listed,
    /// The server does not implement the request.
    Unsupported,
    Failed(S3Error),
}

impl Listing {
    pub fn find(&self, name: &str) -> Option<&Object> {
        self.objects.iter().find(|object| object.name == name)
    }

    /// Sets `is_versioned` if `headers` contain a version id. `headers` must come from a response
    /// about an object in this bucket.
    pub fn detect_versioning(&mut self, headers: &HeaderMap) {
        // Some servers without versioning send a version id too. So ignore the id if the server
        // does not implement the listing of versions.
        self.is_versioned |=
            !matches!(self.version_listing, VersionListing::Unsupported) && has_version_id(headers);
    }

    pub fn has_version_listing_failed(&self) -> bool {
        matches!(self.version_listing, VersionListing::Failed(_))
    }

    /// A warning that hidden objects may be missing from the listing. `None` unless the bucket has
    /// versioning and listing the versions has failed.
    pub fn warning(&self) -> Option<String> {
        let VersionListing::Failed(error) = &self.version_listing else {
            return None;
        };
        let cause = error.explain_denial("s3:ListBucketVersions").text;
        self.is_versioned
            .then(|| format!("backups behind a delete marker are not listed: {cause}"))
    }
}

fn has_version_id(headers: &HeaderMap) -> bool {
    header_text(headers, VERSION_HEADER).is_some_and(|id| id != NULL_VERSION)
}

fn endless_listing_error() -> S3Error {
    S3Error::permanent("the list of the folder in S3 has no end; choose another `backup_s3_folder`")
}

impl Client {
    /// Lists the folder. If the versions cannot be listed, returns only the visible objects.
    pub async fn list(&self) -> Result<Listing, S3Error> {
        let (visible_objects, versions_result) =
            Box::pin(join(self.list_visible(), self.list_versions())).await;
        let visible_objects = visible_objects?;
        let (mut objects_by_name, version_listing) = match versions_result {
            Ok(objects_by_name) => (objects_by_name, VersionListing::Listed),
            Err(error) if error.is_denied || error.is_transient => {
                (BTreeMap::new(), VersionListing::Failed(error))
            }
            Err(_) => (BTreeMap::new(), VersionListing::Unsupported),
        };

        let is_versioned = objects_by_name.values().any(|object| {
            !object.delete_marker_ids.is_empty()
                || object.version_ids.iter().any(|id| id != NULL_VERSION)
        });
        objects_by_name.retain(|_, object| !object.version_ids.is_empty());
        for Object { name, bytes, .. } in visible_objects {
            let object = objects_by_name.entry(name.clone()).or_default();
            (object.name, object.bytes, object.is_hidden) = (name, bytes, false);
        }

        let is_damaged = |object: &&Object| {
            objects_by_name.contains_key(&format!("{}{DAMAGED_SUFFIX}", object.name))
        };
        let objects = objects_by_name
            .values()
            .filter(|object| !is_damaged(object))
            .cloned()
            .collect();
        Ok(Listing {
            objects,
            version_listing,
            is_versioned,
        })
    }

    pub async fn list_visible(&self) -> Result<Vec<Object>, S3Error> {
        let prefix = format!("{}{NAME_PREFIX}", self.folder.prefix);
        let mut objects = Vec::new();
        let mut continuation_token = None::<String>;

        for _ in 0..LIST_PAGES_MAX {
            let mut query = Vec::from_iter(
                continuation_token
                    .as_deref()
                    .map(|continuation_token| ("continuation-token", continuation_token)),
            );
            query.extend([("list-type", "2"), ("prefix", &prefix)]);
            let (
                _,
                Some(XmlResponse::ListBucketResult {
                    contents,
                    is_truncated,
                    next_continuation_token,
                }),
            ) = self
                .send_with_retries(&Request::new(Method::Get, None, &query))
                .await
                .map_err(S3Error::explain_listing)?
            else {
                return Err(S3Error::unexpected_response());
            };

            objects.extend(contents.into_iter().filter_map(|it| {
                Some(Object {
                    name: self.relative_name(&it.name)?,
                    ..it
                })
            }));
            if !is_truncated {
                return Ok(objects);
            }
            continuation_token =
                Some(next_continuation_token.ok_or_else(S3Error::unexpected_response)?);
        }
        Err(endless_listing_error())
    }

    /// Lists all objects that have a version or a delete marker, keyed by name. S3 lists each
    /// object's versions from the newest to the oldest.
    async fn list_versions(&self) -> Result<BTreeMap<String, Object>, S3Error> {
        let prefix = format!("{}{NAME_PREFIX}", self.folder.prefix);
        let mut objects_by_name = BTreeMap::<String, Object>::new();
        let (mut key_marker, mut version_marker) = (String::new(), String::new());

        for _ in 0..LIST_PAGES_MAX {
            let query = [
                ("key-marker", &*key_marker),
                ("prefix", &prefix),
                ("version-id-marker", &version_marker),
            ];
            let query: Vec<_> = query
                .into_iter()
                .filter(|(_, value)| !value.is_empty())
                .chain([("versions", "")])
                .collect();
            let (_, Some(XmlResponse::ListVersionsResult { entries })) = self
                .send_with_retries(&Request::new(Method::Get, None, &query))
                .await?
            else {
                return Err(S3Error::unexpected_response());
            };

            let mut is_truncated = false;
            for entry in entries {
                match entry {
                    VersionsEntry::Version {
                        key,
                        version_id,
                        size,
                    } => {
                        let Some(name) = self.relative_name(&key) else {
                            continue;
                        };
                        let object = objects_by_name.entry(name.clone()).or_default();
                        if object.version_ids.is_empty() {
                            (object.name, object.bytes) = (name, size);
                        }
                        object.version_ids.push(version_id);
                    }
                    VersionsEntry::DeleteMarker { key, version_id } => {
                        let Some(name) = self.relative_name(&key) else {
                            continue;
                        };
                        let object = objects_by_name.entry(name).or_default();
                        object.is_hidden = true;
                        object.delete_marker_ids.push(version_id);
                    }
                    VersionsEntry::IsTruncated(value) => is_truncated = value,
                    VersionsEntry::NextKeyMarker(marker) => key_marker = marker,
                    VersionsEntry::NextVersionIdMarker(marker) => version_marker = marker,
                    VersionsEntry::Other => {}
                }
            }
            if !is_truncated {
                return Ok(objects_by_name);
            }
        }
        Err(endless_listing_error())
    }

    /// Fetches an object's headers. This needs the permission to read the object.
    pub async fn fetch_headers(&self, object: &Object) -> Result<HeaderMap, S3Error> {
        let query = Vec::from_iter(object.version_query());
        Ok(self
            .send_with_retries(&Request::new(Method::Head, Some(&object.name), &query))
            .await?
            .0)
    }

    /// Describes the Object Lock that protects an object now. `None` if there is no lock, or if the
    /// lock cannot be read, for example for lack of permission.
    pub async fn describe_lock(&self, object: &Object) -> Option<String> {
        let headers = self.fetch_headers(object).await.ok()?;
        if header_text(&headers, "x-amz-object-lock-legal-hold") == Some("ON") {
            return Some(format!("Object Lock has a legal hold on {}", object.name));
        }

        let until_ms = time::parse_rfc3339(header_text(
            &headers,
            "x-amz-object-lock-retain-until-date",
        )?)?;
        (until_ms > self.cluster.earliest_time_ms()).then(|| {
            format!(
                "Object Lock retains {} until {}",
                object.name,
                time::rfc3339(until_ms)
            )
        })
    }

    /// Deletes an object of `listing` permanently, so that its bytes are freed.
    pub async fn delete(&self, listing: &Listing, object: &Object) -> Result<(), S3Error> {
        let mut version_ids = object.version_ids.clone();
        let mut is_versioned = listing.is_versioned;
        if listing.has_version_listing_failed()
            && let Ok(headers) = self.fetch_headers(object).await
        {
            is_versioned |= has_version_id(&headers);
            version_ids.push(
                header_text(&headers, VERSION_HEADER)
                    .unwrap_or(NULL_VERSION)
                    .to_owned(),
            );
        }

        if !is_versioned {
            return self.delete_unversioned(&object.name).await;
        }
        if version_ids.is_empty() {
            return Err(S3Error::permanent(
                "the bucket has versioning, and the versions are not listed; the key needs `s3:ListBucketVersions`",
            ));
        }

        // Remove the delete markers last. If they were removed first, a version that the server
        // refuses to delete would become visible again.
        for id in version_ids.iter().chain(&object.delete_marker_ids) {
            self.send_delete(&object.name, &[("versionId", id)])
                .await
                .map_err(S3Error::explain_version_deletion)?;
        }
        Ok(())
    }

    async fn delete_unversioned(&self, name: &str) -> Result<(), S3Error> {
        let headers = self
            .send_delete(name, &[])
            .await
            .map_err(|it| it.explain_denial("s3:DeleteObject"))?;
        if header_text(&headers, "x-amz-delete-marker") != Some("true") {
            return Ok(());
        }

        // The server has created a delete marker, so the bucket has versioning after all. The
        // object still takes up space, so remove the marker to make it visible again.
        let is_visible_again = match header_text(&headers, VERSION_HEADER) {
            Some(marker_id) => self
                .send_delete(name, &[("versionId", marker_id)])
                .await
                .is_ok(),
            None => false,
        };
        let effect = if is_visible_again {
            "a deletion frees nothing".to_owned()
        } else {
            format!("{name} is only hidden")
        };
        Err(S3Error::permanent(format!(
            "the bucket has versioning but lists no versions, so {effect}; delete old versions at the server"
        )))
    }
}
