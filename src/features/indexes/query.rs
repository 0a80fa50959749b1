//! Finds keys by an index. Each round asks a read quorum of every partition for candidates, and
//! then reads those.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{OPERATION_BUDGET, ROWS_BUDGET};
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_proto::kv::index::{
    self, Candidates, Index, IndexRequest, IndexResponse, Search, Selection, Type,
};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::{self, Partitions, TooFew, Way};
use ringfort_proto::message::{Request, RequestFrame, Response, Why};
use ringfort_runtime::join::join_all;

use super::Indexes;
use ringfort_kv::list::walk::classes;
use ringfort_kv::list::{Found, Listed};
use ringfort_runtime::cluster::view::{Lane, View, rule};
use ringfort_runtime::error::NodeError;

/// Candidates that are read at a time.
const AT_ONCE: usize = 32;
/// A small index is built within this time, so a query waits for it.
const BUILD_WAIT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);
/// A page that is not full by then ends early.
const PAGE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Default)]
pub struct Query {
    pub index: String,
    pub equals: Option<String>,
    pub starts: Option<String>,
    pub from: Option<String>,
    pub before: Option<String>,
    /// The prefix of the keys.
    pub prefix: Vec<u8>,
    /// [`Found::next`] of the previous page.
    pub after: Option<Vec<u8>>,
    pub reverse: bool,
    pub limit: usize,
    pub with_values: bool,
}

impl Query {
    fn selection(&self, of_type: Type) -> Result<Selection, NodeError> {
        let value = |field, text: &Option<String>| {
            let reason = || format!("index `{}` holds numbers, and this is none", self.index);
            text.as_ref()
                .map(|text| {
                    of_type.value(text).ok_or_else(|| NodeError::OutOfRange {
                        field,
                        reason: reason(),
                    })
                })
                .transpose()
        };
        if self.starts.is_some() && of_type != Type::Text {
            let reason = format!(
                "index `{}` holds numbers; use `from` and `before`",
                self.index
            );
            return Err(NodeError::OutOfRange {
                field: "starts",
                reason,
            });
        }
        Ok(Selection {
            equals: value("equals", &self.equals)?,
            starts: value("starts", &self.starts)?,
            from: value("from", &self.from)?,
            before: value("before", &self.before)?,
            prefix: self.prefix.clone(),
        })
    }
}

struct Run<'r> {
    indexes: &'r Indexes,
    query: &'r Query,
    selection: Selection,
    /// The remaining search. Each request sets its own partitions.
    search: Search,
    began: SteadyTime,
    /// The partitions that each owner could not serve.
    without: BTreeMap<NodeId, Partitions>,
    is_building: bool,
}

impl Indexes {
    /// A page of the keys whose field matches, in the order of their values. It fails instead of
    /// leaving keys out.
    pub async fn query(&self, bucket: &str, query: &Query) -> Result<Found, NodeError> {
        // The index of `device.model` is called `device_model` by default.
        let of_field = ringfort_proto::control::schemas::name_for(&query.index);
        let (bucket, definition) = match self.find(bucket, &query.index).await {
            Err(missing @ NodeError::NotFound { .. }) if of_field != query.index => self
                .find(bucket, &of_field)
                .await
                .map_err(|_also_missing| missing)?,
            found => found?,
        };
        let selection = query.selection(definition.of_type)?;
        let mut span = selection.span(if query.reverse {
            Way::Back
        } else {
            Way::Forward
        });
        query.after.iter().for_each(|after| span.pass(after));
        // One extra row shows whether there is another page.
        let prefix = Blob(query.prefix.clone().into());
        let limit = u32::try_from(query.limit + 1).unwrap_or(u32::MAX);
        let search = Search {
            index: Index::new(bucket.id, &definition),
            partitions: Partitions::ALL,
            prefix,
            span,
            limit,
        };
        let _turn = self.permits.wait_for_list_permit().await?;
        let run = Run {
            indexes: self,
            query,
            selection,
            search,
            began: SteadyTime::now(),
            without: BTreeMap::new(),
            is_building: false,
        };
        let found = Box::pin(run.page()).await;
        self.queries.fetch_add(1, Ordering::Relaxed);
        self.failed_queries
            .fetch_add(found.is_err().into(), Ordering::Relaxed);
        found
    }
}

