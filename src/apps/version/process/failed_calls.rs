//! Handles the calls that an engine process reports as failed. It decides which error the caller
//! gets, whether the failure is the app's own, and whether the process must be replaced.

use super::{OpenCall, Process, ProcessPhase};
use crate::blame::Obstacle;
use crate::call::{CallError, Role, UnconfirmedFailure};
use crate::failure::EngineFailure;
use crate::messages::ServerFailure;
use ringfort_base::time;
use ringfort_engine::wire::{Cause, ThrownError};

impl Process {
    /// Ends a call that has not caught the error of a nested request.
    pub(super) fn fail_by_obstacle(&mut self, call: u64, status: u16) {
        // A call without an obstacle of its own has failed through a promise that it shares with
        // another call, so it takes over the most recent obstacle.
        if status != 500
            && let Some(open) = self.calls.get_mut(&call)
            && open.obstacle.is_none()
            && let Some((_, obstacle)) = self.obstacles.back()
        {
            open.record_obstacle(obstacle.clone());
        }
        self.finish_call(call, Err(CallError::Store { status }));
    }

    pub(super) fn without_secrets(&self, thrown: &ThrownError) -> ThrownError {
        let [class, message, stack] =
            [&thrown.class, &thrown.message, &thrown.stack].map(|text| self.mask.apply(text));
        let causes = thrown
            .causes
            .iter()
            .map(|cause| self.without_secrets(cause))
            .collect();
        ThrownError {
            class,
            message,
            stack,
            causes,
            export: None,
        }
    }

    /// Records a failure that the engine has reported for `call`, and ends the call if the failure
    /// requires it.
    pub(super) fn fail_call(&mut self, call: u64, cause: Cause, thrown: ThrownError) {
        // A job's own `AbortSignal.timeout` can end its wait before the request to the server
        // fails, so count that timeout as the server's outage.
        if self.role == Role::Workers
            && thrown.class == "TimeoutError"
            && let Some(open) = self
                .calls
                .get_mut(&call)
                .filter(|open| open.awaited_servers > 0)
        {
            let outage = Some("a server did not respond within the job's own timeout".to_owned());
            open.record_obstacle(Obstacle::Server(ServerFailure { outage }));
        }

        let open = if matches!(self.role, Role::Handlers | Role::Visitors) {
            None
        } else {
            self.calls.get(&call)
        };
        let failure = EngineFailure::Call(
            cause,
            ThrownError {
                export: open.map(|it| it.call.work.export().to_owned()),
                ..thrown
            },
        );

        let why = failure.summary_line(&self.version.package);
        let refusal = self.calls.get(&call).and_then(OpenCall::refusal_status);
        let error = match (self.role, cause, refusal) {
            (Role::Methods | Role::VisitorMethods, Cause::Threw, Some(status)) => {
                CallError::Store { status }
            }
            // Another job may hold the memory.
            (Role::Workers, Cause::OutOfMemory, _) if self.calls.len() > 1 => CallError::Unknown,
            _ => CallError::Failed(why.clone()),
        };

        match cause {
            // A failure that follows a refusal by Ringfort needs no crash report.
            Cause::Status500 if refusal.is_some() => return,
            Cause::Threw if refusal.is_some() && self.is_speculative(call) => {
                if let Some(open) = self.calls.remove(&call) {
                    open.call.refuse(CallError::Deferred);
                }
                return;
            }
            Cause::Threw if refusal.is_some() => self
                .version
                .log("warn", &["after a refusal by Ringfort,", &why]),
            Cause::Status500 | Cause::Unhandled => return self.version.record_failure(failure),
            _ if self.is_speculative(call) => return self.fail_speculative_call(call, failure),
            Cause::Threw => self.version.record_failure(failure),
            // A timeout also replaces the process, because a promise that later calls need may be
            // stuck too.
            Cause::OutOfCpu | Cause::OutOfMemory | Cause::OutOfTime => {
                self.handle_exceeded_limit(call, failure)
            }
        }
        self.finish_call(call, Err(error));
    }

    fn is_speculative(&self, call: u64) -> bool {
        self.calls
            .get(&call)
            .is_some_and(|open| open.call.work.is_speculative())
    }

    fn fail_speculative_call(&mut self, call: u64, failure: EngineFailure) {
        let Some(OpenCall { call, obstacle, .. }) = self.calls.remove(&call) else {
            return;
        };

        let mut broke_process = false;
        if !matches!(failure, EngineFailure::Call(Cause::Threw, _)) {
            tracing::info!(
                "a method exceeded a limit on a row that may be stale; its process is replaced"
            );
            *self.version.speculation_failed.lock() = Some(time::mono());
            broke_process =
                std::mem::replace(&mut self.phase, ProcessPhase::Broken) != ProcessPhase::Broken;
        }

        UnconfirmedFailure {
            call,
            failure,
            broke_process,
            met_obstacle: obstacle.is_some(),
        }
        .send();
    }

    /// Marks the process as broken because `call` exceeded a limit. Also bars the calling device,
    /// unless the call only timed out.
    fn handle_exceeded_limit(&mut self, call: u64, failure: EngineFailure) {
        if let Some(open) = self.calls.get(&call) {
            self.version.bar_sender(&open.call, &failure);
        }
        self.mark_broken(failure, Some(call));
    }

    /// Handles a process that exited because `call` ignored the interrupt. Its other calls are
    /// retried unless they may have written.
    pub(super) fn handle_stuck_call(&mut self, call: u64) -> EngineFailure {
        let why = "a built-in function, such as a search in a long string, went past the limit of processor time";
        let failure = match self.native_stack.take() {
            Some(stack) => EngineFailure::Signal(why.to_owned(), stack),
            None => EngineFailure::Process(why.to_owned()),
        };
        if self.is_speculative(call) {
            self.fail_speculative_call(call, failure.clone());
        } else if self.phase != ProcessPhase::Loading {
            self.handle_exceeded_limit(call, failure.clone());
        }

        self.finish_call(call, Err(CallError::Failed(why.to_owned())));
        for (_, open) in self.calls.extract_if(.., |_, open| !open.may_have_written) {
            self.version.requeue(open.call);
        }
        failure
    }
}
