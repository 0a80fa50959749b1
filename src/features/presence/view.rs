//! Lists and counts the present (online) ids of a bucket, for the API, the CLI and the console. An
//! id usually stands for a device.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::departures::Departure;
use super::{Presence, TrackedBucket};
use crate::kv_requests::forward_range;
use ringfort_base::api_enum;
use ringfort_base::id::NodeId;
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_base::{schema, units};
use ringfort_proto::kv::embed;
use ringfort_proto::presence::roster::{PresenceCount, Roster};
use ringfort_proto::presence::{self, PresenceClaim};
use ringfort_runtime::error::NodeError;

/// A listing may have to skip many tombstones of offline ids. After this time it stops skipping and
/// returns a short page, so that typical clients do not time out.
const PAGE_TIME_MAX: Duration = Duration::from_secs(3);

/// An id that has neither signed off nor timed out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Present {
    pub id: String,
    /// `present`, or `unknown` if none of the machines in `machines` is reachable.
    pub state: PresenceState,
    /// When the id came online.
    #[schemars(transform = schema::time)]
    pub since: String,
    pub ttl: String,
    /// The names of the machines that receive the id's renewals.
    pub machines: Vec<String>,
    /// The value that the device sent, if it is portable JSON (accepted by all common parsers).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// The value that the device sent, as text. Set only if `value` is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

api_enum! {
    pub enum PresenceState {
        Present = "present",
        Unknown = "unknown",
    }
}

impl Present {
    /// Returns the value as one line of text, for display.
    pub fn shown(&self) -> String {
        self.value
            .as_ref()
            .map(Value::to_string)
            .or_else(|| self.text.clone())
            .unwrap_or_default()
    }
}

/// The number of ids whose renewals one machine receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AtMachine {
    pub name: String,
    pub count: u64,
}

/// One page of the present ids with a given prefix. The counts cover all pages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "PresentIds")]
pub struct Listing {
    pub count: u64,
    /// The number of ids in the state `unknown`.
    pub unknown: u64,
    pub machines: Vec<AtMachine>,
    pub ids: Vec<Present>,
    /// Pass this as `after` to get the next page.
    pub next: Option<String>,
}

impl Presence {
    /// Returns the names of the buckets in which presence is enabled.
    pub fn enabled_bucket_names(&self) -> Vec<String> {
        let state = self.control.state();
        let enabled_buckets = state.visible_buckets().filter(|(_, bucket)| {
            state
                .buckets
                .contains_key(&presence::rows_bucket_name(bucket.id))
        });
        enabled_buckets.map(|(name, _)| name.clone()).collect()
    }

    pub async fn get(
        self: &Arc<Self>,
        bucket: &str,
        id: &str,
    ) -> Result<Option<Present>, NodeError> {
        let Some(tracked) = self.find_tracked_bucket(bucket).await? else {
            return Ok(None);
        };
        let object = self.kv.read_key(&tracked.index_key(id)?, None).await?;
        Ok(object.and_then(|object| self.present_view(id, &PresenceClaim::decode_all(&object))))
    }

    /// Returns a page of the present ids with a prefix. With a `limit` of 0 it returns only the
    /// counts.
    pub async fn list(
        self: &Arc<Self>,
        bucket: &str,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Result<Listing, NodeError> {
        let Some(tracked) = self.find_tracked_bucket(bucket).await? else {
            return Ok(Listing::default());
        };

        let PresenceCount {
            id_count,
            unreachable_id_count,
            by_node,
        } = self.count_present_ids(&tracked, prefix).await?;
        let machines = by_node
            .into_iter()
            .map(|(node, id_count)| AtMachine {
                name: self.machine_name(node),
                count: id_count,
            })
            .collect();

        let mut page_ids = Vec::<Present>::new();
        let mut next_cursor = None;
        let deadline = MonotonicTime::now() + PAGE_TIME_MAX;
        if limit > 0 {
            let visit_rows = self.kv.visit_objects(
                tracked.rows_bucket_id,
                forward_range(prefix, after),
                limit + 1,
                |key, object| {
                    let id = String::from_utf8_lossy(key);
                    match self.present_view(&id, &PresenceClaim::decode_all(object)) {
                        Some(_) if page_ids.len() == limit => {
                            next_cursor = page_ids.last().map(|last| last.id.clone())
                        }
                        Some(present) => page_ids.push(present),
                        None => {
                            next_cursor =
                                (MonotonicTime::now() >= deadline).then(|| id.into_owned())
                        }
                    }
                    next_cursor.is_none()
                },
            );
            visit_rows.await?;
        }

        Ok(Listing {
            count: id_count,
            unknown: unreachable_id_count,
            machines,
            ids: page_ids,
            next: next_cursor,
        })
    }

    /// Returns the recent departures of the ids with a prefix, the latest first. They come from
    /// this node's memory, and may lag slightly behind the stored presence data.
    pub async fn recent_departures(
        self: &Arc<Self>,
        bucket: &str,
        prefix: &str,
    ) -> Result<Vec<Departure>, NodeError> {
        let Some(tracked) = self.find_tracked_bucket(bucket).await? else {
            return Ok(Vec::new());
        };
        let mut departures = tracked.departures.lock().with_prefix(prefix);
        departures.sort_unstable_by(|left, right| right.cmp(left));
        Ok(departures)
    }

    /// Counts the present ids with a prefix. A large bucket is counted from the roster (the
    /// in-memory set of present ids), which lags slightly. If the bucket is small or its roster is
    /// not loaded, the count reads from a quorum and sees every acknowledged change.
    pub(super) async fn count_present_ids(
        &self,
        tracked: &TrackedBucket,
        prefix: &str,
    ) -> Result<PresenceCount, NodeError> {
        let is_up = |node| self.cluster.is_up(node);
        if let Some(roster) = tracked.roster.lock().as_ref()
            && roster.id_count() > LIST_PAGE_MAX
        {
            return Ok(roster.count(prefix, is_up));
        }

        let mut quorum_roster = Roster::default();
        let visit_rows = self.kv.visit_objects(
            tracked.rows_bucket_id,
            forward_range(prefix, ""),
            LIST_PAGE_MAX,
            |key, object| {
                quorum_roster.update(
                    &String::from_utf8_lossy(key),
                    &PresenceClaim::decode_all(object),
                );
                true
            },
        );
        visit_rows.await?;
        Ok(quorum_roster.count(prefix, is_up))
    }

    fn machine_name(&self, node: NodeId) -> String {
        self.control
            .state()
            .members
            .get(&node)
            .map_or_else(|| format!("machine {node}"), |member| member.name.clone())
    }

    fn present_view(&self, id: &str, rows: &[PresenceClaim]) -> Option<Present> {
        let (since_ms, raw_value) = presence::online_since_and_value(rows)?;
        let value = embed::JsonPortability::classify(&raw_value.0)
            .as_portable()
            .and_then(|json| serde_json::from_str(json.get()).ok());

        let mut machines: Vec<String> =
            rows.iter().map(|row| self.machine_name(row.node)).collect();
        machines.sort();
        machines.dedup();

        let state = if rows.iter().any(|row| self.cluster.is_up(row.node)) {
            PresenceState::Present
        } else {
            PresenceState::Unknown
        };
        Some(Present {
            id: id.to_owned(),
            state,
            since: time::rfc3339(since_ms),
            ttl: units::exact_duration(rows.last()?.ttl_ms),
            machines,
            text: (value.is_none() && !raw_value.0.is_empty())
                .then(|| String::from_utf8_lossy(&raw_value.0).into_owned()),
            value,
        })
    }
}
