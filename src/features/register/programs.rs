//! A node's cached list of the client programs that may hold ids of a register. Only the Raft
//! leader receives their heartbeats. The cache avoids a request to the leader for each lookup, and
//! for each attempt to acquire an id that is already held. A session is one run of a program. The
//! control state is the cluster's metadata, which Raft replicates.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ProgramRef;
use crate::tasks::TaskService;
use ringfort_base::id::BucketId;
use ringfort_base::time::{self, SteadyTime};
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
/// How long the stale list is used after a failed refresh.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Programs {
    control: Arc<Control>,
    tasks: Arc<TaskService>,
    node_name: String,
    /// The cached list, and the time at which it must be refreshed.
    cached_list: Mutex<(Arc<ProgramList>, SteadyTime)>,
}

#[derive(Default)]
pub(super) struct ProgramList {
    requested_at: SteadyTime,
    /// For each program: its session id, the program, and the milliseconds since its last heartbeat
    /// as of `requested_at`.
    programs: Vec<(String, Program, u64)>,
}

impl ProgramList {
    fn find(&self, session: &str) -> Option<(&Program, u64)> {
        let (_, program, silent_ms) = self
            .programs
            .iter()
            .find(|(session_id, ..)| session_id == session)?;
        Some((
            program,
            silent_ms + time::millis(self.requested_at.elapsed()),
        ))
    }

    /// Describes the program of a session. Returns `None` if the session has ended.
    pub(super) fn describe_holder(
        &self,
        sessions: &ProgramSessions,
        session: &str,
    ) -> Option<ProgramRef> {
        let enrolment = sessions.get(session)?;
        let cached_program = self.find(session);
        let url = cached_program
            .and_then(|(program, _)| program.url.clone())
            .or_else(|| enrolment.url.clone());
        let silent_ms = cached_program.map(|(_, silent_ms)| silent_ms);
        Some(ProgramRef {
            name: enrolment.session.name.clone(),
            life: Some(session.to_owned()),
            url,
            silent_ms,
        })
    }

    /// Returns the running program that should take the id next, by rendezvous hashing and
    /// excluding the current holder. The hash uses program names, so a restart does not change the
    /// order.
    pub(super) fn next_holder(
        &self,
        sessions: &ProgramSessions,
        key: &IndexKey,
        holder: Option<&str>,
    ) -> Option<ProgramRef> {
        let age_ms = time::millis(self.requested_at.elapsed());
        let seed = xxh3_64_with_seed(key.user_key(), 0);
        let running_programs = self
            .programs
            .iter()
            .filter(|(session, program, silent_ms)| {
                Some(session.as_str()) != holder && silent_ms + age_ms < program.session.timeout_ms
            });

        let (_, program, silent_ms) = running_programs.max_by_key(|(session, program, _)| {
            (
                sessions.is_enrolled(session, key.bucket()),
                program.url.is_some(),
                xxh3_64_with_seed(program.session.name.as_bytes(), seed),
            )
        })?;

        let name = program.session.name.clone();
        let url = program.url.clone();
        Some(ProgramRef {
            name,
            life: None,
            url,
            silent_ms: Some(silent_ms + age_ms),
        })
    }
}

/// Whether this copy of the control state lists the session, either as enrolled (it may hold ids)
/// or as retired (it has ended). A lagging copy may not have the enrolment yet.
pub(super) fn is_session_known(sessions: &ProgramSessions, session: &str) -> bool {
    sessions.get(session).is_some()
        || ProgramSession::parse("holder", session)
            .is_ok_and(|session| sessions.is_retired(&session))
}

impl Programs {
    pub(super) fn new(control: Arc<Control>, tasks: Arc<TaskService>, node_name: String) -> Self {
        Self {
            control,
            tasks,
            node_name,
            cached_list: Mutex::default(),
        }
    }

    /// Returns the cached list, after an attempt to refresh it if it is stale.
    pub(super) async fn list_programs(&self) -> Arc<ProgramList> {
        let mut cached_list = self.cached_list.lock().await;
        let requested_at = SteadyTime::now();
        if requested_at >= cached_list.1 && self.control.state().tasks.was_ever_used() {
            let response = timeout(
                LIST_TIMEOUT,
                Box::pin(
                    self.tasks
                        .request_cluster_scheduler(TaskRequest::ListPrograms),
                ),
            )
            .await;

            if let Ok(Ok(TaskResponse::Programs(programs))) = response {
                let programs = programs
                    .into_iter()
                    .map(|(program, silent_ms)| (program.session.to_string(), program, silent_ms))
                    .collect();
                *cached_list = (
                    Arc::new(ProgramList {
                        requested_at,
                        programs,
                    }),
                    requested_at + LIST_TTL,
                );
            } else {
                cached_list.1 = SteadyTime::now() + LIST_RETRY_DELAY;
            }
        }

        Arc::clone(&cached_list.0)
    }

    /// Refuses a session that was not created by a heartbeat. Enrolling a session counts as a
    /// heartbeat, so without this check a caller with no right to send heartbeats could fill the
    /// list of programs.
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
            .request_cluster_scheduler(TaskRequest::ListPrograms)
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

    /// Enrols the session in the control state. This must happen before any row records the session
    /// as its holder.
    pub(super) async fn enrol(
        &self,
        session: &ProgramSession,
        session_id: &str,
        register: BucketId,
    ) -> Result<(), NodeError> {
        let sessions = self.control.state().tasks.sessions.clone();
        if sessions.is_enrolled(session_id, register) {
            return Ok(());
        }

        if sessions.is_retired(session) {
            return Err(TaskError::SessionEnded(session.name.clone()).into());
        }

        let program = Program {
            session: session.clone(),
            node: self.node_name.clone(),
            url: None,
        };
        Box::pin(
            self.tasks
                .request_cluster_scheduler(TaskRequest::Enrol { program, register }),
        )
        .await?;

        self.control.catch_up_if_possible().await;
        self.cached_list.lock().await.1 = SteadyTime::ZERO;
        Ok(())
    }

    /// Checks whether the session `holder` is still alive, and asks the leader to end it if its
    /// heartbeats have timed out. Returns the milliseconds since its last heartbeat, or `None` if
    /// the session has ended.
    pub(super) async fn check_holder_liveness(
        &self,
        holder: &str,
    ) -> Result<Option<u64>, NodeError> {
        if !is_session_known(&self.control.state().tasks.sessions, holder) {
            self.control.raft.catch_up().await?;
        }

        let Some(session) = self
            .control
            .state()
            .tasks
            .sessions
            .get(holder)
            .map(|enrolment| enrolment.session.clone())
        else {
            return Ok(None);
        };

        let silent_ms = self
            .list_programs()
            .await
            .find(holder)
            .map(|(_, silent_ms)| silent_ms);
        if silent_ms.is_some_and(|silent_ms| silent_ms < session.timeout_ms) {
            return Ok(silent_ms);
        }

        let heartbeat_timeout_ms = session.timeout_ms;
        if let TaskResponse::Alive { silent_ms } = self
            .tasks
            .request_cluster_scheduler(TaskRequest::Challenge(session))
            .await?
        {
            return Ok(Some(silent_ms));
        }

        // The response may come from a deposed leader with stale data, so check the control state
        // instead of trusting the response.
        self.control.raft.catch_up().await?;
        Ok(self
            .control
            .state()
            .tasks
            .sessions
            .get(holder)
            .map(|_| heartbeat_timeout_ms))
    }
}
