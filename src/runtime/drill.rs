//! Injects faults into a running node, for tests and for operators. The code calls fault injection
//! a *drill*.
//!
//! If the environment variable `RINGFORT_TEST_CUT_FILE` names a file, the node polls that file for
//! keywords that select the faults. A network fault lasts while its keyword is in the file. A
//! failure such as `abort` happens once each time its keyword is added.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use crate::worker;
use ringfort_base::id::NodeId;
use ringfort_base::limits::FAULT_FILE_POLL_INTERVAL;
use ringfort_base::time;
use ringfort_net::peer::Peers;
use ringfort_net::wire::Lane;

pub mod age;
mod fail;
pub mod kept;
pub mod spare;

pub use fail::{maybe_panic_in_body, maybe_panic_in_body_producer, maybe_panic_in_request};

const DRILL_FILE_BYTES_MAX: u64 = 1024;

/// The environment variable that names the drill file.
pub const DRILL_FILE_VAR: &str = "RINGFORT_TEST_CUT_FILE";

/// `log_storm` paces itself by reading the clock once per this many log lines. Even the highest
/// rate that tests use then needs only 100 readings a second.
const STORM_BATCH_LINES: u32 = 1000;

/// Starts to poll the drill file, if the environment names one. A missing file injects nothing. The
/// file's keywords are separated by whitespace:
///
/// - `control`, `gossip`, `requests` and `bulk` cut the lane of that name to all other nodes. A
///   lane is the connection for one class of traffic.
/// - `loss=50` drops half of the incoming messages.
/// - `storm=1000` logs that many lines a second.
/// - `clock=32400` moves the wall clock ahead by that many seconds.
/// - `age=86400` advances both the wall clock and the uptime by that many seconds (see `age`).
/// - `no-box` stops sending logs to peers and sampling metrics (see `spare`).
/// - `no-seats` stops changes to the set of Raft voters (see `spare`).
/// - `abort` and similar words make the node fail (see `fail`).
///
/// A suffix such as `@2` limits a keyword to the node with that id.
pub fn start_fault_injection(peers: &Peers, node: NodeId) {
    let Some(path) = std::env::var_os(DRILL_FILE_VAR).map(PathBuf::from) else {
        return;
    };
    tracing::error!(
        path = %path.display(),
        "{DRILL_FILE_VAR} is set: lanes to other nodes are cut and messages lost as this file says; unset it on a machine that \
         is to serve"
    );
    let peers = peers.clone();
    worker::spawn_supervised("drill", move || {
        poll_drill_file(peers.clone(), node, path.clone())
    });
}

async fn poll_drill_file(peers: Peers, node: NodeId, path: PathBuf) {
    let mut cut_lanes = BTreeSet::new();
    let mut applied_loss_percent = 0;
    let mut failure_trigger = fail::FailureTrigger::new(&read_drill_file(&path), node);

    loop {
        let text = read_drill_file(&path);
        failure_trigger.trigger_new(&text);
        let keywords = keywords_for(node, &text);
        spare::apply_keywords(&keywords);
        age::set_clock_offsets(
            number_after(&keywords, "age="),
            number_after(&keywords, "clock="),
        );
        let lines_per_s = number_after(&keywords, "storm=");
        let storm_task = tokio::task::spawn_blocking(move || log_storm(lines_per_s));
        let lanes_to_cut = named_lanes(&keywords);
        let loss_percent: u8 = number_after(&keywords, "loss=");

        if loss_percent != applied_loss_percent {
            tracing::warn!(
                percent = loss_percent,
                "a drill changed how many messages are lost"
            );
            peers.set_loss_percent(loss_percent);
            applied_loss_percent = loss_percent;
        }

        for lane in Lane::ALL {
            let lane_name = lane.name();
            if lanes_to_cut.contains(lane_name) != cut_lanes.contains(lane_name) {
                tracing::warn!(
                    lane = lane_name,
                    cut = lanes_to_cut.contains(lane_name),
                    "a drill changed a lane"
                );
                peers.set_cut(Some(lane), None, lanes_to_cut.contains(lane_name));
            }
        }
        cut_lanes = lanes_to_cut;

        tokio::time::sleep(FAULT_FILE_POLL_INTERVAL).await;
        let _join_result = storm_task.await;
    }
}

