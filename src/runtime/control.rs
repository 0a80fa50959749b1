//! Gives subsystems access to the *control state*: the cluster's metadata, such as buckets, users,
//! tokens and members. A Raft group replicates that state. Subsystems read this node's copy, and
//! submit changes on behalf of a caller. Each change adds an entry to the audit log.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::caller::{Caller, access_revoked_error};
use crate::control::catch_ups::CatchUpCoalescer;
use crate::control::view::View;
use crate::error::NodeError;
use crate::peer_status::PeerStatuses;
use crate::worker::{Stop, Wake, Worker};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_HEARTBEAT_INTERVAL, CONTROL_LEADER_TIMEOUT};
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_control::consensus::Consensus as _;
use ringfort_control::group::Group;
use ringfort_proto::access::audit::record::AuditRecord;
use ringfort_proto::applied::Applied;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::credential::Credential;
use ringfort_proto::control::{Bucket, Command, State};
use ringfort_proto::level::FormatLevel;
use ringfort_proto::refusal::Refused;

pub mod buckets;
mod catch_ups;
mod closure;
mod contact;
pub mod edits;
pub mod view;

/// This node's interface to the control state and its Raft group.
pub struct Control {
    pub raft: Group,
    /// Why this node is no longer a member, once it has left or was removed.
    pub departure_reason: OnceLock<String>,
    view: RwLock<Arc<View>>,
    /// Publishes the log index of `view` whenever it changes.
    index_changes: watch::Sender<u64>,
    catch_up_coalescer: CatchUpCoalescer,
    /// Serializes the calls of [`Self::edit`]. Without this lock, concurrent edits would conflict,
    /// and each conflict would be logged and retried.
    edit_lock: tokio::sync::Mutex<()>,
    peer_status: watch::Receiver<Arc<PeerStatuses>>,
    started_at: Instant,
    /// The time at which the last contact with the Raft group becomes stale, in milliseconds since
    /// the machine's boot. See [`Self::contact_age_if_stale`].
    contact_fresh_until_ms: AtomicU64,
    /// See [`Self::confirm_term`].
    is_term_confirmed: watch::Sender<bool>,
}

impl Control {
    pub fn new(
        raft: Group,
        departure_reason: OnceLock<String>,
        peer_status: watch::Receiver<Arc<PeerStatuses>>,
    ) -> Self {
        let (index, state) = raft.position_and_state();
        let view = RwLock::new(Arc::new(View::new(index, state)));
        Self {
            raft,
            departure_reason,
            view,
            index_changes: watch::Sender::new(index),
            catch_up_coalescer: CatchUpCoalescer::default(),
            edit_lock: tokio::sync::Mutex::default(),
            peer_status,
            started_at: time::mono(),
            contact_fresh_until_ms: AtomicU64::new(0),
            is_term_confirmed: watch::Sender::new(false),
        }
    }

    /// This node's copy of the control state.
    pub fn state(&self) -> Arc<State> {
        self.raft.state()
    }

    /// This node's copy of the control state, with its lookup tables.
    pub fn view(&self) -> Arc<View> {
        let (index, state) = self.raft.position_and_state();
        let cached_view = Arc::clone(&self.view.read());
        if cached_view.index >= index && Arc::ptr_eq(&cached_view.state, &state) {
            return cached_view;
        }

        let new_view = Arc::new(cached_view.successor(index, state));
        let mut view = self.view.write();
        // Another thread may have stored a newer view since this thread read the state.
        if index >= view.index {
            *view = Arc::clone(&new_view);
            self.index_changes.send_if_modified(|published_index| {
                std::mem::replace(published_index, index) != index
            });
        }
        new_view
    }

    /// Returns a view that contains this bucket. If the bucket is unknown, first tries to catch up
    /// with the leader, because another node may just have created the bucket.
    pub async fn view_with_bucket(&self, bucket: &str) -> Result<Arc<View>, NodeError> {
        let view = self.view();
        if view.bucket_of_any_kind(bucket).is_ok() {
            return Ok(view);
        }

        self.catch_up_if_possible().await;
        let view = self.view();
        view.bucket_of_any_kind(bucket)?;
        Ok(view)
    }

    /// Catches up with the leader, if there is one. Concurrent callers share one request.
    pub async fn catch_up_if_possible(&self) {
        let catch_up = async {
            if let Err(error) = self.raft.catch_up().await {
                tracing::debug!(%error, "catching up with the leader failed; using the local control state");
            }
        };
        // The future is boxed, because otherwise it would enlarge the future of every request.
        Box::pin(self.catch_up_coalescer.wait_for_fresh_query(catch_up)).await;
    }

    /// Subscribes to the log index of this node's view.
    pub fn watch_index(&self) -> watch::Receiver<u64> {
        self.index_changes.subscribe()
    }

    /// Waits until this node's view reaches `index`. Returns false at the deadline.
    pub async fn wait_for_index(&self, index: u64, deadline: MonotonicTime) -> bool {
        if self.view().index >= index {
            return true;
        }

        let mut index_changes = self.watch_index();
        let time_left = deadline.remaining();
        tokio::time::timeout(
            time_left,
            index_changes.wait_for(|current_index| *current_index >= index),
        )
        .await
        .is_ok_and(|result| result.is_ok())
    }

