//! Builds a support bundle (an archive of diagnostic data for the vendor) from the files of a
//! machine that fails at every start. A bundle from a healthy peer is more complete, but a cluster
//! of one machine has no such peer.

use std::sync::Arc;

use serde_json::{Value, json};

use super::Rescue;
use super::summary::Overview;
use crate::bundle::error::CollectError;
use crate::bundle::{Bundle, BundleOptions, SUMMARY_DOCUMENT, pack_offline};
use crate::crashes::view::CrashQuery;
use crate::log_search::LogQuery;
use crate::summary::Summary;
use ringfort_base::limits::{BUNDLE_CRASH_REPORTS, BUNDLE_LOG_LINES};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

impl Rescue {
    /// Builds a bundle and retains it for download. Fails if the bundle would contain a secret.
    /// Also fails if `options.hide_names` is set: the names to hide are listed in the Raft state,
    /// which this process does not open.
    pub async fn create_bundle(&self, options: BundleOptions) -> Result<Arc<Bundle>, NodeError> {
        if options.hide_names {
            let reason = "a machine that does not serve cannot tell which names to hide; make the file on another machine, or \
                          leave that out";
            return Err(NodeError::Unprocessable(reason.to_owned()));
        }

        let overview = self.overview().await?;
        let crash_list = self.crashes(CrashQuery::default()).await?;
        let mut crashes = Vec::new();
        for view in crash_list.crashes.iter().take(BUNDLE_CRASH_REPORTS) {
            crashes.extend(self.crash_report(view.crash.id.as_str()).await.ok());
        }

        let lines_max = if options.small {
            BUNDLE_LOG_LINES / 10
        } else {
            BUNDLE_LOG_LINES
        };
        let log = self
            .log_page(LogQuery {
                lines_max,
                ..LogQuery::default()
            })
            .await;
        // If the log is unreadable, build the bundle anyway. Its other parts may explain the disk's
        // problem.
        let log = log
            .map(|page| json!({ "lines": page.lines, "more": page.next_cursor.is_some() }))
            .map_err(CollectError::from);

        let has_more_crashes = crash_list.crashes.len() > BUNDLE_CRASH_REPORTS;
        let documents = vec![
            (
                SUMMARY_DOCUMENT,
                Ok(json!(Summary::for_crash_loop(self.0.cluster, &crashes))),
            ),
            (
                "alarms",
                Ok(json!({ "alarms": [{ "alarm": rescue_alarm(&overview) }] })),
            ),
            (
                "rescue",
                Ok(
                    json!({ "state": overview.state, "ends": overview.ends, "release": overview.release, "checks": overview.checks }),
                ),
            ),
            (
                "crashes",
                Ok(
                    json!({ "crashes": crashes, "damaged": crash_list.damaged, "more": has_more_crashes }),
                ),
            ),
            ("log", log),
        ];

        let data_dir = self.0.node_dir.data_dir.clone();
        let machine_name = self.0.name.clone();
        let age_key = self.0.age_key.clone();
        let pack_job = move || {
            Ok(pack_offline(
                documents,
                &data_dir,
                options,
                &machine_name,
                age_key.as_ref(),
            )?)
        };
        let bundle = Arc::new(worker::run_blocking("packing a bundle", pack_job).await?);

        *self.0.bundle.lock() = Some(Arc::clone(&bundle));
        Ok(bundle)
    }

    /// Returns the bundle with this id. Only the latest bundle is retained.
    pub fn bundle(&self, id: &str) -> Result<Arc<Bundle>, NodeError> {
        let not_found_error = || NodeError::not_found("bundle", id);
        self.0
            .bundle
            .lock()
            .clone()
            .filter(|bundle| bundle.view.id == id)
            .ok_or_else(not_found_error)
    }
}

/// Describes the node's failure in the JSON form of an alarm.
fn rescue_alarm(overview: &Overview) -> Value {
    let reason = overview
        .last
        .as_ref()
        .map_or("", |last_exit| last_exit.reason.as_str());
    let steps = overview
        .steps
        .iter()
        .map(|step| format!("{} {}", step.words, step.command).trim().to_owned());
    json!({
        "code": "rescue",
        "cause": format!("{} fails at every start. {} {reason}", overview.name, overview.means),
        "since": overview.since,
        "to_do": steps.collect::<Vec<_>>().join(" "),
    })
}
