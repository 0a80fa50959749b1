//! Lists the black boxes in the cluster, with the size, size limit and age of each. A black box is
//! a copy of a node's logs and crash reports, stored on another node.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::blackbox::{BLACKBOX_DIR, BlackBox, PEERS_DIR, REPLICATED_LOGS};
use crate::logs;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{BLACK_BOX_BYTES_MAX, BLACK_BOXES_MAX};
use ringfort_base::{sort, time};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_runtime::worker;
use ringfort_store::crashes::CrashReportDir;

/// Describes a black box that one node stores for another. Nodes exchange this description as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBox {
    /// The node whose logs were copied.
    #[serde(rename = "of")]
    pub source_node: NodeId,
    /// The size of the logs and crash reports in the copy.
    pub bytes: u64,
    /// The upper limit of `bytes`.
    pub bytes_max: u64,
    /// When the newest line was logged, or null if there is none.
    #[serde(rename = "newest")]
    pub newest_line_at: Option<String>,
}

/// A black box: a copy of a node's logs and crash reports, stored on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BoxKept")]
pub struct StoredBoxView {
    /// In the list `kept_by`, the node that stores the copy. In the list `keeps`, the node that
    /// wrote the logs.
    pub node: NodeId,
    /// The name of `node`.
    pub name: String,
    /// The size of the logs and crash reports in the copy.
    pub bytes: u64,
    /// The upper limit of `bytes`.
    pub bytes_max: u64,
    /// When the newest line was logged, or null if there is none.
    pub newest: Option<String>,
}

/// The black boxes that concern a given node: the copies of its logs on other nodes, and its copies
/// of other nodes' logs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct BoxesView {
    /// The nodes that store a copy of the given node's logs. Nodes that did not respond are
    /// omitted.
    pub kept_by: Vec<StoredBoxView>,
    /// The nodes whose logs the given node stores. Empty if the given node did not respond.
    pub keeps: Vec<StoredBoxView>,
}

impl BlackBox {
    /// Lists the black boxes that this node stores, as a response to a diagnosis request.
    pub async fn boxes_response(&self) -> DiagnosisResponse {
        let peers_dir = self.blackbox_dir().join(PEERS_DIR);
        let crash_dir = CrashReportDir::in_data_dir(self.disk.dir());
        let listing = worker::run_blocking("looking at black boxes", move || {
            Ok(list_boxes(&peers_dir, &crash_dir))
        });
        let stored_boxes = listing.await.unwrap_or_default();
        DiagnosisResponse::BlackBoxes(
            stored_boxes
                .iter()
                .filter_map(|stored_box| Some(Blob(serde_json::to_vec(stored_box).ok()?.into())))
                .collect(),
        )
    }

    /// Queries all nodes. Returns the copies of `node`'s logs, and the copies that `node` stores
    /// for other nodes.
    pub(crate) async fn boxes_of(&self, node: NodeId) -> BoxesView {
        let node_names = self.control.node_names();
        let name_of = |id: NodeId| {
            node_names
                .get(&id)
                .cloned()
                .unwrap_or_else(|| format!("machine {id}"))
        };
        let to_view = |peer: NodeId, stored_box: StoredBox| StoredBoxView {
            node: peer,
            name: name_of(peer),
            bytes: stored_box.bytes,
            bytes_max: stored_box.bytes_max,
            newest: stored_box.newest_line_at,
        };

        let mut boxes = BoxesView::default();
        for response in self
            .cluster
            .diagnose_all(&DiagnosisRequest::BlackBoxes, self.boxes_response())
            .await
        {
            let Ok(DiagnosisResponse::BlackBoxes(encoded_boxes)) = response.response else {
                continue;
            };
            for stored_box in encoded_boxes
                .iter()
                .take(2 * BLACK_BOXES_MAX)
                .filter_map(|encoded| serde_json::from_slice::<StoredBox>(&encoded.0).ok())
            {
                if response.node == node {
                    boxes
                        .keeps
                        .push(to_view(stored_box.source_node, stored_box));
                } else if stored_box.source_node == node {
                    boxes.kept_by.push(to_view(response.node, stored_box));
                }
            }
        }
        boxes
    }

