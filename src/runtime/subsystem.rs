//! The interface through which a subsystem reports to the diagnostics. `node/assemble.rs` lists the
//! subsystems once, and metrics, alarms and bundles read that list.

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
    /// Its rows of `/metrics`.
    fn gauges(&self) -> Vec<Gauge> {
        Vec::new()
    }

    /// Its current counts, such as the number of present devices. The report shows lasting changes
    /// in them.
    fn levels(&self) -> Vec<(Series, u64)> {
        Vec::new()
    }

    /// Which of its parts use which others, so that a failure can be traced to its cause.
    fn dependencies(&self) -> Dependencies {
        Dependencies::default()
    }

    /// Problems of this machine, which is `me`. The alarm puts the machine's name before each
    /// cause. It is called every second, so it must not block.
    fn own_findings(&self, _me: Subject) -> Vec<Finding> {
        Vec::new()
    }

    /// Like [`Self::own_findings`], for findings whose cause already names its subject.
    fn findings(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Its file in a support bundle. It must hold no data of the customer.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        None
    }
}

/// A JSON document of a bundle. `diagnostics/bundle/fields.txt` must declare its fields.
pub struct BundlePart<'s> {
    pub name: &'static str,
    /// Whether all machines are asked for it, and not only this one.
    pub asks_all: bool,
    pub document: BoxFuture<'s, Value>,
}

impl<'s> BundlePart<'s> {
    pub fn new(name: &'static str, document: impl Future<Output = Value> + Send + 's) -> Self {
        Self {
            name,
            asks_all: false,
            document: Box::pin(document),
        }
    }

    pub fn of_all_machines(
        name: &'static str,
        document: impl Future<Output = Value> + Send + 's,
    ) -> Self {
        Self {
            asks_all: true,
            ..Self::new(name, document)
        }
    }
}
