//! Records which bundle went to whom and when, in the audit log. Bundles are often made when the cluster has no
//! majority and cannot write that log. The machine then uses a local file.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::bundle::Bundles;
use ringfort_base::{schema, sort, time};
use ringfort_proto::access::audit::Chain;
use ringfort_proto::control::Command;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::data_dir;

/// The timeout for the audit log and for the disk. Either may be the fault that the bundle is meant to explain.
const PATIENCE: Duration = Duration::from_secs(2);
/// A JSON list of [`Step`].
const FILE: &str = "bundles/unaudited.json";
/// Steps kept in that file and shown: more than a year of support cases.
const STEPS_MAX: usize = 100;

/// Somebody made, fetched or sent a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Step {
    #[schemars(transform = schema::time)]
    pub at: String,
    pub by: String,
    /// Null for the control socket.
    pub from: Option<IpAddr>,
    pub what: String,
}

impl Bundles {
    /// Newest first.
    pub async fn history(&self) -> Vec<Step> {
        let path = self.disk.dir().join(FILE);
        let reading = worker::block("reading who got bundles", move || Ok(read(&path)));
        let mut steps = tokio::time::timeout(PATIENCE, reading).await.ok().and_then(Result::ok).unwrap_or_default();
        let state = self.control.state();
        let is_of_bundle =
            |what: &str| what.split_once(' ').is_some_and(|(_, rest)| rest.starts_with("diagnostics bundle "));
        let audited = state.audit_chain(Chain::All).entries().filter(|entry| is_of_bundle(&entry.what));
        steps.extend(audited.map(|entry| Step {
            at: time::rfc3339(entry.by.at_ms),
            by: entry.by.name.clone(),
            from: entry.by.from,
            what: entry.what.clone(),
        }));
        sort::by(&mut steps, |one, other| one.at.cmp(&other.at));
        newest(steps)
    }

    /// Records the download of a whole bundle, or of one of its files.
    pub async fn note_download(self: &Arc<Self>, caller: &Caller, id: &str, file: Option<&str>) {
        let what = match file {
            Some(file) => format!("reads diagnostics bundle {id}, file {file}"),
            None => format!("downloads diagnostics bundle {id}"),
        };
        self.note_bundle(caller, what).await;
    }

    /// `what` is a verb followed by `diagnostics bundle`.
    pub(crate) async fn note_bundle(self: &Arc<Self>, caller: &Caller, what: String) {
        let noted =
            tokio::time::timeout(PATIENCE, self.control.order_in_words(caller, what.clone(), Command::Note)).await;
        if matches!(noted, Ok(Ok(_))) {
            return;
        }
        tracing::warn!(by = %caller.name, what, "the audit could not be told");
        let step = Step { at: time::rfc3339(time::wall_ms()), by: caller.name.to_string(), from: caller.from, what };
        let this = self.clone();
        let doing = "noting who got a bundle";
        let writing = worker::block(doing, move || {
            let _alone = this.noting.lock();
            append(&this.disk.dir().join(FILE), step).map_err(|source| NodeError::Io { doing, source })
        });
        let _the_log_has_it = tokio::time::timeout(PATIENCE, writing).await;
    }
}

/// The last steps, newest first. Reads of single files fill at most half of the list, so they cannot hide a download.
fn newest(steps: Vec<Step>) -> Vec<Step> {
    let mut places_for_reads = 0..STEPS_MAX / 2;
    let has_place = |step: &Step| !step.what.starts_with("reads ") || places_for_reads.next().is_some();
    steps.into_iter().rev().filter(has_place).take(STEPS_MAX).collect()
}

fn read(path: &Path) -> Vec<Step> {
    fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

fn append(path: &Path, step: Step) -> std::io::Result<()> {
    let mut steps = read(path);
    steps.push(step);
    let steps: Vec<Step> = newest(steps).into_iter().rev().collect();
    data_dir::write_whole(path, &serde_json::to_vec(&steps)?)
}
