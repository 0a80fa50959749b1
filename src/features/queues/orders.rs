//! Lists the jobs of a group and the dead jobs of a queue, and retries, drops or cancels them.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::view::{JobView, Jobs};
use super::{Queue, Queues, check_access, unreadable};
use crate::indexes::query::Query;
use ringfort_base::codec;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::rejection::Reason;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::queue::id::JobId;
use ringfort_proto::queue::row::Row;
use ringfort_proto::queue::step::{Order, Step, Which};
use ringfort_proto::queue::{DIED, archive, options};
use ringfort_proto::resource::ResourceKind;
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

pub(super) fn row_of(value: Option<&Sibling>) -> Result<Row, NodeError> {
    value
        .and_then(|it| it.live(0))
        .map_or(Some(Row::default()), |(_, body)| Row::decode(&body.0))
        .ok_or_else(unreadable)
}

fn invalid(why: &str) -> NodeError {
    Reason::Invalid.because(why).into()
}

impl JobsChanged {
    fn add(&mut self, more: &Self) {
        self.jobs += more.jobs;
        self.left += more.left;
    }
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
        row.advance_to(self.cluster.time_or_own());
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
        Ok(row.dead.iter().any(|job| job.id == id.job) || self.archived(queue, &id).await?.is_some())
    }

    /// The dead jobs of so many rows, the latest first.
    pub async fn dead(&self, queue: &Queue, after: Option<&str>, limit: usize) -> Result<Jobs, NodeError> {
        let cursor = |text| codec::from_base64url(text).ok_or_else(|| invalid("after: give the `next` of a page"));
        let after = after.filter(|text| !text.is_empty()).map(cursor).transpose()?;
        let query =
            Query { index: DIED.to_owned(), after, reverse: true, limit, with_values: true, ..Query::default() };
        let found = self.indexes.query(&queue.name, &query).await?;
        let mut jobs = Vec::new();
        for (listed, object) in &found.rows {
            let dead = row_of(object.as_ref().and_then(|object| object.live(0).next()))?.dead;
            let key = String::from_utf8_lossy(&listed.key);
            let key = archive::group_of(&key).unwrap_or(&key);
            jobs.extend(dead.into_iter().rev().map(|job| JobView::of_stored(key, job, None)));
        }

        // A job is in two rows while it moves to the archive.
        let mut seen = BTreeSet::new();
        jobs.retain(|job| seen.insert(job.id.clone()));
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
            let (action, does) = match order {
                Order::Retry => (AuditAction::WriteData, "retries dead jobs"),
                Order::Drop => (AuditAction::DeleteData, "drops dead jobs"),
                Order::Cancel => (AuditAction::DeleteData, "cancels jobs"),
            };
            let extent = match which {
                Which::One(job) => format!("job {}", String::from(job)),
                Which::All => key.as_ref().map_or("all", |_| "one group").to_owned(),
            };
            self.control
                .note(caller, action.on(ResourceKind::Bucket, name), format!("{does} of bucket `{name}`: {extent}"))
                .await?;
        }

        let outcome = match key {
            Some(key) => Box::pin(self.order_with_archive(&queue, &key, order, which)).await,
            None => Box::pin(self.order_all(&queue, order)).await,
        };
        match outcome {
            // These take several steps, so a part may be done.
            Err(error) if order != Order::Cancel && !matches!(error, NodeError::Corrupt { .. }) => {
                Err(NodeError::OutcomeUnknown { acked_by: Vec::new() })
            }
            outcome => outcome,
        }
    }

    async fn order_all(&self, queue: &Queue, order: Order) -> Result<JobsChanged, NodeError> {
        let mut changed = JobsChanged::default();
        let with_archive = self.groups_in_archive(queue).await?;
        for group in &with_archive {
            changed.add(&self.order_with_archive(queue, group, order, Which::All).await?);
        }

        // Backwards, so that it does not meet the jobs again that die of this retry.
        let mut query = Query { index: DIED.to_owned(), reverse: true, limit: PAGE_GROUPS_MAX, ..Query::default() };
        loop {
            let found = self.indexes.query(&queue.name, &query).await?;
            let mut keys: Vec<_> =
                found.rows.iter().map(|(it, _)| String::from_utf8_lossy(&it.key).into_owned()).collect();
            keys.retain(|key| !with_archive.contains(key) && archive::group_of(key).is_none());

            let steps = keys.iter().map(|key| self.order_step(queue, key, Step::Order(order, Which::All)));
            try_join_all(steps).await?.iter().for_each(|more| changed.add(more));
            query.after = found.next;
            if query.after.is_none() {
                return Ok(changed);
            }
        }
    }
}