    /// Looks up a bucket in this node's copy of the control state.
    pub fn local_bucket(&self, name: &str) -> Result<Bucket, NodeError> {
        self.view().user_bucket(name).cloned()
    }

    /// Like [`Self::local_bucket`], but catches up with the leader if the bucket is unknown.
    pub async fn find_bucket(&self, name: &str) -> Result<Bucket, NodeError> {
        match self.view_with_bucket(name).await {
            Ok(view) => view.user_bucket(name).cloned(),
            Err(error) => self.local_bucket(name).or(Err(error)),
        }
    }

    /// Changes the control state with optimistic concurrency control. Runs `check` on the latest
    /// state, and then `change` with a caller whose commands are conditional on that state (see
    /// `Caller::based_on`).
    ///
    /// On a conflict, both closures run again, unless one of the commands has already taken effect.
    /// In that case the conflict is returned as an error.
    pub async fn edit<T, F: Future<Output = Result<T, NodeError>>>(
        &self,
        caller: &Caller,
        check: impl Fn(&State) -> Result<(), NodeError>,
        change: impl Fn(Caller) -> F,
    ) -> Result<T, NodeError> {
        // Keep checking for a leader while waiting for the lock, so that all queued edits fail
        // together if there is none. Without this check, they would time out one after another.
        let mut lock_future = pin!(self.edit_lock.lock());
        let _guard = loop {
            self.catch_up_after_election().await?;
            if let Ok(guard) = timeout(CONTROL_LEADER_TIMEOUT, &mut lock_future).await {
                break guard;
            }
        };

        // The loop repeats only if a concurrent change on another node has succeeded.
        loop {
            let state = self.state();
            check(&state)?;

            let conditional_caller = caller.based_on(state);
            match change(conditional_caller.clone()).await {
                Err(error)
                    if error.is_concurrent_change() && !conditional_caller.has_made_changes() =>
                {
                    self.raft.catch_up().await?;
                }
                result => return result,
            }
        }
    }

    /// Catches up with the leader. If there is no leader, waits for an election, with the same
    /// timeout as a Raft proposal.
    async fn catch_up_after_election(&self) -> Result<(), NodeError> {
        let deadline = time::mono() + CONTROL_LEADER_TIMEOUT;
        loop {
            match self.raft.catch_up().await {
                Err(_) if time::mono() < deadline => sleep(CONTROL_HEARTBEAT_INTERVAL).await,
                result => return Ok(result?),
            }
        }
    }

    /// Commits a command on behalf of a caller. Adds an audit entry if the command changes
    /// something.
    pub async fn submit(&self, caller: &Caller, command: Command) -> Result<Applied, NodeError> {
        let audit_text = command.describe_with_old_values(&self.state());
        self.submit_with_text(caller, audit_text, command).await
    }

    /// Like [`Self::submit`], with `audit_text` as the text of the audit entry.
    pub async fn submit_with_text(
        &self,
        caller: &Caller,
        audit_text: String,
        command: Command,
    ) -> Result<Applied, NodeError> {
        let record = command.audit_record(&self.state());
        self.submit_with_record(caller, record, audit_text, command)
            .await
    }

    /// Like [`Self::submit`], with a custom audit record and text. Use it for a command that is
    /// only one step of the caller's action.
    pub async fn submit_with_record(
        &self,
        caller: &Caller,
        record: impl Into<AuditRecord>,
        audit_text: String,
        command: Command,
    ) -> Result<Applied, NodeError> {
        Box::pin(self.ensure_format_level(caller, command.level())).await?;
        self.commit(caller, record.into(), audit_text, command)
            .await
    }

    /// Adds an audit entry for an action that changes no control state.
    pub async fn record_audit(
        &self,
        caller: &Caller,
        record: impl Into<AuditRecord>,
        audit_text: String,
    ) -> Result<(), NodeError> {
        self.commit(caller, record.into(), audit_text, Command::AuditOnly)
            .await
            .map(drop)
    }

    /// Raises the cluster's format level, the version of its storage and wire formats, to at least
    /// `level`. Raising fails with HTTP 409 if a machine is down or runs an older release, or if an
    /// upgrade can still be rolled back.
    ///
    /// Call this before a feature stores or sends anything that the previous release cannot read.
    /// [`Self::submit`] already calls it for commands.
    pub async fn ensure_format_level(
        &self,
        caller: &Caller,
        level: FormatLevel,
    ) -> Result<(), NodeError> {
        let Some(format) = level.to_stored() else {
            return Ok(());
        };
        if self.state().level() >= level {
            return Ok(());
        }

        // The state machine also validates `RaiseFormatLevel`. But a node with an older release
        // cannot even decode that command, so validate it before proposing it.
        self.raft.catch_up().await?;
        self.state()
            .check_may_raise_level(&format)
            .map_err(NodeError::Control)?;
        self.check_all_members_up()?;

        let command = Command::RaiseFormatLevel(format);
        self.commit(
            caller,
            command.audit_record(&self.state()),
            command.describe(),
            command,
        )
        .await
        .map(drop)
    }

