//! Finds keys by an index on a JSON field. A query runs in rounds. Each round requests candidate
//! keys from a read quorum of every partition. It then reads each candidate's value, to check that
//! it still matches.
//!
//! A *position* identifies an entry in the index. It consists of the field's value and the key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{OPERATION_BUDGET, PEER_ROWS_TIMEOUT};
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_proto::kv::index::{
    self, Candidates, Index, IndexRequest, IndexResponse, SearchRequest, Selection, Type,
};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::{self, Partitions, ScanOrder, TooFewOwners};
use ringfort_proto::message::{RefusalReason, Request, RequestFrame, Response};
use ringfort_runtime::join::join_all;

use super::Indexes;
use crate::errors::{corrupt_error, out_of_range};
use ringfort_kv::list::walk::owners_by_preference;
use ringfort_kv::list::{ListedKey, ResultPage};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::{View, to_owned_quorum};
use ringfort_runtime::error::NodeError;

/// The most candidates that are read concurrently.
const CONCURRENT_READS_MAX: usize = 32;
/// How long a query waits for an index that is being built. This is enough for a small index.
const BUILD_WAIT_MAX: Duration = Duration::from_secs(2);
const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After this time a page is returned even if it is not full, provided that at least one candidate
/// has been read.
const PAGE_TIME_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Default)]
pub struct Query {
    pub index_name: String,
    /// Selects the field values that equal this value.
    pub equals: Option<String>,
    /// Selects the field values that start with this text.
    pub starts_with: Option<String>,
    /// The inclusive lower bound of the field values.
    pub from: Option<String>,
    /// The exclusive upper bound of the field values.
    pub before: Option<String>,
    /// Selects only the keys with this prefix.
    pub key_prefix: Vec<u8>,
    /// The cursor: [`ResultPage::resume_after`] of the previous page.
    pub cursor: Option<Vec<u8>>,
    pub reverse: bool,
    pub limit: usize,
    pub with_values: bool,
}

impl Query {
    fn selection(&self, field_type: Type) -> Result<Selection, NodeError> {
        let encode_value = |parameter, text: &Option<String>| {
            let reason = || {
                format!(
                    "index `{}` holds numbers, and this is none",
                    self.index_name
                )
            };
            text.as_ref()
                .map(|text| {
                    field_type
                        .encode_value(text)
                        .ok_or_else(|| out_of_range(parameter, reason()))
                })
                .transpose()
        };

        if self.starts_with.is_some() && field_type != Type::Text {
            let reason = format!(
                "index `{}` holds numbers; use `from` and `before`",
                self.index_name
            );
            return Err(out_of_range("starts", reason));
        }

        Ok(Selection {
            equals: encode_value("equals", &self.equals)?,
            starts_with: encode_value("starts", &self.starts_with)?,
            lower_bound: encode_value("from", &self.from)?,
            upper_bound: encode_value("before", &self.before)?,
            key_prefix: self.key_prefix.clone(),
        })
    }
}

/// The state of a query while it collects one page.
struct QueryRun<'r> {
    indexes: &'r Indexes,
    query: &'r Query,
    selection: Selection,
    /// The remaining part of the search. Each request to a node overrides `partitions`.
    search: SearchRequest,
    started_at: MonotonicTime,
    /// The partitions that each node has failed to search.
    failed_partitions: BTreeMap<NodeId, Partitions>,
    /// Whether a node has reported that it is still building the index.
    is_building: bool,
}

impl Indexes {
    /// Returns a page of the keys whose field matches, sorted by the field's value. Fails rather
    /// than return an incomplete result.
    pub async fn query(&self, bucket: &str, query: &Query) -> Result<ResultPage, NodeError> {
        // `query.index_name` may be the name of the indexed field. If no index has that name, try
        // the field's default index name, such as `device_model` for the field `device.model`.
        let default_name = ringfort_proto::control::schemas::index_name_for(&query.index_name);
        let (bucket, definition) = match self.find_index(bucket, &query.index_name).await {
            Err(not_found @ NodeError::NotFound { .. }) if default_name != query.index_name => self
                .find_index(bucket, &default_name)
                .await
                .map_err(|_fallback_error| not_found)?,
            result => result?,
        };

        let selection = query.selection(definition.of_type)?;
        let mut range = selection.position_range(if query.reverse {
            ScanOrder::Backward
        } else {
            ScanOrder::Forward
        });
        if let Some(after) = &query.cursor {
            range.skip_through(after);
        }

        let key_prefix = Blob(query.key_prefix.clone().into());
        // One extra row shows whether there is another page.
        let limit = u32::try_from(query.limit + 1).unwrap_or(u32::MAX);
        let search = SearchRequest {
            index: Index::new(bucket.id, &definition),
            partitions: Partitions::ALL,
            key_prefix,
            range,
            limit,
        };

        let _permit = self.permits.wait_for_list_permit().await?;
        let run = QueryRun {
            indexes: self,
            query,
            selection,
            search,
            started_at: MonotonicTime::now(),
            failed_partitions: BTreeMap::new(),
            is_building: false,
        };
        let page = Box::pin(run.collect_page()).await;

        self.query_count.fetch_add(1, Ordering::Relaxed);
        self.failed_query_count
            .fetch_add(page.is_err().into(), Ordering::Relaxed);
        page
    }
}

