//! Lets the mail of alarms read those of the app, which lies in a layer beside it.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use ringfort_observe::alarm::Subject;

/// Stored as JSON while a mail about it waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppAlarm {
    pub name: String,
    /// `None` if the app has raised it for the whole cluster.
    pub class: Option<String>,
    pub text: String,
    pub to_do: String,
    pub subject: Subject,
}

pub struct IdPage {
    pub ids: Vec<String>,
    /// `None` at the end.
    pub next: Option<Vec<u8>>,
}

pub trait AppAlarms: Send + Sync {
    /// Whether an app runs whose manifest lacks this alarm.
    fn is_unknown(&self, name: &str) -> bool;

    fn list(&self) -> Vec<AppAlarm>;

    /// The objects that have this alarm. One without a class has a single empty id.
    fn objects<'a>(
        &'a self,
        alarm: &'a AppAlarm,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'a, Result<IdPage, NodeError>>;
}
