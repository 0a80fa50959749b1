//! Lets the mail sender read the alarms that the deployed app has raised. The mail code and the app
//! code are in separate crates, which both depend on this crate.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use ringfort_observe::alarm::Subject;

/// An alarm that the app has raised. It is stored as JSON until its notification mail is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppAlarm {
    pub name: String,
    /// The class of the app objects (stateful instances of the app's classes) that have raised the
    /// alarm. `None` for a cluster-wide alarm, which belongs to no object.
    pub class: Option<String>,
    pub text: String,
    /// What an operator should do about the alarm.
    pub to_do: String,
    pub subject: Subject,
}

/// One page of the ids of the app objects that have an alarm.
pub struct ObjectIdPage {
    pub ids: Vec<String>,
    /// The cursor of the next page, or `None` on the last page.
    pub next_cursor: Option<Vec<u8>>,
}

pub trait AppAlarms: Send + Sync {
    /// Whether an app is running and its manifest declares no alarm with this name.
    fn is_undeclared(&self, name: &str) -> bool;

    fn list(&self) -> Vec<AppAlarm>;

    /// Returns one page of the ids of the objects that have this alarm. For a cluster-wide alarm,
    /// the page holds a single empty id.
    fn list_object_ids<'a>(
        &'a self,
        alarm: &'a AppAlarm,
        cursor: Option<Vec<u8>>,
    ) -> BoxFuture<'a, Result<ObjectIdPage, NodeError>>;
}
