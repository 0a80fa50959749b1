//! Fetches the primary's increments on the standby: stages each, commits it, and merges it. Any node
//! can do so at any time, because a commit is refused if another has come first.

use std::time::Duration;

use super::INTERVAL;
use super::StandbyService;
use super::connection::Connection;
use super::pages::{STAGED_PAGE_TTL, decode_objects};
use super::transfer::TRANSFER_IDLE_MAX;
use crate::dialer::unexpected_response_error;
use ringfort_base::codec::Blob;
use ringfort_base::limits::CONTROL_COMMAND_BYTES_MAX;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::kv::key::Key;
use ringfort_proto::site::exchange::skew_ms;
use ringfort_proto::standby::exchange::{Begin, Call, FirstPage, Page, Reply, TransferEnd};
use ringfort_proto::standby::{Commit, FollowPosition, Follower, Pages, Report, StandbyCommand};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker::Wake;

const MERGE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A merge fails after this many attempts that have confirmed nothing.
const FRUITLESS_MERGES_MAX: u32 = 25;
const PAGE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The deletion of the pages that broken transfers have left behind.
#[derive(Default)]
pub(super) enum Sweep {
    #[default]
    Due,
    /// Once a later transfer is committed and merged, none of these parts can be needed.
    Listed(Vec<Key>),
    Done,
}

impl StandbyService {
    /// One round of the worker on the node that drives the standby.
    pub(super) async fn follow(
        &self,
        connection: &mut Connection,
        sweep: &mut Sweep,
    ) -> Result<Wake, NodeError> {
        let started_at = time::mono();

        // A sweep that fails must not hold up the data. It is repeated in the next round.
        if matches!(sweep, Sweep::Due) {
            let parts = self.list_staged_parts().await;
            *sweep = parts.map_or(Sweep::Due, Sweep::Listed);
        }
        let result = Box::pin(self.follow_once(connection)).await;
        match (&*sweep, &result) {
            (Sweep::Done, Err(_)) => *sweep = Sweep::Due,
            (Sweep::Listed(parts), Ok(_)) => {
                let deletion = self.delete_parts(parts).await;
                *sweep = deletion.map_or(Sweep::Due, |()| Sweep::Done);
            }
            (Sweep::Due, _) | (Sweep::Done, Ok(_)) | (Sweep::Listed(_), Err(_)) => {}
        }
        let follower = result?;

        let pause = match follower.moment_ms {
            Some(_) => INTERVAL,
            None => Duration::ZERO,
        };
        Ok(Wake::After(pause.saturating_sub(started_at.elapsed())))
    }

    /// The standby's progress, as of a moment after this call began.
    pub(super) async fn current_follower(&self) -> Result<Follower, NodeError> {
        self.control.raft.catch_up().await?;
        let follower = self.control.state().sections.standby.follower().cloned();
        follower.ok_or_else(|| {
            NodeError::conflict("this site is not the standby; `ringfort standby` shows its role")
        })
    }

    /// Fetches and merges one transfer. Returns the progress after it.
    pub(super) async fn follow_once(
        &self,
        connection: &mut Connection,
    ) -> Result<Follower, NodeError> {
        let _guard = self.follow_lock.lock().await;
        let follower = self.merge_last_commit().await?;
        self.disk.check_accepts_writes()?;

        let mut pages = Pages {
            id: random_u64(),
            count: 0,
        };
        let commit = match self.stage_transfer(connection, &follower, &mut pages).await {
            Ok(commit) => commit,
            Err(error) => {
                self.delete_pages(pages).await;
                return Err(error);
            }
        };

        // After any other error, the commit may still take effect, and need its pages.
        let result = self.propose(StandbyCommand::Commit(Box::new(commit))).await;
        if let Err(NodeError::Control(_refusal)) = &result {
            self.delete_pages(pages).await;
        }
        result?;
        self.merge_last_commit().await
    }

