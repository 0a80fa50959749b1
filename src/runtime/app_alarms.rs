//! The interface through which the code that sends alarm mails reads the alarms of the deployed
//! app. The mail code and the app code are in separate crates, which both depend on this crate.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use ringfort_observe::alarm::Subject;

/// An alarm that the app has raised. It is stored as JSON while a mail about it is unsent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppAlarm {
    pub name: String,
    /// The class of the app objects that have the alarm.
    /// `None` if the app has raised the alarm for the whole cluster.
    pub class: Option<String>,
    pub text: String,
    /// What an operator should do about the alarm.
    pub to_do: String,
    pub subject: Subject,
}

/// One page of the ids of the app objects that have an alarm.
pub struct IdPage {
    pub ids: Vec<String>,
    /// The cursor of the next page, or `None` on the last page.
    pub next_cursor: Option<Vec<u8>>,
}

pub trait AppAlarms: Send + Sync {
    /// Whether an app is running and its manifest does not declare this alarm.
    fn is_unknown(&self, name: &str) -> bool;

    fn list(&self) -> Vec<AppAlarm>;

    /// Lists the objects that have this alarm. An alarm without a class has a single empty id.
    fn objects<'a>(
        &'a self,
        alarm: &'a AppAlarm,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'a, Result<IdPage, NodeError>>;
}
