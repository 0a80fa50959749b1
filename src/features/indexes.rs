//! Manages secondary indexes on JSON fields. This module defines indexes and reports each node's
//! build progress. It also serves search requests for this node's part of an index. [`query`] runs
//! queries across the cluster, and `proto::kv::index` explains the protocol.

pub mod query;
mod trial;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::kv_requests::all_keys;
use ringfort_base::api_enum;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{PARTITIONS, REPLICA_RESPONSE_TIMEOUT};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::members::Member;
use ringfort_proto::control::schemas::SchemaCommand;
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::index::{Definition, Index, IndexRequest, IndexResponse, SearchRequest};
use ringfort_proto::kv::rows::Partitions;
use ringfort_proto::message::{RefusalReason, Request, Response};
use ringfort_runtime::join::join_all;
use ringfort_store::partition::open::DiskStore;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use ringfort_base::shared::Shared;
use ringfort_kv::Keys;
use ringfort_kv::list::Bounds;
use ringfort_kv::list::here::has_partition_moved;
use ringfort_proto::control::schemas::Schemas;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::PeerError;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};

/// A new index is tested on the values of this many keys. The test warns about values that the
/// index would leave out.
const TEST_SAMPLE_KEYS: usize = 200;

/// One machine's build progress: the built partitions of each index, and any error that blocks the
/// build.
type BuildProgress = (Vec<Partitions>, Option<String>);

pub struct Indexes {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    kv: Keys,
    store: Arc<DiskStore>,
    permits: Arc<Permits>,
    query_count: AtomicU64,
    failed_query_count: AtomicU64,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Index")]
pub struct IndexView {
    pub name: String,
    #[serde(flatten)]
    pub definition: Definition,
    /// `ready` once each machine that responds has built the index, and `building` until then.
    pub state: IndexState,
    /// The build progress of the slowest machine that responds.
    pub percent: usize,
    pub machines: Vec<MachineView>,
    /// Warnings about values that the index leaves out. This field appears only in the response to
    /// the request that defines the index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

api_enum! {
    pub enum IndexState {
        Ready = "ready",
        Building = "building",
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "IndexProgress")]
pub struct MachineView {
    pub name: String,
    /// How much of the index the machine has built, or null if it does not respond.
    pub percent: Option<usize>,
    pub error: Option<String>,
}

/// The result of creating or replacing an index.
#[derive(Debug, Clone)]
pub struct PutIndexOutcome {
    pub is_new: bool,
    /// Warnings about values that the index leaves out, based on a sample of the bucket's first
    /// keys.
    pub warnings: Vec<String>,
}

impl Indexes {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            store: runtime.store.clone(),
            permits: runtime.permits.clone(),
            query_count: AtomicU64::new(0),
            failed_query_count: AtomicU64::new(0),
        }
    }

    /// Creates or replaces an index. The machines build it afterwards.
    pub async fn put(
        &self,
        caller: &Caller,
        bucket: &str,
        name: &str,
        definition: Definition,
    ) -> Result<PutIndexOutcome, NodeError> {
        self.control.view_with_bucket(bucket).await?;

        let sample_result = self.sample_values(bucket).await;
        let definition =
            trial::resolve_dotted_field(definition, sample_result.as_deref().unwrap_or_default());
        let mut warnings = trial::unindexed_value_warnings(
            &definition,
            sample_result.as_deref().unwrap_or_default(),
        );
        if let Err(error) = sample_result {
            warnings.push(format!(
                "the index was not tried on the bucket's values: {error}"
            ));
        }

        let command = SchemaCommand::PutIndex {
            bucket: bucket.to_owned(),
            name: name.to_owned(),
            index: definition,
        };
        let is_new = self
            .control
            .submit(caller, Command::Schema(command))
            .await?
            == Applied::Created;
        Ok(PutIndexOutcome { is_new, warnings })
    }

    /// Returns the values of the bucket's first `TEST_SAMPLE_KEYS` keys.
    async fn sample_values(&self, bucket: &str) -> Result<Vec<Vec<u8>>, NodeError> {
        let page = self
            .kv
            .list_between(
                bucket,
                all_keys(),
                Bounds::default(),
                TEST_SAMPLE_KEYS,
                true,
            )
            .await?;

        let siblings = page
            .rows
            .iter()
            .filter_map(|(_, object)| object.as_ref())
            .flat_map(|object| &object.siblings);
        Ok(siblings
            .filter_map(|sibling| Some(sibling.live_value(0)?.1.0.to_vec()))
            .collect())
    }