impl Run<'_> {
    fn left_ms(&self) -> u64 {
        time::millis((self.began + OPERATION_BUDGET).remaining())
    }

    async fn page(mut self) -> Result<Found, NodeError> {
        // The cursor is always a candidate. Any other position could reveal keys outside a limited
        // token's prefix.
        let mut found = Found::new(self.query.limit, self.query.with_values);
        let mut passed = None;
        loop {
            let Candidates { positions, reached } = self.candidates().await?;
            let at_once = AT_ONCE.min(self.query.limit + 1);
            let mut hits = stream::iter(positions)
                .map(|position| self.read(position))
                .buffered(at_once);
            while let Some((position, hit)) = hits.try_next().await? {
                let is_full = hit.is_some_and(|(listed, object)| !found.push(listed, object));
                if is_full || passed.is_some() && SteadyTime::now() >= self.began + PAGE_TIME {
                    found.next = if is_full {
                        passed
                    } else {
                        Some(position.0.to_vec())
                    };
                    return Ok(found);
                }
                passed = Some(position.0.to_vec());
            }
            drop(hits);
            let Some(reached) = reached else {
                return Ok(found);
            };
            if passed.is_some() && SteadyTime::now() >= self.began + PAGE_TIME {
                found.next = passed;
                return Ok(found);
            }
            self.search.span.pass(&reached.0);
        }
    }

    async fn read(
        &self,
        position: Blob,
    ) -> Result<(Blob, Option<(Listed, Arc<Object>)>), NodeError> {
        let Search { index, span, .. } = &self.search;
        let keys = &self.indexes.keys;
        let wall_ms = WallTime::now().as_millis();
        let key = Key::new(index::key_of(&position.0).unwrap_or_default().to_vec())?;
        let index_key = IndexKey::new(index.bucket, &key);
        let object = keys.read_key(&index_key, None).await?;
        let Some(mut object) = object.filter(|object| {
            self.selection
                .is_hit(index, &position.0, object, span.way, wall_ms)
        }) else {
            return Ok((position, None));
        };
        if let Some((names, strong)) = self
            .indexes
            .control
            .state()
            .strong_fields(index.bucket)
            .filter(|_| self.query.with_values)
        {
            let strong = keys.read_key(&IndexKey::new(strong.id, &key), None).await?;
            object = Arc::new(map::joined(
                Some(&object),
                strong.as_deref(),
                names,
                wall_ms,
            ));
        }
        let (size, at_ms) = object.size_and_time(wall_ms);
        Ok((
            position,
            Some((
                Listed {
                    key: key.as_bytes().to_vec(),
                    size,
                    at_ms,
                },
                object,
            )),
        ))
    }

    /// Asks other owners if one fails, and starts over if the layout has changed.
    async fn candidates(&mut self) -> Result<Candidates, NodeError> {
        while self.left_ms() > 0 {
            let view = self.indexes.control.view();
            let bucket = self.search.index.bucket;
            let known = view.bucket(bucket).ok_or(NodeError::BucketGone)?;
            let rules: Vec<_> = view
                .state
                .layout
                .assignments()
                .map(|(partition, it)| (partition, rule(it.reads(known.numbers))))
                .collect();
            let plan = match rows::plan(&rules, &classes(&self.indexes.keys, &rules), &self.without)
            {
                Ok(plan) => plan,
                Err(TooFew { there, need }) if !self.is_building => {
                    let is_alone = view.state.layout.nodes.len() == 1;
                    let gap = self
                        .indexes
                        .store
                        .gaps()
                        .all()
                        .into_iter()
                        .find_map(|gap| gap.in_bucket(bucket));
                    return Err(match gap.filter(|_| is_alone) {
                        Some(gap) => NodeError::Corrupt {
                            detail: format!("partition {} has lost keys", gap.partition()),
                        },
                        None => NodeError::TooFewOwners {
                            answered: there,
                            need,
                        },
                    });
                }
                Err(_) if SteadyTime::now() >= self.began + BUILD_WAIT => {
                    return Err(NodeError::IndexBuilding(self.query.index.clone()));
                }
                Err(_) => {
                    (self.without, self.is_building) = (BTreeMap::new(), false);
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let answers = join_all(
                plan.iter()
                    .map(|(node, partitions)| self.ask(&view, *node, *partitions)),
            )
            .await;
            let mut all = Vec::with_capacity(plan.len());
            for ((node, asked), answer) in plan.iter().zip(answers) {
                self.is_building |= matches!(answer, Ok(IndexResponse::Building(_)));
                match answer {
                    Ok(IndexResponse::Found(candidates)) => all.push(candidates),
                    Ok(IndexResponse::Building(some) | IndexResponse::Without(some))
                        if !some.common(*asked).is_empty() =>
                    {
                        self.without.entry(*node).or_default().extend(some);
                    }
                    Err(Some(ahead)) => drop(
                        self.indexes
                            .control
                            .wait_for_index(
                                ahead,
                                SteadyTime::now() + Duration::from_millis(self.left_ms()),
                            )
                            .await,
                    ),
                    Ok(_) | Err(None) => drop(self.without.insert(*node, Partitions::ALL)),
                }
            }
            if all.len() == plan.len() {
                return Ok(Candidates::join(all, self.search.span.way));
            }
        }
        Err(NodeError::TooSlow {
            budget: OPERATION_BUDGET,
        })
    }

    /// The error has the view of an owner that knows a newer layout.
    async fn ask(
        &self,
        view: &View,
        node: NodeId,
        partitions: Partitions,
    ) -> Result<IndexResponse, Option<u64>> {
        let request = IndexRequest::Search(Search {
            partitions,
            ..self.search.clone()
        });
        let cluster = &self.indexes.cluster;
        let epoch = view.state.layout.version;
        let left_ms = self.left_ms().min(time::millis(ROWS_BUDGET));
        let (response, ahead) = if node == cluster.who.node {
            (self.indexes.answer(epoch, request).await, 0)
        } else {
            let request = Request::Index(Box::new(request));
            let stamp = cluster.stamp();
            let frame = RequestFrame {
                epoch,
                view: view.index,
                steady_ms: SteadyTime::now().as_millis(),
                left_ms,
                floor: 0,
                stamp,
                request,
            };
            let answer = cluster
                .send_request(
                    node,
                    Lane::Requests,
                    frame.encode(),
                    Duration::from_millis(left_ms),
                )
                .await
                .map_err(|_silent| None)?;
            (answer.response, answer.view)
        };
        if let Response::Index(response) = response {
            Ok(*response)
        } else {
            Err((response == Response::Refused(Why::Stale)).then_some(ahead))
        }
    }
}
