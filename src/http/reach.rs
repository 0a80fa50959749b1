//! Enforces tokens that are limited to part of the data. Each route declares which data its URL
//! names. The check runs before the body is read and the handler starts. A route that declares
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
    /// Several things that the URL does not name. The handler checks each with [`Caller`]. A token
    /// for sinks reaches none.
    Each,
}

/// Refuses a request outside the caller's areas with a 403. A URL that names no valid data is a 400
/// or 414.
pub fn check(caller: &Caller, need: Need, touches: Touches, uri: &Uri) -> Result<(), Problem> {
    if !caller.is_limited() {
        return Ok(());
    }

    let bucket = || path::RESOURCE.extract(uri);
    let reaches_resource = |kind: &str| {
        bucket().map(|name| caller.reaches(need, &format!("{kind}{name}"), Target::Prefix(b"")))
    };

    let (reaches, explanation) = match touches {
        Touches::Nothing => (true, ""),
        Touches::Each => (!caller.reaches_only_sinks(), "it can only pull"),
        Touches::Document => (
            reaches_resource(rights::DOCUMENT)?,
            "this document is outside",
        ),
        Touches::Sink => (reaches_resource(rights::SINK)?, "this sink is outside"),
        Touches::Everything => (false, "what was asked for is about the whole cluster"),
        Touches::Key => {
            let (bucket, key) = path::bucket_and_id(uri.path())?;
            (
                caller.reaches(need, &bucket, Target::Key(key.as_bytes())),
                "this key is outside",
            )
        }
        Touches::Id => {
            let (bucket, id) = path::register_and_id(uri.path())?;
            (
                caller.reaches(need, &bucket, Target::Key(id.as_bytes())),
                "this id is outside",
            )
        }
        Touches::Keys => {
            let prefix = query::bytes_of(uri, "prefix")?.unwrap_or_default();
            (
                caller.reaches(need, &bucket()?, Target::Prefix(&prefix)),
                "ask for keys within that: `--prefix`, in the API `?prefix=`",
            )
        }
        Touches::Bucket => (
            caller.reaches(need, &bucket()?, Target::Prefix(b"")),
            "this needs the whole bucket",
        ),
        Touches::Definition => (caller.reaches_into(&bucket()?), "this bucket is outside"),
    };

    let explanation = if caller.is_app() && matches!(touches, Touches::Key | Touches::Keys) {
        "this bucket is outside"
    } else {
        explanation
    };
    if reaches {
        return Ok(());
    }

    let reason = format!("the token is limited to a part of the data; {explanation}");
    Err(Problem {
        reason: Some(reason.into()),
        ..caller.out_of_reach(explanation).into()
    })
}

/// Runs [`check_rows`] for the bucket that a route names. Presence routes are exempt, because
/// presence is kept apart from a bucket's values.
pub(super) fn check_rows_in_path(
    node: &Node,
    caller: &Caller,
    need: Need,
    touches: Touches,
    uri: &Uri,
) -> Result<(), Problem> {
    let names_values =
        matches!(touches, Touches::Key | Touches::Keys) && !uri.path().starts_with("/v1/presence/");
    if !names_values || caller.may(Need::Data) {
        return Ok(());
    }
    check_rows(node, caller, need, &path::RESOURCE.extract(uri)?)
}

/// Restricts direct access to the buckets in which objects and jobs are stored as values. Otherwise
/// a device could bypass the app's handler, or read delayed jobs.
pub fn check_rows(node: &Node, caller: &Caller, need: Need, name: &str) -> Result<(), Problem> {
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
        // A row has the results of other callers' calls. A token that names the bucket was meant to
        // read it.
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
    Err(Problem::from(NodeError::Forbidden(explanation.to_owned())).quoting_nothing())
}

#[cfg(test)]
mod tests {
    use super::{Touches, check};
    use ringfort_proto::access::rights::Area;
    use ringfort_runtime::caller::Caller;

    fn status(only: &[&str], touches: Touches, uri: &str) -> u16 {
        let only = only.iter().map(|text| Area::parse(text).unwrap()).collect();
        let caller = Caller {
            only,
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
    fn an_address_is_compared_as_its_handler_reads_it() {
        let site = |touches, uri: &str| status(&["readings/site-7/", "logs"], touches, uri);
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
            assert_eq!(site(Touches::Key, uri), expected, "{uri}");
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
            assert_eq!(site(Touches::Keys, uri), expected, "{uri}");
        }
        for (bucket, whole, definition) in [
            ("logs", 200, 200),
            ("readings", 403, 200),
            ("other", 403, 403),
        ] {
            assert_eq!(
                site(Touches::Bucket, &format!("/v1/buckets/{bucket}/import")),
                whole,
                "{bucket}"
            );
            assert_eq!(
                site(Touches::Definition, &format!("/v1/buckets/{bucket}")),
                definition,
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