    async fn stage_transfer(
        &self,
        connection: &mut Connection,
        follower: &Follower,
        pages: &mut Pages,
    ) -> Result<Commit, NodeError> {
        let transfer_id = pages.id;
        let begin = Begin {
            transfer_id,
            position: follower.position.clone(),
            report: Report {
                moment_ms: follower.moment_ms,
                obstacles: follower.obstacles.clone(),
                level: self.control.state().level(),
            },
            state_digest: follower.state_digest,
        };
        let sent_at_ms = WallTime::now().as_millis();
        let Reply::FirstPage(first_page) = self.call(connection, Call::Begin(begin)).await? else {
            return Err(unexpected_response_error());
        };
        // The catch-up after an outage can take minutes, in which the outage must not be reported.
        *self.last_error.lock() = None;

        let FirstPage {
            state,
            requirements,
            page,
        } = *first_page;
        let skew_ms = skew_ms(
            sent_at_ms,
            WallTime::now().as_millis(),
            page.objects.wall_ms,
        );
        let mut commit = Commit {
            revision: follower.revision,
            pages: *pages,
            state_digest: state.as_ref().map(|(digest, _)| *digest),
            position: follower.position.clone(),
            moment_ms: None,
            switch_id: None,
            obstacles: Box::pin(self.prepare_for(connection, &requirements, skew_ms)).await?,
        };

        // The staging bucket comes with the primary's state, so the first commit has only that.
        if self.control.state().staging_bucket_id().is_some() {
            let end = self.stage_pages(connection, page, pages).await?;
            if matches!(follower.position, FollowPosition::Changes(_)) {
                (commit.moment_ms, commit.switch_id) = (Some(end.moment_ms), end.switch_id);
            }
            commit.position = follower.position.advanced(end.cursor, end.resume_after);
            commit.pages = *pages;
        }

        if let Some((_, Blob(state))) = state {
            for (number, part) in (0..).zip(state.chunks(CONTROL_COMMAND_BYTES_MAX / 2)) {
                let bytes = Blob(state.slice_ref(part));
                self.propose(StandbyCommand::AddStatePart {
                    transfer_id,
                    number,
                    bytes,
                })
                .await?;
            }
        }
        Ok(commit)
    }

    /// Stages `page`, and all pages after it.
    async fn stage_pages(
        &self,
        connection: &mut Connection,
        mut page: Box<Page>,
        pages: &mut Pages,
    ) -> Result<TransferEnd, NodeError> {
        let transfer_id = pages.id;
        let mut number = 0;
        loop {
            // The page's age must not include the difference between the sites' clocks.
            page.objects.wall_ms = WallTime::now().as_millis();
            let stage = async {
                if page.objects.entries.is_empty() {
                    return Ok(());
                }
                self.append_page(pages, &page.objects, Some(STAGED_PAGE_TTL))
                    .await
            };
            if let Some(end) = page.end.clone() {
                return stage.await.map(|()| end);
            }

            number += 1;
            let fetch = self.fetch_page(connection, transfer_id, number);
            let (staged, next_page) = tokio::join!(stage, fetch);
            staged?;
            page = next_page?;
        }
    }

    /// Retries while the primary keeps the transfer, so that a long one outlasts a broken connection.
    async fn fetch_page(
        &self,
        connection: &mut Connection,
        transfer_id: u64,
        number: u32,
    ) -> Result<Box<Page>, NodeError> {
        let started_at = time::mono();
        loop {
            let call = Call::Page {
                transfer_id,
                number,
            };
            // Only the machine that has begun the transfer holds it.
            connection.prefer_last_machine();
            match self.call(connection, call).await {
                Ok(Reply::Page(page)) => return Ok(page),
                Ok(_) => return Err(unexpected_response_error()),
                Err(NodeError::SecondSiteFailed(_))
                    if connection.is_broken() && started_at.elapsed() < TRANSFER_IDLE_MAX =>
                {
                    tokio::time::sleep(PAGE_RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Merges the pages of the last commit, unless that is done. Returns the progress after it.
    pub(super) async fn merge_last_commit(&self) -> Result<Follower, NodeError> {
        let follower = self.current_follower().await?;
        let Some(pages) = follower.unmerged else {
            return Ok(follower);
        };

        for page_number in 0..pages.count {
            if let Err(error) = self.merge_page(pages, page_number).await {
                // Another node may have finished first, and deleted the pages.
                let follower = self.current_follower().await?;
                return if follower.unmerged.is_none() {
                    Ok(follower)
                } else {
                    Err(error)
                };
            }
        }

        self.propose(StandbyCommand::Merged {
            revision: follower.revision,
        })
        .await?;
        self.delete_pages(pages).await;
        Ok(Follower {
            unmerged: None,
            ..follower
        })
    }

    async fn merge_page(&self, pages: Pages, page_number: u32) -> Result<(), NodeError> {
        let mut changes = decode_objects(&self.read_page(pages, page_number).await?)?;
        let mut fruitless_count = 0;
        loop {
            // While these pages are the last commit, no later deletion can have been purged.
            let purge_floors = self.purge_floors();
            if self.current_follower().await?.unmerged != Some(pages) {
                return Err(NodeError::Busy);
            }

            let count_before = changes.len();
            changes = self.merge_objects(changes, &purge_floors).await;
            if changes.is_empty() {
                return Ok(());
            }

            fruitless_count = if changes.len() < count_before {
                0
            } else {
                fruitless_count + 1
            };
            if fruitless_count == FRUITLESS_MERGES_MAX {
                return Err(NodeError::conflict(
                    "too few of this site's machines accept the primary's data; start or remove those that are down",
                ));
            }
            tokio::time::sleep(MERGE_RETRY_DELAY).await;
        }
    }
}
