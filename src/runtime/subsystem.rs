//! The interface through which a subsystem reports its metrics, problems and diagnostic data.
//! `node/assemble.rs` builds a single list of all subsystems. That list feeds the metrics, the
//! alarms and support bundles (archives of diagnostic data for the vendor).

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
    /// The subsystem's values for the `/metrics` endpoint.
    fn gauges(&self) -> Vec<Gauge> {
        Vec::new()
    }

    /// Current counts, such as the number of online devices. The diagnostics subsystem monitors
    /// them, and reports any lasting rise or fall.
    fn monitored_counts(&self) -> Vec<(Series, u64)> {
        Vec::new()
    }

    /// The dependencies among the subsystem's parts. They are used to trace a failure to its cause.
    fn dependencies(&self) -> Dependencies {
        Dependencies::default()
    }

    /// The subsystem's current problems on this machine. Each problem (a `Finding`) raises an
    /// alarm, whose text is the machine's name followed by the finding's cause. This method is
    /// called every second, so it must not block.
    fn local_findings(&self, _this_machine: Subject) -> Vec<Finding> {
        Vec::new()
    }

    /// Like [`Self::local_findings`], but the alarm's text omits the machine's name. Use this
    /// method if the finding's cause already names what is affected.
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
    /// True if the document covers all machines, and false if it covers only this machine.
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