    /// The time of the newest log line of `node` in the copies on other nodes.
    pub async fn last_log_time(&self, node: NodeId) -> Option<String> {
        // These RFC 3339 times all have the same time zone and length, so they sort as text.
        self.boxes_of(node)
            .await
            .kept_by
            .into_iter()
            .filter_map(|stored_box| stored_box.newest)
            .max()
    }
}

/// The time of the newest log line in each black box in `data_dir`, keyed by the node that wrote
/// the logs.
pub fn last_log_times(data_dir: &Path) -> BTreeMap<NodeId, String> {
    let boxes = list_boxes(
        &data_dir.join(BLACKBOX_DIR).join(PEERS_DIR),
        &CrashReportDir::in_data_dir(data_dir),
    );
    boxes
        .into_iter()
        .filter_map(|stored_box| Some((stored_box.source_node, stored_box.newest_line_at?)))
        .collect()
}

/// The boxes in the directory `peers_dir`, sorted by node.
fn list_boxes(peers_dir: &Path, crash_dir: &CrashReportDir) -> Vec<StoredBox> {
    let entries = fs::read_dir(peers_dir).into_iter().flatten().flatten();
    let node_dirs = entries.filter_map(|entry| {
        Some((
            NodeId(entry.file_name().to_str()?.parse().ok()?),
            entry.path(),
        ))
    });

    let mut boxes: Vec<StoredBox> = node_dirs
        .map(|(node, dir)| {
            let log_dirs = REPLICATED_LOGS.map(|log| dir.join(log));
            let last_timestamp = |log_dir: &std::path::PathBuf| {
                let header = logs::last_line_header(&logs::reader(log_dir.clone())).ok()??;
                Some(header.key.stamp)
            };
            StoredBox {
                source_node: node,
                bytes: log_dirs
                    .iter()
                    .map(|log_dir| directory_bytes(log_dir))
                    .sum::<u64>()
                    + crash_dir.stored_bytes_for(node),
                bytes_max: BLACK_BOX_BYTES_MAX,
                newest_line_at: log_dirs
                    .iter()
                    .filter_map(last_timestamp)
                    .max()
                    .map(|stamp| time::rfc3339(stamp.ms())),
            }
        })
        .collect();
    sort::by_key(&mut boxes, |stored_box| stored_box.source_node);
    boxes
}

fn directory_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files
        .filter_map(|file| file.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::list_boxes;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::BLACK_BOX_BYTES_MAX;
    use ringfort_proto::diagnostics::stamp::Stamp;
    use ringfort_store::crashes::CrashReportDir;

    #[test]
    fn box_reports_its_total_size_and_the_time_of_its_newest_line() {
        let dir = tempfile::tempdir().unwrap();
        let peers_dir = dir.path().join("peers");
        let line = |ms| {
            let stamp = Stamp::start_of_ms(ms);
            format!(
                "{{\"stamp\":\"{stamp}\",\"node\":3,\"n\":1,\"level\":\"info\",\"target\":\"t\"}}\n"
            )
        };
        for (log, ms) in [("log", 1000), ("figures", 5000)] {
            fs::create_dir_all(peers_dir.join("3").join(log)).unwrap();
            fs::write(
                peers_dir
                    .join("3")
                    .join(log)
                    .join("00000000000000000000.log"),
                line(ms),
            )
            .unwrap();
        }
        fs::create_dir_all(peers_dir.join("7")).unwrap();
        fs::create_dir_all(peers_dir.join("no-node")).unwrap();
        let boxes = list_boxes(&peers_dir, &CrashReportDir::in_data_dir(dir.path()));
        assert_eq!(
            boxes
                .iter()
                .map(|stored_box| stored_box.source_node)
                .collect::<Vec<_>>(),
            [NodeId(3), NodeId(7)]
        );
        assert_eq!(
            (boxes[0].bytes, boxes[0].bytes_max),
            (2 * line(1).len() as u64, BLACK_BOX_BYTES_MAX)
        );
        assert_eq!(
            boxes[0].newest_line_at.as_deref(),
            Some("1970-01-01T00:00:05.000Z")
        );
        assert_eq!(
            (boxes[1].bytes, boxes[1].newest_line_at.as_deref()),
            (0, None)
        );
        assert_eq!(
            list_boxes(
                &dir.path().join("none"),
                &CrashReportDir::in_data_dir(dir.path())
            ),
            []
        );
    }
}
