//! Makes the standby the primary. A *switch* first closes the primary and fetches its last writes.
//! A *promotion* does without the primary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::StandbyService;
use super::connection::{Connection, other_site_caller};
use ringfort_base::{message, time};
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::Command;
use ringfort_proto::standby::exchange::Call;
use ringfort_proto::standby::{Commit, Pages, Pair, Role, StandbyCommand};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;

/// How long a command waits for the other site before it does without.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// A switch that has not fetched the last writes in this time opens the primary again.
const LAST_TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// A switch proposes no takeover later than this after it has closed the primary.
const SWITCH_TIME_MAX: Duration = Duration::from_secs(40);
/// A primary that has been closed for this long asks the standby to abandon the switch.
pub(super) const CLOSED_TIME_MAX: Duration = SWITCH_TIME_MAX.saturating_add(Duration::from_secs(5));
/// How often a step is tried if another node's commit overtakes it.
const ATTEMPTS_MAX: u32 = 5;

fn incomplete_copy_error() -> NodeError {
    NodeError::conflict(
        "this site has no complete copy of the primary yet; `ringfort standby` shows its progress",
    )
}

impl StandbyService {
    /// Takes over from a running primary, without losing a write.
    pub async fn switch(self: &Arc<Self>, caller: &Caller) -> Result<(), NodeError> {
        // A caller that disconnects must not leave both sites closed.
        let (this, caller) = (Arc::clone(self), caller.clone());
        let (result_tx, result) = tokio::sync::oneshot::channel();
        worker::spawn("switching sites", async move {
            let _caller_is_gone = result_tx.send(Box::pin(this.run_switch(&caller)).await);
        });
        result.await.unwrap_or(Err(NodeError::Unconfirmed))
    }

    async fn run_switch(&self, caller: &Caller) -> Result<(), NodeError> {
        let pair = self.pair()?;
        let connection = &mut self.connect(pair.remote_cluster, &pair.remote);
        if self.current_follower().await?.moment_ms.is_none() {
            return Err(incomplete_copy_error());
        }

        // Catch up while the primary still serves, so that it is closed only for a short time.
        self.follow_until(connection, None).await?;

        let (switch_id, deadline) = (random_u64(), time::mono() + SWITCH_TIME_MAX);
        let fetch_last_writes = async {
            self.call(connection, Call::Close { switch_id }).await?;
            self.follow_until(connection, Some(switch_id)).await
        };
        let timeout_error =
            || NodeError::conflict("the primary's last writes did not arrive in time");
        let result = timeout(LAST_TRANSFER_TIMEOUT, fetch_last_writes).await;
        if let Err(error) = result.unwrap_or_else(|_elapsed| Err(timeout_error())) {
            let connection = &mut self.connect(pair.remote_cluster, &pair.remote);
            return Err(
                match self.call(connection, Call::Reopen { switch_id }).await {
                    Ok(_) => error,
                    Err(_unreachable) => still_closed_error(&error),
                },
            );
        }

        // From here on, the primary stays closed, because a failed promotion may still take effect.
        self.take_over(caller, Some((switch_id, deadline)))
            .await
            .map_err(|error| still_closed_error(&error))?;
        let _repeated_by_the_worker =
            timeout(CONTACT_TIMEOUT, self.call(connection, Call::Status)).await;
        Ok(())
    }

    /// Opens this primary, which is still closed for a switch that has broken off. Only the standby
    /// knows that it has not taken over.
    pub(super) async fn reopen_after_switch(
        &self,
        connection: &mut Connection,
        switch_id: u64,
    ) -> Result<(), NodeError> {
        self.call(connection, Call::AbandonSwitch { switch_id })
            .await?;

        tracing::warn!("a switch has broken off, so this site opens again");
        let command = Command::Standby(StandbyCommand::Reopen { switch_id });
        self.control
            .submit(&other_site_caller(), command)
            .await
            .map(drop)
    }

    /// Makes a promotion for this switch fail, if one is still in flight. Fails if it has succeeded.
    pub(super) async fn abandon_switch(&self, switch_id: u64) -> Result<(), NodeError> {
        let follower = self.current_follower().await?;
        if follower.switch_id != Some(switch_id) || follower.unmerged.is_some() {
            return Ok(());
        }

        let commit = Commit {
            revision: follower.revision,
            pages: Pages { id: 0, count: 0 },
            state_digest: None,
            position: follower.position,
            moment_ms: follower.moment_ms,
            switch_id: None,
            obstacles: follower.obstacles,
        };
        self.propose(StandbyCommand::Commit(Box::new(commit))).await
    }

