//! Tracks the client programs that use registers. A register is a set of locks, each identified by
//! an id. A *session* is one run of a program. Before a session may hold locks, it is *enrolled* in
//! the control state, which is the cluster's Raft-replicated metadata.
//!
//! Only the Raft leader receives the programs' heartbeats. Each node caches the leader's list of
//! programs. Without the cache, every lookup of a lock and every attempt to acquire a held lock
//! would need a request to the leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ProgramRef;
use crate::tasks::TaskService;
use ringfort_base::id::BucketId;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::tasks::TaskError;
use ringfort_proto::tasks::lives::ProgramSessions;
use ringfort_proto::tasks::program::{Program, ProgramSession};
use ringfort_proto::tasks::scheduler::{TaskRequest, TaskResponse};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;

/// How long the cached list is used before it is requested again.
const LIST_TTL: Duration = Duration::from_millis(250);
/// How long a lookup waits for the leader to send a new list.
const LIST_TIMEOUT: Duration = Duration::from_millis(300);
/// The delay before a failed refresh is retried. The stale list is used meanwhile.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct ProgramDirectory {
    control: Arc<Control>,
    tasks: Arc<TaskService>,
    node_name: String,
    /// The cached list, and the time at which it must be refreshed.
    cached_list: Mutex<(Arc<ProgramList>, MonotonicTime)>,
}

#[derive(Default)]
pub(super) struct ProgramList {
    requested_at: MonotonicTime,
    /// One `(session id, program, heartbeat age)` per program. The heartbeat age is the time from
    /// the program's last heartbeat to `requested_at`, in milliseconds.
    programs: Vec<(String, Program, u64)>,
}

impl ProgramList {
    /// Returns a session's program, and the milliseconds since its last heartbeat.
    fn find(&self, session_id: &str) -> Option<(&Program, u64)> {
        let (_, program, heartbeat_age_ms) = self
            .programs
            .iter()
            .find(|(listed_id, ..)| listed_id == session_id)?;
        Some((
            program,
            heartbeat_age_ms + time::millis(self.requested_at.elapsed()),
        ))
    }

    /// Describes the program of a session. Returns `None` if the session has ended.
    pub(super) fn describe_holder(
        &self,
        sessions: &ProgramSessions,
        session_id: &str,
    ) -> Option<ProgramRef> {
        let enrolment = sessions.get(session_id)?;
        let cached_program = self.find(session_id);
        let url = cached_program
            .and_then(|(program, _)| program.url.clone())
            .or_else(|| enrolment.url.clone());
        let heartbeat_age_ms = cached_program.map(|(_, heartbeat_age_ms)| heartbeat_age_ms);
        Some(ProgramRef {
            name: enrolment.session.name.clone(),
            session_id: Some(session_id.to_owned()),
            url,
            silent_ms: heartbeat_age_ms,
        })
    }

    /// Chooses which running program, other than the current holder, should hold the lock at `key`
    /// next. Prefers programs that are enrolled for this register, and then programs with a URL.
    /// Ties are broken by rendezvous hashing of the program's name, so that restarting a program
    /// does not change its rank.
    pub(super) fn next_holder(
        &self,
        sessions: &ProgramSessions,
        key: &IndexKey,
        holder_session_id: Option<&str>,
    ) -> Option<ProgramRef> {
        let list_age_ms = time::millis(self.requested_at.elapsed());
        let seed = xxh3_64_with_seed(key.user_key(), 0);
        let running_programs =
            self.programs
                .iter()
                .filter(|(session_id, program, heartbeat_age_ms)| {
                    Some(session_id.as_str()) != holder_session_id
                        && heartbeat_age_ms + list_age_ms < program.session.timeout_ms
                });

        let (_, program, heartbeat_age_ms) =
            running_programs.max_by_key(|(session_id, program, _)| {
                (
                    sessions.is_enrolled(session_id, key.bucket()),
                    program.url.is_some(),
                    xxh3_64_with_seed(program.session.name.as_bytes(), seed),
                )
            })?;

        let name = program.session.name.clone();
        let url = program.url.clone();
        Some(ProgramRef {
            name,
            session_id: None,
            url,
            silent_ms: Some(heartbeat_age_ms + list_age_ms),
        })
    }
}

/// Whether `sessions` lists this session as enrolled or as retired (ended). If this node's control
/// state lags, a newly enrolled session may still be missing.
pub(super) fn is_session_known(sessions: &ProgramSessions, session_id: &str) -> bool {
    sessions.get(session_id).is_some()
        || ProgramSession::parse("holder", session_id)
            .is_ok_and(|session| sessions.is_retired(&session))
}

impl ProgramDirectory {
    pub(super) fn new(control: Arc<Control>, tasks: Arc<TaskService>, node_name: String) -> Self {
        Self {
            control,
            tasks,
            node_name,
            cached_list: Mutex::default(),
        }
    }

