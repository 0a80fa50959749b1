//! The interface through which a subsystem reports its metrics, problems and diagnostic data.
//! `node/assemble.rs` lists the subsystems once, and metrics, alarms and support bundles read that
//! list.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;

use crate::telemetry::Gauge;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_observe::outcomes::Series;
use ringfort_observe::outcomes::dependencies::Dependencies;

pub type Subsystems = Arc<[Arc<dyn Subsystem>]>;

/// A subsystem implements only the methods for which it has something to report.
pub trait Subsystem: Send + Sync {
    /// The subsystem's rows of `/metrics`.
    fn gauges(&self) -> Vec<Gauge> {
        Vec::new()
    }

    /// The subsystem's current counts, such as the number of present devices. The diagnostics
    /// subsystem reports lasting changes in these counts.
    fn levels(&self) -> Vec<(Series, u64)> {
        Vec::new()
    }

    /// Which of the subsystem's parts depend on which others, so that a failure can be traced to
    /// its cause.
    fn dependencies(&self) -> Dependencies {
        Dependencies::default()
    }

    /// The subsystem's problems on this machine, which `this_machine` identifies. Each finding
    /// raises an alarm, whose text is the machine's name followed by the finding's cause. This
    /// method is called every second, so it must not block.
    fn own_findings(&self, _this_machine: Subject) -> Vec<Finding> {
        Vec::new()
    }

    /// Like [`Self::own_findings`], but the alarm's text does not begin with the machine's name.
    /// Use it if the finding's cause already says what is affected.
    fn findings(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// The subsystem's file in a support bundle. The file must hold no customer data.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        None
    }
}

/// A JSON document in a support bundle. `diagnostics/bundle/fields.txt` must declare its fields.
pub struct BundlePart<'s> {
    pub name: &'static str,
    /// Whether the document is collected from all machines, and not only from this machine.
    pub is_from_all_machines: bool,
    pub document: BoxFuture<'s, Value>,
}

impl<'s> BundlePart<'s> {
    pub fn new(name: &'static str, document: impl Future<Output = Value> + Send + 's) -> Self {
        Self {
            name,
            is_from_all_machines: false,
            document: Box::pin(document),
        }
    }

    pub fn of_all_machines(
        name: &'static str,
        document: impl Future<Output = Value> + Send + 's,
    ) -> Self {
        Self {
            is_from_all_machines: true,
            ..Self::new(name, document)
        }
    }
}
