//! Records the failure of a method that ran on a row from the local replica, once a read has
//! confirmed that row. On a stale row the failure is not the app's, and must cause no crash report,
//! ban or rollback.

use std::sync::Arc;

use super::Version;
use crate::call::{CallError, UnconfirmedFailure};
use crate::failure::EngineFailure;
use ringfort_engine::wire::Cause;

impl Version {
    /// Records the failure as the app's own, finishes its call, and returns the call's error.
    pub(crate) fn confirm_failure(self: &Arc<Self>, unconfirmed: UnconfirmedFailure) -> CallError {
        let UnconfirmedFailure {
            call,
            failure,
            broke_process,
            met_obstacle,
        } = unconfirmed;
        let why = failure.summary_line(&self.package);

        if matches!(failure, EngineFailure::Call(Cause::Threw, _)) {
            self.record_failure(failure);
        } else {
            self.bar_sender(&call, &failure);
            if broke_process {
                self.record_process_death(call.work.role(), failure, Some(&call));
            }
        }

        self.finish_call(call, Err(CallError::Failed(why.clone())), met_obstacle);
        CallError::Failed(why)
    }
}
