//! Fetches the primary's increments on the standby: stages each, commits it, and merges it. Any node
//! can do so at any time, because a commit is refused if another has come first.

use std::time::Duration;

use super::StandbyService;
use super::connection::Connection;
use super::pages::{STAGED_PAGE_TTL, decode_objects};
use crate::dialer::unexpected_response_error;
use ringfort_base::codec::Blob;
use ringfort_base::limits::CONTROL_COMMAND_BYTES_MAX;
use ringfort_proto::standby::exchange::{Begin, Call, FirstPage, Page, Reply, TransferEnd};
use ringfort_proto::standby::{Commit, FollowPosition, Follower, Pages, Report, StandbyCommand};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;

const MERGE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A merge fails after this many attempts that have confirmed nothing.
const FRUITLESS_MERGES_MAX: u32 = 25;

impl StandbyService {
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
        let Reply::FirstPage(first_page) = self.call(connection, Call::Begin(begin)).await? else {
            return Err(unexpected_response_error());
        };
        let FirstPage {
            state,
            requirements,
            page,
        } = *first_page;
        let mut commit = Commit {
            revision: follower.revision,
            pages: *pages,
            state_digest: state.as_ref().map(|(digest, _)| *digest),
            position: follower.position.clone(),
            moment_ms: None,
            switch_id: None,
            obstacles: Box::pin(self.prepare_for(connection, &requirements)).await?,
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
            let call = Call::Page {
                transfer_id,
                number,
            };
            let (staged, reply) = tokio::join!(stage, self.call(connection, call));
            staged?;
            let Reply::Page(next_page) = reply? else {
                return Err(unexpected_response_error());
            };
            page = next_page;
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
