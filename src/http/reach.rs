//! Enforces tokens that are limited to part of the data. Each route declares which data it
//! accesses. The check runs before the body is read and the handler starts. A route that declares
//! nothing is closed to limited tokens.

use axum::http::Uri;
use ringfort_proto::access::fleet::Target;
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

/// Which data a request touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Touches {
    /// Potentially any data.
    Everything,
    Nothing,
    /// The key in the path.
    Key,
    /// The id of a register, which is one segment of the path.
    Id,
    /// Those keys of the bucket in the path that begin with `?prefix=`.
    Keys,
    /// All keys of the bucket in the path.
    Bucket,
    /// The definition of the bucket in the path.
    Definition,
    /// The document in the path.
    Document,
    /// The sink in the path.
    Sink,
    /// Several resources that the URL does not name. The handler checks each against the
    /// [`Caller`]. A token that is limited to sinks may access none of them.
    CheckedByHandler,
}

/// Refuses a request for data outside the caller's permitted areas with a 403. A URL with an
/// invalid bucket or key gets a 400 or 414.
pub fn check(caller: &Caller, need: Need, touches: Touches, uri: &Uri) -> Result<(), Problem> {
    if !caller.is_limited() {
        return Ok(());
    }

    let bucket = || path::RESOURCE.extract(uri);
    let may_access_resource = |kind: &str| {
        bucket().map(|name| caller.may_access(need, &format!("{kind}{name}"), Target::Prefix(b"")))
    };

    let (may_access, explanation) = match touches {
        Touches::Nothing => (true, ""),
        Touches::CheckedByHandler => (!caller.may_only_pull_sinks(), "it can only pull"),
        Touches::Document => (
            may_access_resource(rights::DOCUMENT)?,
            "this document is outside",
        ),
        Touches::Sink => (may_access_resource(rights::SINK)?, "this sink is outside"),
        Touches::Everything => (false, "what was asked for is about the whole cluster"),
        Touches::Key => {
            let (bucket, key) = path::bucket_and_id(uri.path())?;
            (
                caller.may_access(need, &bucket, Target::Key(key.as_bytes())),
                "this key is outside",
            )
        }
        Touches::Id => {
            let (bucket, id) = path::register_and_id(uri.path())?;
            (
                caller.may_access(need, &bucket, Target::Key(id.as_bytes())),
                "this id is outside",
            )
        }
        Touches::Keys => {
            let prefix = query::bytes_of(uri, "prefix")?.unwrap_or_default();
            (
                caller.may_access(need, &bucket()?, Target::Prefix(&prefix)),
                "ask for keys within that: `--prefix`, in the API `?prefix=`",
            )
        }
        Touches::Bucket => (
            caller.may_access(need, &bucket()?, Target::Prefix(b"")),
            "this needs the whole bucket",
        ),
        Touches::Definition => (
            caller.may_access_any_of(&bucket()?),
            "this bucket is outside",
        ),
    };

    let explanation = if caller.is_app() && matches!(touches, Touches::Key | Touches::Keys) {
        "this bucket is outside"
    } else {
        explanation
    };
    if may_access {
        return Ok(());
    }

    let reason = format!("the token is limited to a part of the data; {explanation}");
    Err(Problem {
        reason: Some(reason.into()),
        ..caller.outside_areas_error(explanation).into()
    })
}

/// Runs [`check_raw_access`] for the bucket that a route names. Presence routes are exempt, because
/// presence is kept apart from a bucket's values.
pub(super) fn check_rows_in_path(
    node: &Node,
    caller: &Caller,
    need: Need,
    touches: Touches,
    uri: &Uri,
) -> Result<(), Problem> {
    let accesses_values =
        matches!(touches, Touches::Key | Touches::Keys) && !uri.path().starts_with("/v1/presence/");
    if !accesses_values || caller.may(Need::Data) {
        return Ok(());
    }
    check_raw_access(node, caller, need, &path::RESOURCE.extract(uri)?)
}

/// Restricts direct access to the buckets in which objects and jobs are stored as values. Otherwise
/// a device could bypass the app's handler, or read delayed jobs.
pub fn check_raw_access(
    node: &Node,
    caller: &Caller,
    need: Need,
    name: &str,
) -> Result<(), Problem> {
    let state = node.control.state();
    let Some(bucket) = state.buckets.get(name) else {
        return Ok(());
    };

    let has_index = |index| state.schema(bucket.id).indexes.contains_key(index);
    // The indexes identify a bucket of objects even before this node has loaded the app, and after
    // the app's removal.
    let holds_objects = || {
        let is_declared = node.app.package().is_some_and(|package| {
            package
                .manifest
                .object_buckets()
                .any(|bucket| bucket == name)
        });
        is_declared || (has_index(ALARMS_INDEX) && has_index(due::FIELD))
    };

    let explanation = match (need, bucket.definition.kind) {
        (Need::WriteValues, Kind::Strong) if !caller.may(Need::Data) && holds_objects() => {
            "this bucket holds the app's objects; change them through the app, or with the scope data"
        }
        // An object's stored row contains the results of other callers' calls. A limited token is
        // exempt, because it names the bucket and so was meant to read it.
        (Need::ReadValues, Kind::Strong)
            if !caller.may(Need::ReadData) && !caller.is_limited() && holds_objects() =>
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
    use super::{Touches, check};
    use ringfort_proto::access::rights::Area;
    use ringfort_runtime::caller::Caller;

    fn status(areas: &[&str], touches: Touches, uri: &str) -> u16 {
        let areas = areas
            .iter()
            .map(|text| Area::parse(text).unwrap())
            .collect();
        let caller = Caller {
            allowed_areas: areas,
            ..Caller::anonymous(None)
        };
        check(
            &caller,
            super::Need::ReadValues,
            touches,
            &uri.parse().unwrap(),
        )
        .map_or_else(|problem| problem.status.as_u16(), |()| 200)
    }

    #[test]
    fn url_is_checked_after_the_same_decoding_as_in_its_handler() {
        let limited_status =
            |touches, uri: &str| status(&["readings/site-7/", "logs"], touches, uri);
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
            assert_eq!(limited_status(Touches::Key, uri), expected, "{uri}");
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
            assert_eq!(limited_status(Touches::Keys, uri), expected, "{uri}");
        }
        for (bucket, bucket_status, definition_status) in [
            ("logs", 200, 200),
            ("readings", 403, 200),
            ("other", 403, 403),
        ] {
            assert_eq!(
                limited_status(Touches::Bucket, &format!("/v1/buckets/{bucket}/import")),
                bucket_status,
                "{bucket}"
            );
            assert_eq!(
                limited_status(Touches::Definition, &format!("/v1/buckets/{bucket}")),
                definition_status,
                "{bucket}"
            );
        }
    }

    #[test]
    fn a_route_that_does_not_declare_what_it_touches_is_closed_to_limited_callers_only() {
        assert_eq!(status(&["logs"], Touches::Everything, "/v1/status"), 403);
        assert_eq!(status(&[], Touches::Everything, "/v1/status"), 200);
        assert_eq!(status(&["logs"], Touches::Nothing, "/v1/nodes"), 200);
    }
}
