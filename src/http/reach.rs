//! Enforces the restrictions of *limited* tokens, which may access only part of the data, such as
//! one bucket or key prefix. Each route declares which data it accesses. The check runs before the
//! body is read and the handler starts. A route without a declaration refuses limited tokens.

use axum::http::Uri;
use ringfort_proto::access::fleet::AccessTarget;
use ringfort_proto::access::rights;
use ringfort_proto::access::scope::Need;

use crate::problem::Problem;
use crate::{path, query};
use ringfort_node::Node;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::due;
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// Which data a request accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessedData {
    /// Potentially any data.
    Everything,
    Nothing,
    /// The key in the path.
    Key,
    /// One lock in a register (a bucket of locks). The lock's id is one segment of the path.
    RegisterId,
    /// The keys that begin with `?prefix=`, in the bucket that the path names.
    KeysUnderPrefix,
    /// All keys of the bucket in the path.
    Bucket,
    /// The definition of the bucket in the path.
    BucketDefinition,
    /// The document in the path.
    Document,
    /// The sink (a consumer of the change log) in the path.
    Sink,
    /// Several resources, which the URL does not name. The handler checks the [`Caller`]'s access
    /// to each. A token that is limited to sinks is refused before the handler runs.
    CheckedByHandler,
}

/// Fails with a 403 if the request accesses data outside the caller's permitted buckets and
/// prefixes. A URL with an invalid bucket or key gets a 400 or 414.
pub fn check_data_limits(
    caller: &Caller,
    required_rights: Need,
    accessed_data: AccessedData,
    uri: &Uri,
) -> Result<(), Problem> {
    if !caller.has_restricted_access() {
        return Ok(());
    }

    let extract_bucket = || path::RESOURCE_PARAM.extract(uri);
    let may_access_resource = |resource_prefix: &str| {
        extract_bucket().map(|name| {
            caller.may_access(
                required_rights,
                &format!("{resource_prefix}{name}"),
                AccessTarget::Prefix(b""),
            )
        })
    };

    let (is_allowed, explanation) = match accessed_data {
        AccessedData::Nothing => (true, ""),
        AccessedData::CheckedByHandler => (!caller.may_only_pull_sinks(), "it can only pull"),
        AccessedData::Document => (
            may_access_resource(rights::DOCUMENT_PREFIX)?,
            "this document is outside",
        ),
        AccessedData::Sink => (
            may_access_resource(rights::SINK_PREFIX)?,
            "this sink is outside",
        ),
        AccessedData::Everything => (false, "what was asked for is about the whole cluster"),
        AccessedData::Key => {
            let (bucket, key) = path::any_bucket_and_key(uri.path())?;
            (
                caller.may_access(required_rights, &bucket, AccessTarget::Key(key.as_bytes())),
                "this key is outside",
            )
        }
        AccessedData::RegisterId => {
            let (bucket, id) = path::register_bucket_and_id(uri.path())?;
            (
                caller.may_access(required_rights, &bucket, AccessTarget::Key(id.as_bytes())),
                "this id is outside",
            )
        }
        AccessedData::KeysUnderPrefix => {
            let prefix = query::parameter_bytes(uri, "prefix")?.unwrap_or_default();
            (
                caller.may_access(
                    required_rights,
                    &extract_bucket()?,
                    AccessTarget::Prefix(&prefix),
                ),
                "ask for keys within that: `--prefix`, in the API `?prefix=`",
            )
        }
        AccessedData::Bucket => (
            caller.may_access(
                required_rights,
                &extract_bucket()?,
                AccessTarget::Prefix(b""),
            ),
            "this needs the whole bucket",
        ),
        AccessedData::BucketDefinition => (
            caller.may_access_some_key(&extract_bucket()?),
            "this bucket is outside",
        ),
    };

    let explanation = if caller.is_app()
        && matches!(
            accessed_data,
            AccessedData::Key | AccessedData::KeysUnderPrefix
        ) {
        "this bucket is outside"
    } else {
        explanation
    };
    if is_allowed {
        return Ok(());
    }

    let reason = format!("the token is limited to a part of the data; {explanation}");
    Err(Problem {
        support_detail: Some(reason.into()),
        ..caller.outside_areas_error(explanation).into()
    })
}

/// Runs [`check_raw_access`] for the bucket in the path, if the route accesses a key or a key
/// prefix. Routes under `/v1/presence/` are exempt, because they access clients' online status and
/// not the bucket's values.
pub(super) fn check_raw_access_in_path(
    node: &Node,
    caller: &Caller,
    required_rights: Need,
    accessed_data: AccessedData,
    uri: &Uri,
) -> Result<(), Problem> {
    let accesses_values = matches!(
        accessed_data,
        AccessedData::Key | AccessedData::KeysUnderPrefix
    ) && !uri.path().starts_with("/v1/presence/");
    if !accesses_values || caller.may(Need::Data) {
        return Ok(());
    }
    check_raw_access(
        node,
        caller,
        required_rights,
        &path::RESOURCE_PARAM.extract(uri)?,
    )
}