    /// Fails if any member is not up. A node that is down may not know that the last upgrade is
    /// final. It could then roll back to a release that cannot read the data of a higher format
    /// level.
    fn check_all_members_up(&self) -> Result<(), NodeError> {
        let state = self.state();
        let peer_status = Arc::clone(&self.peer_status.borrow());
        let mut down_peers = peer_status
            .iter()
            .filter(|(_, peer)| peer.status != Status::Up);
        let Some(member) = down_peers.find_map(|(node, _)| state.member(*node)) else {
            return Ok(());
        };

        let message = format!(
            "this needs a new format, and {} must be up for its first use; start or remove it",
            member.name
        );
        Err(NodeError::Control(Refused::FormatLevel(message)))
    }

    async fn commit(
        &self,
        caller: &Caller,
        record: AuditRecord,
        audit_text: String,
        command: Command,
    ) -> Result<Applied, NodeError> {
        let command = match &caller.base_state {
            // Conditional commands need format level four. Below that level the command is sent
            // without a condition, so that editing stays possible during a rolling upgrade.
            Some(base_state) if base_state.state.level() >= FormatLevel::FOUR => {
                command.if_unchanged_since(&base_state.state)
            }
            Some(_) | None => command,
        };

        let audited_command = command.with_audit(caller.attribution(), audit_text, record);
        let applied = self.raft.propose(audited_command).await?;

        if let Some(base_state) = &caller.base_state
            && applied != Applied::Unchanged
        {
            base_state
                .has_caller_made_changes
                .store(true, Ordering::Relaxed);
        }
        Ok(applied)
    }

    /// Checks that the caller of an open request has not lost access since the request began.
    pub fn recheck_access(&self, caller: &Caller) -> Result<(), NodeError> {
        match caller.credential() {
            Some(credential) => self.check_credential(&credential),
            None => Ok(()),
        }
    }

    /// Like [`Self::recheck_access`], but takes the caller's credential.
    pub fn check_credential(&self, credential: &Credential) -> Result<(), NodeError> {
        self.check_membership()?;
        if credential.still_grants_initial_scopes(&self.state(), WallTime::now().as_millis()) {
            Ok(())
        } else {
            Err(access_revoked_error())
        }
    }

    /// Fails if this node is no longer a member. A former member would never learn that a token or
    /// user was removed, so it must reject all credentials.
    pub fn check_membership(&self) -> Result<(), NodeError> {
        if self.departure_reason.get().is_some() {
            Err(NodeError::NotAMember)
        } else {
            Ok(())
        }
    }

    /// Waits until a change of the control state revokes the caller's access, and returns the error
    /// to report.
    pub async fn wait_for_access_loss(&self, caller: &Caller) -> NodeError {
        let mut index_changes = self.watch_index();
        loop {
            if let Err(error) = self.recheck_access(caller) {
                return error;
            }
            if index_changes.changed().await.is_err() {
                return NodeError::Stopping;
            }
        }
    }

    /// Finds a node by its id or name. A current member takes precedence over a removed member of
    /// the same name.
    pub fn find_node(&self, id_or_name: &str) -> Result<NodeId, NodeError> {
        let state = self.state();
        if let Ok(raw_id) = id_or_name.parse()
            && state.members.contains_key(&NodeId(raw_id))
        {
            return Ok(NodeId(raw_id));
        }

        for node in state.members.keys() {
            if state
                .member(*node)
                .is_some_and(|member| member.name == id_or_name)
            {
                return Ok(*node);
            }
        }

        let removed_member = state
            .members
            .iter()
            .rfind(|(_, member)| member.name == id_or_name);
        match removed_member {
            Some((node, _)) => Ok(*node),
            None => Err(NodeError::not_found("machine", id_or_name)),
        }
    }

    /// The names of all nodes, including removed ones.
    pub fn node_names(&self) -> BTreeMap<NodeId, String> {
        self.state()
            .members
            .iter()
            .map(|(node, member)| (*node, member.name.clone()))
            .collect()
    }
}

/// The background task that builds a new view after every change of the control state. Publishing
/// the view wakes the callers of [`Control::wait_for_index`].
impl Worker<Option<Arc<View>>> for Control {
    const NAME: &str = "views";
    const STOP: Stop = Stop::Never;

    async fn work(self: &Arc<Self>, last_view: &mut Option<Arc<View>>) -> Wake {
        *last_view = Some(self.view());
        Wake::Signal
    }

    async fn signal(&self, last_view: &mut Option<Arc<View>>) {
        let mut changes = self.raft.watch();
        let (index, state) = self.raft.position_and_state();
        if last_view
            .as_ref()
            .is_some_and(|view| view.index >= index && Arc::ptr_eq(&view.state, &state))
        {
            drop(state);
            let _never_closed = changes.changed().await;
        }
    }
}
