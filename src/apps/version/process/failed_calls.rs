//! Handles the calls that an engine process (a child process that runs the app's JavaScript)
//! reports as failed. This module decides which error the caller receives, whether the failure is
//! the app's fault, and whether the process must be replaced.

use super::{OpenCall, Process, ProcessPhase};
use crate::blame::DependencyFailure;
use crate::call::{CallError, Role, UnconfirmedFailure};
use crate::failure::EngineFailure;
use crate::messages::ServerFailure;
use ringfort_base::time;
use ringfort_engine::wire::{Cause, ThrownError};

impl Process {
    /// Ends a call that failed with an HTTP status. Typically, the app's code sent a request and
    /// did not catch the error response.
    pub(super) fn fail_on_error_response(&mut self, call_number: u64, status: u16) {
        // A status other than 500 means that a dependency failed, which is not the app's fault. The
        // call has no record of that failure if it awaited a promise that another call created. In
        // that case, attribute the process's latest dependency failure to it.
        if status != 500
            && let Some(open_call) = self.open_calls.get_mut(&call_number)
            && open_call.dependency_failure.is_none()
            && let Some((_, failure)) = self.dependency_failures.back()
        {
            open_call.record_dependency_failure(failure.clone());
        }
        self.finish_call(call_number, Err(CallError::NestedRequestFailed { status }));
    }

    pub(super) fn mask_secrets(&self, thrown_error: &ThrownError) -> ThrownError {
        let [class, message, stack] = [
            &thrown_error.class,
            &thrown_error.message,
            &thrown_error.stack,
        ]
        .map(|text| self.secret_mask.apply(text));
        let causes = thrown_error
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

    /// Records a failure that the engine has reported for a call, and ends the call. With
    /// `Cause::Status500` or `Cause::Unhandled`, the call stays open.
    pub(super) fn fail_call(&mut self, call_number: u64, cause: Cause, thrown_error: ThrownError) {
        // A queued job's own timeout (`AbortSignal.timeout`) has fired while the job was waiting
        // for an external server. Count that as an outage of the server, although the request has
        // not failed yet.
        if self.role == Role::QueueWorkers
            && thrown_error.class == "TimeoutError"
            && let Some(open_call) = self
                .open_calls
                .get_mut(&call_number)
                .filter(|open_call| open_call.pending_external_request_count > 0)
        {
            let outage_message =
                Some("a server did not respond within the job's own timeout".to_owned());
            open_call.record_dependency_failure(DependencyFailure::ExternalServer(ServerFailure {
                outage_message,
            }));
        }

        let open_call = if matches!(self.role, Role::HttpHandlers | Role::VisitorHandlers) {
            None
        } else {
            self.open_calls.get(&call_number)
        };
        let failure = EngineFailure::Call(
            cause,
            ThrownError {
                export: open_call.map(|open_call| open_call.call.work.export_name().to_owned()),
                ..thrown_error
            },
        );

        let reason = failure.summary_line(&self.version.package);
        let refusal_status = self
            .open_calls
            .get(&call_number)
            .and_then(OpenCall::refusal_status);
        let error = match (self.role, cause, refusal_status) {
            (Role::Methods | Role::VisitorMethods, Cause::Threw, Some(status)) => {
                CallError::NestedRequestFailed { status }
            }
            // Another job in this process may have used up the memory, so do not blame this job.
            (Role::QueueWorkers, Cause::OutOfMemory, _) if self.open_calls.len() > 1 => {
                CallError::OutcomeUnknown
            }
            _ => CallError::CodeFailed(reason.clone()),
        };

        match cause {
            // If Ringfort refused one of the call's own requests, the resulting failure needs no
            // crash report.
            Cause::Status500 if refusal_status.is_some() => return,
            Cause::Threw if refusal_status.is_some() && self.is_speculative(call_number) => {
                if let Some(open_call) = self.open_calls.remove(&call_number) {
                    open_call.call.refuse(CallError::RetryNeeded);
                }
                return;
            }
            Cause::Threw if refusal_status.is_some() => self
                .version
                .log("warn", &["after a refusal by Ringfort,", &reason]),
            Cause::Status500 | Cause::Unhandled => return self.version.record_failure(failure),
            _ if self.is_speculative(call_number) => {
                return self.fail_speculative_call(call_number, failure);
            }
            Cause::Threw => self.version.record_failure(failure),
            // Replace the process even after a timeout. The call may be stuck on a promise that
            // never resolves, and later calls could await the same promise.
            Cause::OutOfCpu | Cause::OutOfMemory | Cause::OutOfTime => {
                self.handle_exceeded_limit(call_number, failure)
            }
        }
        self.finish_call(call_number, Err(error));
    }

    /// Whether the call runs a method of a persistent JavaScript object on this node's copy of the
    /// object's state, which may be stale.
    fn is_speculative(&self, call_number: u64) -> bool {
        self.open_calls
            .get(&call_number)
            .is_some_and(|open_call| open_call.call.work.is_speculative())
    }

    fn fail_speculative_call(&mut self, call_number: u64, failure: EngineFailure) {
        let Some(OpenCall {
            call,
            dependency_failure,
            ..
        }) = self.open_calls.remove(&call_number)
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

    /// Marks the process as broken because a call exceeded a limit. Also bans the calling device,
    /// unless the call only timed out.
    fn handle_exceeded_limit(&mut self, call_number: u64, failure: EngineFailure) {
        if let Some(open_call) = self.open_calls.get(&call_number) {
            self.version.ban_device(&open_call.call, &failure);
        }
        self.mark_broken(failure, Some(call_number));
    }

    /// Handles a process that exited because a call exceeded its CPU limit and could not be
    /// interrupted. The process's other calls are retried unless they may have written data.
    pub(super) fn handle_uninterruptible_call(&mut self, call_number: u64) -> EngineFailure {
        let reason = "a built-in function, such as a search in a long string, went past the limit of processor time";
        let failure = match self.native_stack.take() {
            Some(stack) => EngineFailure::Signal(reason.to_owned(), stack),
            None => EngineFailure::Process(reason.to_owned()),
        };
        if self.is_speculative(call_number) {
            self.fail_speculative_call(call_number, failure.clone());
        } else if self.phase != ProcessPhase::Loading {
            self.handle_exceeded_limit(call_number, failure.clone());
        }

        self.finish_call(call_number, Err(CallError::CodeFailed(reason.to_owned())));
        for (_, open_call) in self
            .open_calls
            .extract_if(.., |_, open_call| !open_call.may_have_written)
        {
            self.version.requeue(open_call.call);
        }
        failure
    }
}
