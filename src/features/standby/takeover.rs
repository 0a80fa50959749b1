//! Makes the standby the primary. A *switch* first closes the primary and fetches its last writes.
//! A *promotion* does without the primary.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::StandbyService;
use super::connection::Connection;
use ringfort_base::{message, time};
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::Command;
use ringfort_proto::standby::exchange::Call;
use ringfort_proto::standby::{Pair, StandbyCommand};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::worker;

/// How long a command waits for the other site before it does without.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// A switch that has not fetched the last writes in this time opens the primary again.
const LAST_TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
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

        let switch_id = random_u64();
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
        self.take_over(caller, Some(switch_id))
            .await
            .map_err(|error| still_closed_error(&error))?;
        let _repeated_by_the_worker =
            timeout(CONTACT_TIMEOUT, self.call(connection, Call::Status)).await;
        Ok(())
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
        let pair = self.pair()?;
        if self.current_follower().await?.moment_ms.is_none() {
            return Err(incomplete_copy_error());
        }

        if !is_forced {
            self.check_primary_is_gone(&pair).await?;
        }
        self.take_over(caller, None).await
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

    async fn take_over(&self, caller: &Caller, switch_id: Option<u64>) -> Result<(), NodeError> {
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
        "the switch broke off ({}), and the primary may be closed; switch again, or run `ringfort standby continue` there",
        message::cause(cause)
    ))
}