    pub async fn remove(&self, caller: &Caller, bucket: &str, name: &str) -> Result<(), NodeError> {
        self.find_index(bucket, name).await?;
        let command = SchemaCommand::RemoveIndex {
            bucket: bucket.to_owned(),
            name: name.to_owned(),
        };
        self.control
            .submit(caller, Command::Schema(command))
            .await
            .map(drop)
    }

    /// Returns an index's bucket and definition. Refreshes this node's copy of the cluster
    /// configuration if the index is missing, because another node may have just created it.
    async fn find_index(
        &self,
        bucket: &str,
        name: &str,
    ) -> Result<(Bucket, Definition), NodeError> {
        let bucket = self
            .control
            .view_with_bucket(bucket)
            .await?
            .value_bucket(bucket)?
            .clone();
        let local_definition = || {
            self.control
                .state()
                .schema(bucket.id)
                .indexes
                .get(name)
                .cloned()
        };

        if local_definition().is_none() {
            self.control.catch_up_if_possible().await;
        }
        let definition =
            local_definition().ok_or_else(|| NodeError::not_found("index", name.escape_debug()))?;
        Ok((bucket, definition))
    }

    pub async fn view(&self, bucket: &str, name: &str) -> Result<IndexView, NodeError> {
        self.find_index(bucket, name).await?;
        let view = self
            .views(bucket)
            .await?
            .into_iter()
            .find(|view| view.name == name);
        view.ok_or_else(|| NodeError::not_found("index", name))
    }

    /// The indexes of a bucket, with the progress of each machine.
    pub async fn views(&self, bucket: &str) -> Result<Vec<IndexView>, NodeError> {
        let bucket_id = self.control.find_bucket(bucket).await?.id;
        let state = self.control.state();
        let definitions = &state.schema(bucket_id).indexes;
        let indexes: Vec<Index> = definitions
            .values()
            .map(|definition| Index::new(bucket_id, definition))
            .collect();

        let members: Vec<_> = if indexes.is_empty() {
            Vec::new()
        } else {
            state
                .members
                .keys()
                .filter_map(|node| Some((*node, state.member(*node)?)))
                .collect()
        };
        let responses = join_all(
            members
                .iter()
                .map(|(node, _)| self.fetch_build_progress(*node, indexes.clone())),
        )
        .await;

        let to_index_view = |(position, (name, definition)): (usize, (&String, &Definition))| {
            let to_machine_view =
                |((_, member), response): (&(NodeId, &Member), &Option<BuildProgress>)| {
                    MachineView {
                        name: member.name.clone(),
                        percent: response.as_ref().and_then(|(built_partitions, _)| {
                            Some(built_partitions.get(position)?.len() * 100 / PARTITIONS)
                        }),
                        error: response.as_ref().and_then(|(_, error)| error.clone()),
                    }
                };
            let machines: Vec<_> = members
                .iter()
                .zip(&responses)
                .map(to_machine_view)
                .collect();

            let percent = machines
                .iter()
                .filter_map(|machine| machine.percent)
                .min()
                .unwrap_or(0);
            let state = if percent == 100 {
                IndexState::Ready
            } else {
                IndexState::Building
            };
            IndexView {
                name: name.clone(),
                definition: definition.clone(),
                state,
                percent,
                machines,
                warnings: Vec::new(),
            }
        };
        Ok(definitions.iter().enumerate().map(to_index_view).collect())
    }

    async fn fetch_build_progress(
        &self,
        node: NodeId,
        indexes: Vec<Index>,
    ) -> Option<BuildProgress> {
        let request = IndexRequest::Progress(indexes);
        let response = if node == self.cluster.identity.node {
            self.handle_request(0, request).await
        } else if self.cluster.is_up(node) {
            self.cluster
                .request(
                    node,
                    Request::Index(Box::new(request)),
                    REPLICA_RESPONSE_TIMEOUT,
                )
                .await?
        } else {
            return None;
        };

        let Response::Index(response) = response else {
            return None;
        };
        if let IndexResponse::Progress(built_partitions, error) = *response {
            Some((built_partitions, error))
        } else {
            None
        }
    }

    /// Handles an index request. `layout_version` is the version of the partition layout (the
    /// assignment of partitions to nodes) that the sender knows.
    pub async fn handle_request(&self, layout_version: u64, request: IndexRequest) -> Response {
        let field_indexes = self.store.field_indexes();
        let response = match request {
            IndexRequest::Search(search) => self.search(layout_version, search).await,
            IndexRequest::Progress(indexes) => Ok(IndexResponse::Progress(
                indexes
                    .iter()
                    .map(|index| field_indexes.built_partitions(index))
                    .collect(),
                field_indexes.failure(),
            )),
        };
        match response {
            Ok(response) => Response::Index(Box::new(response)),
            Err(refusal) => Response::Refused(refusal),
        }
    }

