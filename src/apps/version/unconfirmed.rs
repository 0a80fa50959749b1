//! Records the failure of a speculative method call. Such a call runs on this node's copy of a
//! stored object, which may be stale. Its failure is recorded only after a read has confirmed that
//! the copy was current. A failure on a stale copy is not the app's fault, and must not cause a
//! crash report, a device ban or a rollback.

use std::sync::Arc;

use super::Version;
use crate::call::{CallError, UnconfirmedFailure};
use crate::failure::EngineFailure;
use ringfort_engine::wire::Cause;

impl Version {
    /// Records the failure as the app's fault, finishes its call, and returns the call's error.
    pub(crate) fn confirm_failure(self: &Arc<Self>, unconfirmed: UnconfirmedFailure) -> CallError {
        let UnconfirmedFailure {
            call,
            failure,
            broke_process,
            had_dependency_failure,
        } = unconfirmed;
        let reason = failure.summary_line(&self.package);

        if matches!(failure, EngineFailure::Call(Cause::Threw, _)) {
            self.record_failure(failure);
        } else {
            self.ban_device(&call, &failure);
            if broke_process {
                self.record_process_death(call.work.role(), failure, Some(&call));
            }
        }

        self.finish_call(
            call,
            Err(CallError::CodeFailed(reason.clone())),
            had_dependency_failure,
        );
        CallError::CodeFailed(reason)
    }
}