impl QueryRun<'_> {
    fn remaining_ms(&self) -> u64 {
        time::millis((self.started_at + OPERATION_BUDGET).remaining())
    }

    async fn collect_page(mut self) -> Result<ResultPage, NodeError> {
        // Never return `resume_position` (where the index scan stopped) as the page's cursor. It
        // may contain a key outside `key_prefix`, which the caller may not be allowed to see.
        let mut page = ResultPage::new(self.query.limit, self.query.with_values);
        let mut last_position = None;
        loop {
            let Candidates {
                positions,
                scanned_through: resume_position,
            } = self.fetch_candidates().await?;
            let concurrency = CONCURRENT_READS_MAX.min(self.query.limit + 1);
            let mut read_results = stream::iter(positions)
                .map(|position| self.read_candidate(position))
                .buffered(concurrency);
            while let Some((position, hit)) = read_results.try_next().await? {
                let is_page_full =
                    hit.is_some_and(|(listed_key, object)| !page.push(listed_key, object));
                if is_page_full
                    || last_position.is_some()
                        && MonotonicTime::now() >= self.started_at + PAGE_TIME_MAX
                {
                    page.resume_after = if is_page_full {
                        last_position
                    } else {
                        Some(position.0.to_vec())
                    };
                    return Ok(page);
                }
                last_position = Some(position.0.to_vec());
            }
            drop(read_results);

            let Some(resume_position) = resume_position else {
                return Ok(page);
            };
            if last_position.is_some() && MonotonicTime::now() >= self.started_at + PAGE_TIME_MAX {
                page.resume_after = last_position;
                return Ok(page);
            }
            self.search.range.skip_through(&resume_position.0);
        }
    }

    /// Reads the candidate at `position`. Returns `position` unchanged, together with the
    /// candidate's key and stored object if it still matches the query.
    async fn read_candidate(
        &self,
        position: Blob,
    ) -> Result<(Blob, Option<(ListedKey, Arc<Object>)>), NodeError> {
        let SearchRequest { index, range, .. } = &self.search;
        let kv = &self.indexes.kv;
        let wall_ms = WallTime::now().as_millis();
        let key = Key::new(index::key_of(&position.0).unwrap_or_default().to_vec())?;
        let index_key = IndexKey::new(index.bucket, &key);

        let object = kv.read_key(&index_key, None).await?;
        let Some(mut object) = object else {
            return Ok((position, None));
        };
        if !self
            .selection
            .is_hit(index, &position.0, &object, range.order, wall_ms)
        {
            return Ok((position, None));
        }

        if let Some((strong_field_names, strong_bucket)) =
            self.indexes.control.state().strong_fields(index.bucket)
            && self.query.with_values
        {
            let strong_object = kv
                .read_key(&IndexKey::new(strong_bucket.id, &key), None)
                .await?;
            object = Arc::new(map::with_strong_fields(
                Some(&object),
                strong_object.as_deref(),
                strong_field_names,
                wall_ms,
            ));
        }

        let (size, modified_ms) = object.size_and_modified_ms(wall_ms);
        let listed_key = ListedKey {
            key: key.as_bytes().to_vec(),
            size,
            modified_ms,
        };
        Ok((position, Some((listed_key, object))))
    }

    /// Collects the next candidates from a read quorum of every partition. Tries other replicas if
    /// a node fails, and starts over if partitions have been reassigned.
    async fn fetch_candidates(&mut self) -> Result<Candidates, NodeError> {
        while self.remaining_ms() > 0 {
            let view = self.indexes.control.view();
            let bucket_id = self.search.index.bucket;
            let bucket_info = view.bucket_info(bucket_id).ok_or(NodeError::BucketGone)?;
            let quorum_rules: Vec<_> = view
                .state
                .layout
                .assignments()
                .map(|(partition, assignment)| {
                    (
                        partition,
                        to_owned_quorum(assignment.read_quorum(bucket_info.replication)),
                    )
                })
                .collect();

            let partitions_by_node = match rows::assign_partitions(
                &quorum_rules,
                &owners_by_preference(&self.indexes.kv, &quorum_rules),
                &self.failed_partitions,
            ) {
                Ok(partitions_by_node) => partitions_by_node,
                Err(TooFewOwners {
                    available_count,
                    needed_count,
                }) if !self.is_building => {
                    let is_single_node = view.state.layout.candidates.len() == 1;
                    let lost_range = self
                        .indexes
                        .store
                        .gaps()
                        .all()
                        .into_iter()
                        .find_map(|lost_range| lost_range.part_in_bucket(bucket_id));
                    return Err(match lost_range {
                        Some(lost_range) if is_single_node => corrupt_error(format!(
                            "partition {} has lost keys",
                            lost_range.partition()
                        )),
                        Some(_) | None => NodeError::TooFewOwners {
                            answered: available_count,
                            need: needed_count,
                        },
                    });
                }
                Err(_) if MonotonicTime::now() >= self.started_at + BUILD_WAIT_MAX => {
                    return Err(NodeError::IndexBuilding(self.query.index_name.clone()));
                }
                Err(_) => {
                    self.failed_partitions = BTreeMap::new();
                    self.is_building = false;
                    tokio::time::sleep(BUILD_POLL_INTERVAL).await;
                    continue;
                }
            };

            let responses = join_all(
                partitions_by_node
                    .iter()
                    .map(|(node, partitions)| self.search_node(&view, *node, *partitions)),
            )
            .await;
            let mut candidate_lists = Vec::with_capacity(partitions_by_node.len());
            for ((node, requested_partitions), response) in partitions_by_node.iter().zip(responses)
            {
                self.is_building |= matches!(response, Ok(IndexResponse::Building(_)));
                match response {
                    Ok(IndexResponse::Found(candidates)) => candidate_lists.push(candidates),
                    Ok(
                        IndexResponse::Building(partitions)
                        | IndexResponse::Unavailable(partitions),
                    ) if !partitions.intersection(*requested_partitions).is_empty() => {
                        self.failed_partitions
                            .entry(*node)
                            .or_default()
                            .extend(partitions);
                    }
                    Err(Some(raft_log_index)) => {
                        let deadline =
                            MonotonicTime::now() + Duration::from_millis(self.remaining_ms());
                        self.indexes
                            .control
                            .wait_for_index(raft_log_index, deadline)
                            .await;
                    }
                    Ok(_) | Err(None) => {
                        self.failed_partitions.insert(*node, Partitions::ALL);
                    }
                }
            }

            if candidate_lists.len() == partitions_by_node.len() {
                return Ok(Candidates::merge(candidate_lists, self.search.range.order));
            }
        }
        Err(NodeError::TooSlow {
            budget: OPERATION_BUDGET,
        })
    }

    /// Searches these partitions on one node.
    ///
    /// Fails with `Some(raft_log_index)` if that node knows a newer assignment of partitions to
    /// nodes. The caller must then wait for the local Raft log to be applied up to that index
    /// before it retries. Any other failure gives `None`.
    async fn search_node(
        &self,
        view: &View,
        node: NodeId,
        partitions: Partitions,
    ) -> Result<IndexResponse, Option<u64>> {
        let request = IndexRequest::Search(SearchRequest {
            partitions,
            ..self.search.clone()
        });
        let cluster = &self.indexes.cluster;
        let layout_version = view.state.layout.version;
        let timeout =
            Duration::from_millis(self.remaining_ms().min(time::millis(PEER_ROWS_TIMEOUT)));

        let (response, raft_log_index) = if node == cluster.identity.node {
            (
                self.indexes.handle_request(layout_version, request).await,
                0,
            )
        } else {
            let frame = RequestFrame {
                epoch: layout_version,
                view_index: view.index,
                ..cluster.request_frame(Request::Index(Box::new(request)), timeout)
            };
            // `Lane::Foreground` is the channel to the peer for requests that a client waits for.
            let reply = cluster
                .send_request(node, Lane::Foreground, frame.encode(), timeout)
                .await
                .map_err(|_no_response| None)?;
            (reply.response, reply.view_index)
        };

        if let Response::Index(response) = response {
            Ok(*response)
        } else if response == Response::Refused(RefusalReason::StaleEpoch) {
            Err(Some(raft_log_index))
        } else {
            Err(None)
        }
    }
}