/// Returns the keywords that apply to a node: those without an `@ID` suffix, and those with the
/// node's id. The suffix is removed.
fn keywords_for(node: NodeId, text: &str) -> String {
    let keywords = text
        .split_whitespace()
        .filter_map(|word| match word.split_once('@') {
            Some((word, node_suffix)) => (node_suffix == node.to_string()).then_some(word),
            None => Some(word),
        });
    keywords.collect::<Vec<_>>().join(" ")
}

/// The lanes that the text names.
fn named_lanes(text: &str) -> BTreeSet<&'static str> {
    let is_named = |lane: &Lane| text.split_whitespace().any(|word| word == lane.name());
    Lane::ALL
        .into_iter()
        .filter(is_named)
        .map(Lane::name)
        .collect()
}

/// Logs `lines_per_s` lines a second, for a tenth of a second. The lines come from several call
/// sites, as on a failing node.
fn log_storm(lines_per_s: u32) {
    let started_at = time::mono();
    for line in 0..lines_per_s / 10 {
        // Spread the lines evenly, like errors that occur on each request.
        if line % STORM_BATCH_LINES == 0 {
            let due_offset = Duration::from_secs(1) * line / lines_per_s;
            std::thread::park_timeout(due_offset.saturating_sub(started_at.elapsed()));
        }
        match line % 4 {
            0 => tracing::info!(line, "a storm of lines"),
            1 => tracing::warn!(line, "a storm of lines, in another place"),
            2 => tracing::info!(line, what = "where", "a storm of lines from a third one"),
            _ => tracing::info!("a storm of lines from a fourth one"),
        }
    }
}

/// Parses the number in a keyword such as `loss=50`. Returns 0 if no keyword has this prefix, or if
/// the number is invalid for `N`.
fn number_after<N: FromStr + Default>(text: &str, prefix: &str) -> N {
    let value = text
        .split_whitespace()
        .find_map(|word| word.strip_prefix(prefix));
    value
        .and_then(|number| number.parse().ok())
        .unwrap_or_default()
}

fn read_drill_file(path: &Path) -> String {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path);
    // An unreadable file counts as empty.
    let _read_result =
        file.and_then(|file| file.take(DRILL_FILE_BYTES_MAX).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{keywords_for, named_lanes, number_after, read_drill_file};
    use ringfort_base::id::NodeId;

    #[test]
    fn the_drill_file_is_parsed_into_lanes_numbers_and_keywords() {
        assert_eq!(named_lanes(""), BTreeSet::new());
        assert_eq!(
            named_lanes("bulk\n control\tcontrols x\n"),
            BTreeSet::from(["bulk", "control"])
        );
        assert_eq!(
            ["", "loss=x", "bulk loss=50", "loss=300"]
                .map(|text| number_after::<u8>(text, "loss=")),
            [0, 0, 50, 0]
        );
        assert_eq!(
            ["", "clock=x", "clock=32400", "bulk clock=-60"]
                .map(|text| number_after::<i64>(text, "clock=")),
            [0, 0, 32_400, -60]
        );
        assert_eq!(
            ["", "storm=x", "bulk storm=5 loss=1"].map(|text| number_after::<u32>(text, "storm=")),
            [0, 0, 5]
        );
        assert_eq!(
            keywords_for(NodeId(2), "bulk loss=5@2 gossip@12 storm=3@1 control@2"),
            "bulk loss=5 control"
        );
        assert_eq!(read_drill_file(std::path::Path::new("/nothing/here")), "");
    }
}
