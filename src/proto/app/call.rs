//! The request and response for a forwarded method call on an app object, which is a persistent
//! instance of one of the app's classes. A call is forwarded to the object's first live replica.
//!
//! Enum variants are encoded by index, so add new ones only at the end.

use serde::{Deserialize, Serialize};

use super::once::OnceScope;
use super::turn::{Refusal, Trigger};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectCall {
    pub class: String,
    pub id: String,
    /// What to run: a method with its argument, or the object's timer.
    pub trigger: Trigger,
    /// Identifies the caller, such as a device or a visitor of the app's web pages. If one of
    /// the object's timers triggered the call, this identifies the object itself.
    pub sender_id: Option<u64>,
    /// Restricts the call's idempotency key (`once` in the API) to one caller and one argument.
    /// This field is sent separately, in [`crate::message::Request::ScopedCall`].
    #[serde(skip)]
    pub once_scope: Option<OnceScope>,
}

/// The result of a successful call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallOutput {
    /// The method's return value as JSON.
    pub result: String,
    /// The bytes to charge to the calling device's write quota, for the object's stored value and
    /// for the writes that the method requested.
    pub written_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ObjectError {
    #[error("{0}; nothing was changed")]
    Refused(Refusal),
    #[error("{0}; nothing was changed")]
    NotFound(String),
    #[error("the app does not run on this machine yet; nothing was changed; try again")]
    NotRunning,
    #[error("{0}; nothing was changed")]
    Unavailable(String),
    #[error("an earlier call of this device broke a limit of the app; nothing was changed")]
    DeviceBanned,
    #[error("a disk is full; nothing was changed")]
    DiskFull,
    #[error(
        "whether the call took effect is unknown; it is safe to repeat only with its `once` key"
    )]
    OutcomeUnknown,
    #[error("the change log is full; nothing was changed")]
    LogFull,
}

pub type ObjectResponse = Result<CallOutput, ObjectError>;