    /// Returns the cached list. If the list is stale, first tries to refresh it.
    pub(super) async fn list_programs(&self) -> Arc<ProgramList> {
        let mut cached_list = self.cached_list.lock().await;
        let requested_at = MonotonicTime::now();
        if requested_at >= cached_list.1 && self.control.state().tasks.was_ever_used() {
            let response = timeout(
                LIST_TIMEOUT,
                Box::pin(
                    self.tasks
                        .send_to_cluster_scheduler(TaskRequest::ListPrograms),
                ),
            )
            .await;

            if let Ok(Ok(TaskResponse::Programs(programs))) = response {
                let programs = programs
                    .into_iter()
                    .map(|(program, heartbeat_age_ms)| {
                        (program.session.to_string(), program, heartbeat_age_ms)
                    })
                    .collect();
                *cached_list = (
                    Arc::new(ProgramList {
                        requested_at,
                        programs,
                    }),
                    requested_at + LIST_TTL,
                );
            } else {
                cached_list.1 = MonotonicTime::now() + LIST_RETRY_DELAY;
            }
        }

        Arc::clone(&cached_list.0)
    }

    /// Refuses a session that has never sent a heartbeat. Call this for callers that lack the
    /// permission to send heartbeats. Without this check, they could fill the leader's list of
    /// programs by enrolling new sessions.
    pub(super) async fn check_session_is_known(
        &self,
        session: &ProgramSession,
        session_id: &str,
    ) -> Result<(), NodeError> {
        if is_session_known(&self.control.state().tasks.sessions, session_id) {
            return Ok(());
        }

        if let TaskResponse::Programs(programs) = self
            .tasks
            .send_to_cluster_scheduler(TaskRequest::ListPrograms)
            .await?
            && programs
                .iter()
                .any(|(program, _)| program.session == *session)
        {
            return Ok(());
        }

        let reason = "no heartbeat has given this life, and a heartbeat needs the scope data; nothing was changed";
        Err(NodeError::Forbidden(reason.to_owned()))
    }

    /// Enrols the session in the control state. This must happen before the session is stored as
    /// the holder of any lock.
    pub(super) async fn enrol(
        &self,
        session: &ProgramSession,
        session_id: &str,
        register_id: BucketId,
    ) -> Result<(), NodeError> {
        let sessions = self.control.state().tasks.sessions.clone();
        if sessions.is_enrolled(session_id, register_id) {
            return Ok(());
        }

        if sessions.is_retired(session) {
            return Err(TaskError::SessionEnded(session.name.clone()).into());
        }

        let program = Program {
            session: session.clone(),
            node_name: self.node_name.clone(),
            url: None,
        };
        Box::pin(self.tasks.send_to_cluster_scheduler(TaskRequest::Enrol {
            program,
            register: register_id,
        }))
        .await?;

        self.control.catch_up_if_possible().await;
        self.cached_list.lock().await.1 = MonotonicTime::ZERO;
        Ok(())
    }

    /// Checks whether a lock's holder is still alive. If its heartbeats have timed out, asks the
    /// leader to end its session. Returns the milliseconds since its last heartbeat, or `None` if
    /// the session has ended.
    pub(super) async fn check_holder_liveness(
        &self,
        holder_session_id: &str,
    ) -> Result<Option<u64>, NodeError> {
        if !is_session_known(&self.control.state().tasks.sessions, holder_session_id) {
            self.control.raft.catch_up().await?;
        }

        let Some(session) = self
            .control
            .state()
            .tasks
            .sessions
            .get(holder_session_id)
            .map(|enrolment| enrolment.session.clone())
        else {
            return Ok(None);
        };

        let heartbeat_age_ms = self
            .list_programs()
            .await
            .find(holder_session_id)
            .map(|(_, heartbeat_age_ms)| heartbeat_age_ms);
        if heartbeat_age_ms.is_some_and(|heartbeat_age_ms| heartbeat_age_ms < session.timeout_ms) {
            return Ok(heartbeat_age_ms);
        }

        let heartbeat_timeout_ms = session.timeout_ms;
        if let TaskResponse::SessionAlive { heartbeat_age_ms } = self
            .tasks
            .send_to_cluster_scheduler(TaskRequest::RetireIfTimedOut(session))
            .await?
        {
            return Ok(Some(heartbeat_age_ms));
        }

        // Confirm in the control state that the session has ended. The response alone is not
        // enough, because it may come from a deposed leader.
        self.control.raft.catch_up().await?;
        Ok(self
            .control
            .state()
            .tasks
            .sessions
            .get(holder_session_id)
            .map(|_| heartbeat_timeout_ms))
    }
}
