//! Handles the calls that an engine process (a child process that runs the app's JavaScript)
//! reports as failed. This module decides which error the caller gets, whether the failure is the
//! app's own, and whether the process must be replaced.

use super::{OpenCall, Process, ProcessPhase};
use crate::blame::DependencyFailure;
use crate::call::{CallError, Role, UnconfirmedFailure};
use crate::failure::EngineFailure;
use crate::messages::ServerFailure;
use ringfort_base::time;
use ringfort_engine::wire::{Cause, ThrownError};

impl Process {
    /// Ends a call whose code did not catch the error response to one of its own requests.
    pub(super) fn fail_on_error_response(&mut self, call: u64, status: u16) {
        // A dependency failure is an error response that is not the app's fault. A call with no
        // dependency failure of its own has failed through a promise shared with another call, so
        // it inherits the most recent dependency failure.
        if status != 500
            && let Some(open_call) = self.open_calls.get_mut(&call)
            && open_call.dependency_failure.is_none()
            && let Some((_, failure)) = self.dependency_failures.back()
        {
            open_call.record_dependency_failure(failure.clone());
        }
        self.finish_call(call, Err(CallError::NestedRequestFailed { status }));
    }

    pub(super) fn mask_secrets(&self, thrown: &ThrownError) -> ThrownError {
        let [class, message, stack] =
            [&thrown.class, &thrown.message, &thrown.stack].map(|text| self.mask.apply(text));
        let causes = thrown
            .causes
            .iter()
            .map(|cause| self.mask_secrets(cause))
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
        if self.role == Role::QueueWorkers
            && thrown.class == "TimeoutError"
            && let Some(open_call) = self
                .open_calls
                .get_mut(&call)
                .filter(|open_call| open_call.pending_server_requests > 0)
        {
            let outage_message =
                Some("a server did not respond within the job's own timeout".to_owned());
            open_call.record_dependency_failure(DependencyFailure::ExternalServer(ServerFailure {
                outage_message,
            }));
        }

        let open_call = if matches!(self.role, Role::Handlers | Role::Visitors) {
            None
        } else {
            self.open_calls.get(&call)
        };
        let failure = EngineFailure::Call(
            cause,
            ThrownError {
                export: open_call.map(|it| it.call.work.export_name().to_owned()),
                ..thrown
            },
        );

        let why = failure.summary_line(&self.version.package);
        let refusal_status = self
            .open_calls
            .get(&call)
            .and_then(OpenCall::refusal_status);
        let error = match (self.role, cause, refusal_status) {
            (Role::Methods | Role::VisitorMethods, Cause::Threw, Some(status)) => {
                CallError::NestedRequestFailed { status }
            }
            // Another job in this process may have used up the memory, so do not blame this job.
            (Role::QueueWorkers, Cause::OutOfMemory, _) if self.open_calls.len() > 1 => {
                CallError::OutcomeUnknown
            }
            _ => CallError::CodeFailed(why.clone()),
        };

        match cause {
            // A failure that follows a refusal by Ringfort needs no crash report.
            Cause::Status500 if refusal_status.is_some() => return,
            Cause::Threw if refusal_status.is_some() && self.is_speculative(call) => {
                if let Some(open_call) = self.open_calls.remove(&call) {
                    open_call.call.refuse(CallError::Deferred);
                }
                return;
            }
            Cause::Threw if refusal_status.is_some() => self
                .version
                .log("warn", &["after a refusal by Ringfort,", &why]),
            Cause::Status500 | Cause::Unhandled => return self.version.record_failure(failure),
            _ if self.is_speculative(call) => return self.fail_speculative_call(call, failure),
            Cause::Threw => self.version.record_failure(failure),
            // Replace the process even after a timeout, because later calls may depend on the
            // promise that is stuck.
            Cause::OutOfCpu | Cause::OutOfMemory | Cause::OutOfTime => {
                self.handle_exceeded_limit(call, failure)
            }
        }
        self.finish_call(call, Err(error));
    }

    /// Whether the call is a method that runs on the local copy of an object's row, which may be
    /// stale.
    fn is_speculative(&self, call: u64) -> bool {
        self.open_calls
            .get(&call)
            .is_some_and(|open_call| open_call.call.work.is_speculative())
    }

    fn fail_speculative_call(&mut self, call: u64, failure: EngineFailure) {
        let Some(OpenCall {
            call,
            dependency_failure,
            ..
        }) = self.open_calls.remove(&call)
        else {
            return;
        };

        let mut broke_process = false;
        if !matches!(failure, EngineFailure::Call(Cause::Threw, _)) {
            tracing::info!(
                "a method exceeded a limit on a row that may be stale; its process is replaced"
            );
            *self.version.speculation_failed_at.lock() = Some(time::mono());
            broke_process =
                std::mem::replace(&mut self.phase, ProcessPhase::Broken) != ProcessPhase::Broken;
        }

        UnconfirmedFailure {
            call,
            failure,
            broke_process,
            had_dependency_failure: dependency_failure.is_some(),
        }
        .send_to_caller();
    }

    /// Marks the process as broken because `call` exceeded a limit. Also bans the calling device,
    /// unless the call only timed out.
    fn handle_exceeded_limit(&mut self, call: u64, failure: EngineFailure) {
        if let Some(open_call) = self.open_calls.get(&call) {
            self.version.ban_sender(&open_call.call, &failure);
        }
        self.mark_broken(failure, Some(call));
    }

    /// Handles a process that exited because `call` exceeded its CPU limit and could not be
    /// interrupted. The process's other calls are retried unless they may have written data.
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

        self.finish_call(call, Err(CallError::CodeFailed(why.to_owned())));
        for (_, open_call) in self
            .open_calls
            .extract_if(.., |_, open_call| !open_call.may_have_written)
        {
            self.version.requeue(open_call.call);
        }
        failure
    }
}
