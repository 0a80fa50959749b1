//! Holds back the failure of a method that ran on a row from the local replica. If that row was stale, the failure is
//! not the app's, and must cause no crash report, ban or rollback.

use std::fmt;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::Version;
use crate::call::{Call, CallError};
use crate::failure::Failure;
use ringfort_engine::wire::Cause;

pub struct UnconfirmedFailure {
    version: Arc<Version>,
    call: Call,
    failure: Failure,
    /// It was the first failure that broke its process.
    broke_process: bool,
    met_obstacle: bool,
}

impl UnconfirmedFailure {
    /// Ends the call with [`CallError::Unconfirmed`].
    pub(super) fn send(
        version: Arc<Version>,
        mut call: Call,
        failure: Failure,
        broke_process: bool,
        met_obstacle: bool,
    ) {
        let reply = std::mem::replace(&mut call.reply, oneshot::channel().0);
        let unconfirmed = Self { version, call, failure, broke_process, met_obstacle };
        let _caller_left = reply.send(Err(CallError::Unconfirmed(Box::new(unconfirmed))));
    }

    /// Records the failure once a read has shown that the row was current. Returns the call's error.
    pub(crate) fn confirm(self) -> CallError {
        let Self { version, call, failure, broke_process, met_obstacle } = self;
        let why = failure.summary_line(&version.package);

        if matches!(failure, Failure::Call(Cause::Threw, _)) {
            version.record_failure(failure);
        } else {
            version.bar_sender(&call, &failure);
            if broke_process {
                version.record_process_death(call.work.role(), failure, Some(&call));
            }
        }

        version.finish_call(call, Err(CallError::Failed(why.clone())), met_obstacle);
        CallError::Failed(why)
    }
}

impl fmt::Debug for UnconfirmedFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.failure.fmt(formatter)
    }
}