    /// Fetches transfers until one ends with `switch_id`.
    async fn follow_until(
        &self,
        connection: &mut Connection,
        switch_id: Option<u64>,
    ) -> Result<(), NodeError> {
        let mut last_error = NodeError::conflict("not all machines of the primary took part");
        for _ in 0..ATTEMPTS_MAX {
            match self.follow_once(connection).await {
                Ok(follower) if switch_id.is_none() || follower.switch_id == switch_id => {
                    return Ok(());
                }
                Ok(_) => {}
                Err(error @ NodeError::SecondSiteFailed(_)) if switch_id.is_none() => {
                    return Err(error);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Takes over with the data that this site has. Refuses if the primary still works, unless
    /// `is_forced`.
    pub async fn promote(&self, caller: &Caller, is_forced: bool) -> Result<(), NodeError> {
        self.control.raft.catch_up().await?;
        let pair = self.pair()?;
        if matches!(pair.role, Role::Former(_)) {
            return self.resume(caller, &pair, is_forced).await;
        }
        if self.current_follower().await?.moment_ms.is_none() {
            return Err(incomplete_copy_error());
        }

        if !is_forced {
            self.check_primary_is_gone(&pair).await?;
        }
        self.take_over(caller, None).await
    }

    /// Opens a former primary whose successor was lost before the rejoin.
    async fn resume(&self, caller: &Caller, pair: &Pair, is_forced: bool) -> Result<(), NodeError> {
        let connection = &mut self.connect(pair.remote_cluster, &pair.remote);
        let status = timeout(CONTACT_TIMEOUT, self.call(connection, Call::Status)).await;
        if matches!(status, Ok(Ok(_))) {
            return Err(NodeError::conflict(
                "the other site is the primary, and responds; run `ringfort standby rejoin`, and then switch",
            ));
        }
        if !is_forced {
            return Err(NodeError::conflict(
                "this site lacks all that the other has written since its takeover; only if that site is lost for good, add `--force`",
            ));
        }

        let at_ms = self.cluster.latest_time_ms();
        let command = Command::Standby(StandbyCommand::Resume { at_ms });
        self.control.submit(caller, command).await.map(drop)
    }

    async fn check_primary_is_gone(&self, pair: &Pair) -> Result<(), NodeError> {
        let connection = &mut self.connect(pair.remote_cluster, &pair.remote);
        match timeout(CONTACT_TIMEOUT, self.call(connection, Call::Status)).await {
            Ok(Ok(_)) => Err(NodeError::conflict(
                "the primary responds; `ringfort standby switch` loses none of its writes, and `--force` promotes anyway",
            )),
            Ok(Err(_)) if connection.is_unpaired() => Err(NodeError::conflict(
                "the primary runs, and has removed this standby; with `--force`, both sites would serve and run all work",
            )),
            Ok(Err(_)) | Err(_) => Ok(()),
        }
    }

    /// `switch` is the id and the deadline of a switch.
    async fn take_over(
        &self,
        caller: &Caller,
        switch: Option<(u64, Instant)>,
    ) -> Result<(), NodeError> {
        let (switch_id, deadline) = switch.unzip();
        let mut attempt_number = 1;
        loop {
            let revision = self.merge_last_commit().await?.revision;
            // Only the positions are needed, so a bucket without a read quorum is no hindrance.
            let unread_buckets = self.control.state().buckets.keys().cloned().collect();
            let snapshot = self.kv.take_snapshot(&unread_buckets).await?;
            let command = StandbyCommand::Promote {
                revision,
                switch_id,
                start_cursor: Increment::positions(&self.kv, &snapshot).await?,
                at_ms: self.cluster.latest_time_ms(),
            };

            if deadline.is_some_and(|deadline| time::mono() > deadline) {
                return Err(NodeError::conflict("the takeover took too long"));
            }
            match self.control.submit(caller, Command::Standby(command)).await {
                Err(error) if error.is_concurrent_change() && attempt_number < ATTEMPTS_MAX => {
                    attempt_number += 1
                }
                result => return result.map(|_| self.control.confirm_term()),
            }
        }
    }

    /// Opens a primary that waits for its standby: after a restart, or after a switch that broke
    /// off. Fails if the standby can be asked, and has taken over.
    pub async fn continue_as_primary(&self, caller: &Caller) -> Result<(), NodeError> {
        let pair = self.pair()?;
        let connection = &mut self.connect(pair.remote_cluster, &pair.remote);
        let _may_be_unreachable =
            timeout(CONTACT_TIMEOUT, self.call(connection, Call::Status)).await;

        self.control.raft.catch_up().await?;
        let state = self.control.state();
        let Some(primary) = state.sections.standby.primary() else {
            return Err(NodeError::conflict("the other site is the primary"));
        };

        if let Some(switch_id) = primary.switch_id {
            self.control
                .submit(
                    caller,
                    Command::Standby(StandbyCommand::Reopen { switch_id }),
                )
                .await?;
        }
        if !self.control.is_term_confirmed() {
            let silent_since = time::rfc3339(primary.reported_at_ms);
            let text =
                format!("opens this site without its standby, which last called at {silent_since}");
            self.control
                .record_audit(caller, AuditAction::Change, text)
                .await?;
            self.control.confirm_term();
        }
        Ok(())
    }
}

fn still_closed_error(cause: &NodeError) -> NodeError {
    NodeError::conflict(format!(
        "the switch broke off ({}), and the primary may be closed for a minute, or until the sites reach each other; `ringfort standby continue` there opens it at once",
        message::cause(cause)
    ))
}