/// Requires additional rights for key-value ("raw") requests to a bucket that holds the deployed
/// app's objects or a queue's jobs. Without this check, a client could change an object without
/// going through the app, or read jobs that are not yet due.
pub fn check_raw_access(
    node: &Node,
    caller: &Caller,
    required_rights: Need,
    bucket_name: &str,
) -> Result<(), Problem> {
    let state = node.control.state();
    let Some(bucket) = state.buckets.get(bucket_name) else {
        return Ok(());
    };

    let has_index = |index| state.schema(bucket.id).indexes.contains_key(index);
    // A bucket holds app objects if the app's manifest declares it, or if it has both indexes of an
    // object bucket. The index check is needed because there is no manifest before this node has
    // loaded the app, or after the app is removed.
    let holds_objects = || {
        let is_declared = node.app.running_package().is_some_and(|package| {
            package
                .manifest
                .object_buckets()
                .any(|bucket| bucket == bucket_name)
        });
        is_declared || (has_index(ALARMS_INDEX) && has_index(due::FIELD))
    };

    let explanation = match (required_rights, bucket.definition.kind) {
        (Need::WriteValues, Kind::Strong) if !caller.may(Need::Data) && holds_objects() => {
            "this bucket holds the app's objects; change them through the app, or with the scope data"
        }
        // Reads are restricted, because an object's stored value contains the results of other
        // clients' method calls. A limited token is exempt: it can reach this bucket only if it was
        // explicitly granted access to it.
        (Need::ReadValues, Kind::Strong)
            if !caller.may(Need::ReadData)
                && !caller.has_restricted_access()
                && holds_objects() =>
        {
            "this bucket holds the app's objects; read them with a token that names the bucket, or with the scope data:read"
        }
        (Need::ReadValues, Kind::Queue) if !caller.may(Need::ReadData) => {
            "reading a queue's jobs without taking them needs the scope data:read"
        }
        _ => return Ok(()),
    };
    Err(Problem::from(NodeError::Forbidden(explanation.to_owned())).safe_for_support())
}

#[cfg(test)]
mod tests {
    use super::{AccessedData, check_data_limits};
    use ringfort_proto::access::rights::Area;
    use ringfort_runtime::caller::Caller;

    fn response_status(areas: &[&str], accessed_data: AccessedData, uri: &str) -> u16 {
        let areas = areas
            .iter()
            .map(|text| Area::parse(text).unwrap())
            .collect();
        let caller = Caller {
            allowed_areas: areas,
            ..Caller::anonymous(None)
        };
        check_data_limits(
            &caller,
            super::Need::ReadValues,
            accessed_data,
            &uri.parse().unwrap(),
        )
        .map_or_else(|problem| problem.status.as_u16(), |()| 200)
    }

    #[test]
    fn url_is_checked_after_the_same_decoding_as_in_its_handler() {
        let status_when_limited = |accessed_data, uri: &str| {
            response_status(&["readings/site-7/", "logs"], accessed_data, uri)
        };
        for (uri, expected) in [
            ("/v1/kv/readings/site-7/a", 200),
            ("/v1/kv/readings/site%2d7%2Fa", 200),
            ("/v1/kv/%72eadings/site-7/", 200),
            ("/v1/kv/logs/a", 200),
            ("/v1/kv/readings/site-70", 403),
            ("/v1/kv/readings/site-7%252Fa", 403),
            ("/v1/kv/readings/x/../site-7/a", 403),
            ("/v1/kv/readings//site-7/a", 403),
            ("/v1/kv/readings%2Fsite-7/a", 403),
            ("/v1/kv/other/site-7/a", 403),
            ("/v1/kv/readings/", 400),
        ] {
            assert_eq!(
                status_when_limited(AccessedData::Key, uri),
                expected,
                "{uri}"
            );
        }
        for (uri, expected) in [
            ("/v1/kv/readings?prefix=site-7/", 200),
            ("/v1/kv/readings?limit=1&prefix=site%2D7%2Fa", 200),
            ("/v1/kv/logs", 200),
            ("/v1/buckets/logs/export?format=csv", 200),
            ("/v1/kv/readings", 403),
            ("/v1/kv/readings?prefix=", 403),
            ("/v1/kv/readings?prefix=site", 403),
            ("/v1/kv/readings?prefix=site-7+", 403),
            ("/v1/kv/readings?%70refix=site-7/", 403),
            ("/v1/kv/readings?after=site-7/", 403),
            ("/v1/kv/other?prefix=site-7/", 403),
        ] {
            assert_eq!(
                status_when_limited(AccessedData::KeysUnderPrefix, uri),
                expected,
                "{uri}"
            );
        }
        for (bucket, bucket_status, definition_status) in [
            ("logs", 200, 200),
            ("readings", 403, 200),
            ("other", 403, 403),
        ] {
            assert_eq!(
                status_when_limited(
                    AccessedData::Bucket,
                    &format!("/v1/buckets/{bucket}/import")
                ),
                bucket_status,
                "{bucket}"
            );
            assert_eq!(
                status_when_limited(
                    AccessedData::BucketDefinition,
                    &format!("/v1/buckets/{bucket}")
                ),
                definition_status,
                "{bucket}"
            );
        }
    }

    #[test]
    fn route_without_a_data_declaration_refuses_only_limited_callers() {
        assert_eq!(
            response_status(&["logs"], AccessedData::Everything, "/v1/status"),
            403
        );
        assert_eq!(
            response_status(&[], AccessedData::Everything, "/v1/status"),
            200
        );
        assert_eq!(
            response_status(&["logs"], AccessedData::Nothing, "/v1/nodes"),
            200
        );
    }
}