    async fn search(
        &self,
        layout_version: u64,
        search: SearchRequest,
    ) -> Result<IndexResponse, RefusalReason> {
        let view = self.control.view();
        let local_node = self.cluster.identity.node;
        let partitions = search.partitions;
        let bucket = view
            .bucket_info(search.index.bucket)
            .ok_or(RefusalReason::Unavailable)?;
        if !self.cluster.is_serving() {
            return Err(RefusalReason::Unavailable);
        }

        let is_unowned = |partition: &PartitionId| {
            !view
                .assignment(*partition)
                .read_quorum(bucket.replication)
                .owners
                .contains(&local_node)
        };
        let unowned_partitions: Partitions = partitions.iter().filter(is_unowned).collect();
        let response = if unowned_partitions.is_empty() {
            let permit = self
                .permits
                .wait_for_peer_rows_permit()
                .await
                .map_err(|_busy| RefusalReason::Unavailable)?;
            let kv = self.kv.clone();
            let store = Arc::clone(&self.store);
            let search_task = worker::run_blocking("searching an index", move || {
                let _permit = permit;
                kv.wait_for_index_to_catch_up()
                    .map(|()| store.search_field_index(&search))
            });
            search_task
                .await
                .map_err(|error| PeerError::from(error).into_refusal())?
        } else {
            IndexResponse::Unavailable(unowned_partitions)
        };

        // If a partition has been reassigned since `layout_version`, this node may have deleted its
        // rows during the search. The result could then be incomplete.
        if has_partition_moved(&self.control.view(), layout_version, partitions) {
            Err(RefusalReason::StaleEpoch)
        } else {
            Ok(response)
        }
    }

    /// Returns the total number of indexes, and the number that this machine has not finished
    /// building.
    fn total_and_unbuilt_counts(&self) -> (u64, u64) {
        let is_unbuilt =
            |index: &Index| self.store.field_indexes().built_partitions(index) != Partitions::ALL;
        self.control
            .state()
            .indexes()
            .fold((0, 0), |(total, unbuilt), index| {
                (total + 1, unbuilt + u64::from(is_unbuilt(&index)))
            })
    }

    fn build_failure_finding(&self, this_machine: Subject) -> Option<Finding> {
        let cause = format!(
            "The indexes on fields are incomplete: {}. Queries need the other machines.",
            self.store.field_indexes().failure()?
        );
        let remedy = "Check the disk and its free space. The machine tries again every 10 s; `ringfort index ls BUCKET` shows how far it is.";
        Some(Finding::new(
            Code::IndexFailing,
            this_machine,
            cause,
            remedy,
        ))
    }
}

impl Subsystem for Indexes {
    fn gauges(&self) -> Vec<Gauge> {
        let gauge = |name, help, value| Gauge { name, help, value };
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        vec![
            gauge(
                "ringfort_indexes_building",
                "Indexes on fields that this machine has not built yet.",
                self.total_and_unbuilt_counts().1,
            ),
            gauge(
                "ringfort_indexes_bytes",
                "Disk space of this machine's indexes on fields.",
                self.store.field_indexes().disk_bytes(),
            ),
            gauge(
                "ringfort_index_queries_total",
                "Queries by an index through this machine.",
                load(&self.query_count),
            ),
            gauge(
                "ringfort_index_failed_queries_total",
                "Those of them that got an error.",
                load(&self.failed_query_count),
            ),
        ]
    }

    fn local_findings(&self, this_machine: Subject) -> Vec<Finding> {
        self.build_failure_finding(this_machine)
            .into_iter()
            .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("indexes", async {
            let (index_count, unbuilt_count) = self.total_and_unbuilt_counts();
            let field_indexes = self.store.field_indexes();
            let [query_count, failed_query_count] = [&self.query_count, &self.failed_query_count]
                .map(|counter| counter.load(Ordering::Relaxed));
            json!({ "count": index_count, "building": unbuilt_count, "bytes": field_indexes.disk_bytes(), "queries": query_count, "failed": failed_query_count })
        }))
    }
}

/// Registers the current index definitions with the local store whenever the bucket schemas change.
impl Worker<Option<Shared<Schemas>>> for Indexes {
    const NAME: &str = "indexes";
    const STOP: Stop = Stop::Never;

    async fn work(self: &Arc<Self>, registered_schemas: &mut Option<Shared<Schemas>>) -> Wake {
        let state = self.control.state();
        if registered_schemas.as_ref() != Some(&state.sections.schemas) {
            self.store.set_field_indexes(state.indexes().collect());
            *registered_schemas = Some(state.sections.schemas.clone());
        }
        Wake::ControlChange
    }
}
