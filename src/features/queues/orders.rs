//! Lists the jobs of a group and the dead jobs of a queue, and retries, drops or cancels them.

use futures_util::future::try_join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::view::{JobView, Jobs};
use super::{Queue, Queues, check_access, unreadable};
use crate::indexes::query::Query;
use ringfort_base::codec;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::Command;
use ringfort_proto::control::rejection::Reason;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::queue::id::JobId;
use ringfort_proto::queue::row::Row;
use ringfort_proto::queue::step::{Order, Reply, Step, Which};
use ringfort_proto::queue::{DIED, options};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

pub const PAGE_GROUPS_MAX: usize = 100;

/// Exactly one of the three.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct JobSelection {
    pub id: Option<String>,
    pub group: Option<String>,
    /// Not for `cancel`.
    pub all: bool,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct JobsChanged {
    pub jobs: usize,
    /// They stay dead, because their group is full.
    pub left: usize,
}

fn row_of(value: Option<&Sibling>) -> Result<Row, NodeError> {
    value
        .and_then(|it| it.live(0))
        .map_or(Some(Row::default()), |(_, body)| Row::decode(&body.0))
        .ok_or_else(unreadable)
}

fn invalid(why: &str) -> NodeError {
    Reason::Invalid.because(why).into()
}

impl JobSelection {
    /// The group that it needs access to, and its key with the jobs there. No key stands for all.
    fn parse(self, order: Order) -> Result<(Option<String>, Option<String>, Which), NodeError> {
        match (self.id, self.group, self.all) {
            (Some(id), None, false) => {
                let id = JobId::parse(&id).ok_or_else(|| invalid("id: this is not the id of a job"))?;
                Ok((id.group().map(str::to_owned), Some(id.key), Which::One(id.job)))
            }
            (None, Some(group), false) => {
                options::check_group(&group)?;
                Ok((Some(group.clone()), Some(group), Which::All))
            }
            _ if order == Order::Cancel => {
                Err(invalid("give either `id` or `group`; to cancel all jobs, remove the bucket"))
            }
            (None, None, true) => Ok((None, None, Which::All)),
            _ => Err(invalid("give exactly one of `id`, `group` and `all`")),
        }
    }
}

impl Queues {
    pub async fn jobs_of(&self, queue: &Queue, group: &str) -> Result<Jobs, NodeError> {
        options::check_group(group)?;
        let mut row = row_of(self.keys.strong().read(&queue.key(group)?).await?.as_ref())?;
        row.advance(self.cluster.time_ms());
        let states: Vec<_> = row.states().collect();
        let all = row.jobs.into_iter().chain(row.dead).enumerate();
        Ok(Jobs {
            jobs: all.map(|(at, job)| JobView::of_stored(group, job, states.get(at).copied())).collect(),
            next: None,
        })
    }

    pub async fn is_dead(&self, queue: &Queue, id: &str) -> Result<bool, NodeError> {
        let id = JobId::parse(id).ok_or_else(unreadable)?;
        let row = row_of(self.keys.strong().read(&queue.key(&id.key)?).await?.as_ref())?;
        Ok(row.dead.iter().any(|job| job.id == id.job))
    }

    /// The dead jobs of so many groups, the latest first.
    pub async fn dead(&self, queue: &Queue, after: Option<&str>, limit: usize) -> Result<Jobs, NodeError> {
        let cursor = |text| codec::from_base64url(text).ok_or_else(|| invalid("after: give the `next` of a page"));
        let after = after.filter(|text| !text.is_empty()).map(cursor).transpose()?;
        let query =
            Query { index: DIED.to_owned(), after, reverse: true, limit, with_values: true, ..Query::default() };
        let found = self.indexes.query(&queue.name, &query).await?;
        let mut jobs = Vec::new();
        for (listed, object) in &found.rows {
            let dead = row_of(object.as_ref().and_then(|object| object.live(0).next()))?.dead;
            jobs.extend(
                dead.into_iter().rev().map(|job| JobView::of_stored(&String::from_utf8_lossy(&listed.key), job, None)),
            );
        }
        Ok(Jobs { jobs, next: found.next.map(|next| codec::base64url(&next)) })
    }

    pub async fn order(
        &self,
        caller: &Caller,
        name: &str,
        order: Order,
        selection: JobSelection,
    ) -> Result<JobsChanged, NodeError> {
        let (group, key, which) = selection.parse(order)?;
        check_access(caller, Need::Data, name, group.as_deref())?;
        let queue = self.named(name).await?;
        // A program cancels jobs as often as it puts them, which the audit cannot hold. A group's name may be personal data.
        if order != Order::Cancel && !caller.is_app() || caller.session.is_some() {
            let does = match order {
                Order::Retry => "retries dead jobs",
                Order::Drop => "drops dead jobs",
                Order::Cancel => "cancels jobs",
            };
            let extent = match which {
                Which::One(job) => format!("job {}", String::from(job)),
                Which::All => key.as_ref().map_or("all", |_| "one group").to_owned(),
            };
            self.control.order_in_words(caller, format!("{does} of bucket `{name}`: {extent}"), Command::Note).await?;
        }
        let mut changed = JobsChanged::default();
        if let Some(key) = key {
            return self.order_keys(&queue, &[key], (order, which), &mut changed).await.map(|()| changed);
        }
        // Backwards, so that it does not meet the jobs again that die of this retry.
        let mut query = Query { index: DIED.to_owned(), reverse: true, limit: PAGE_GROUPS_MAX, ..Query::default() };
        loop {
            let page = async {
                let found = self.indexes.query(name, &query).await?;
                let keys: Vec<_> =
                    found.rows.iter().map(|(it, _)| String::from_utf8_lossy(&it.key).into_owned()).collect();
                self.order_keys(&queue, &keys, (order, which), &mut changed).await.map(|()| found.next)
            };
            match Box::pin(page).await {
                Ok(None) => return Ok(changed),
                Ok(next) => query.after = next,
                Err(_a_part_may_be_done) => return Err(NodeError::OutcomeUnknown { acked_by: Vec::new() }),
            }
        }
    }

    async fn order_keys(
        &self,
        queue: &Queue,
        keys: &[String],
        (order, which): (Order, Which),
        changed: &mut JobsChanged,
    ) -> Result<(), NodeError> {
        let step = |key| async move { self.step(&queue.key(key)?, Step::Order(order, which)).await };
        for reply in try_join_all(keys.iter().map(String::as_str).map(step)).await? {
            let Reply::Ordered { jobs, left } = reply else { return Err(NodeError::Unknown) };
            changed.jobs += jobs;
            changed.left += left;
        }
        Ok(())
    }
}
