//! Builds the files of a diagnostics bundle, each with its manifest entry: size, hash, source,
//! collection time, and what is missing from it.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::bundle::documents::{Documents, items, text};
use crate::bundle::error::PackError;
use crate::bundle::{FileView, SUMMARY_DOCUMENT, report};
use ringfort_base::{checksum, codec, time};

/// The source of a document that was collected from the whole cluster.
pub const SOURCE_ALL_MACHINES: &str = "all machines";
/// The source of a document that holds only this node's view.
pub const SOURCE_THIS_MACHINE: &str = "the machine that made the bundle";
/// The source of a document that was read from files while no node ran.
pub const SOURCE_LOCAL_DISK: &str = "the disk of the machine that made the bundle";

/// How a document was collected.
pub struct Origin {
    pub source: &'static str,
    pub took_ms: u64,
    /// Why the document could not be collected.
    pub failure: Option<String>,
}

/// Builds the files of a bundle: the documents, the logs and the report. A file whose document
/// could not be collected has no bytes and no hash.
pub fn build_files(
    documents: &Documents,
    origins: &BTreeMap<&'static str, Origin>,
    machine_name: &str,
    now_ms: u64,
) -> Result<Vec<(FileView, Vec<u8>)>, PackError> {
    let mut files = Vec::new();
    let mut gaps = Vec::new();
    for (name, origin) in origins {
        let Origin {
            source,
            took_ms,
            failure,
        } = origin;
        let path = if *name == SUMMARY_DOCUMENT {
            format!("{name}.json")
        } else {
            format!("data/{name}.json")
        };
        let document = documents.get(name);
        let bytes = document.map(serde_json::to_vec_pretty).transpose()?;

        // `gaps` goes into the report. It omits unresponsive machines, because the report lists
        // those separately.
        gaps.extend(
            failure
                .clone()
                .or_else(|| describe_truncation(document?))
                .map(|reason| format!("{path}: {reason}")),
        );
        files.push(file_entry(
            path,
            bytes.unwrap_or_default(),
            source,
            *took_ms,
            failure.clone().or_else(|| describe_gaps(document?)),
        ));
    }

    let started = time::mono();
    let logs = report::plain_logs(documents);
    let took_ms = time::millis(started.elapsed());
    let log_gaps = documents.get("log").and_then(describe_gaps);
    for (name, log) in logs {
        files.push(file_entry(
            format!("logs/{name}.log"),
            log.into(),
            "data/log.json",
            took_ms,
            log_gaps.clone(),
        ));
    }

    let started = time::mono();
    let report_gaps = join_reasons(&gaps);
    let report_html = report::render(documents, gaps, machine_name, now_ms)?;
    files.push(file_entry(
        "report.html".to_owned(),
        report_html.into(),
        "data/*.json",
        time::millis(started.elapsed()),
        report_gaps,
    ));
    Ok(files)
}

fn file_entry(
    path: String,
    bytes: Vec<u8>,
    source: &'static str,
    took_ms: u64,
    missing: Option<String>,
) -> (FileView, Vec<u8>) {
    let sha256 = if bytes.is_empty() {
        String::new()
    } else {
        codec::hex(&checksum::sha256(&[&bytes]))
    };
    (
        FileView {
            path,
            bytes: bytes.len(),
            sha256,
            source: source.to_owned(),
            took_ms,
            missing,
        },
        bytes,
    )
}

/// Describes what a document marks as missing: truncated older entries, and the data of machines
/// that did not respond or have left.
fn describe_gaps(document: &Value) -> Option<String> {
    let unanswered_machines = document
        .get("unanswered")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let unanswered_machines =
        unanswered_machines.map(|(node, reason)| format!("machine {node}: {}", text(reason, "")));

    let silent_machines = items(document, "/silent")
        .iter()
        .chain(items(document, "/unheard"));
    let silent_machines = silent_machines.map(|machine| {
        format!(
            "machine {}: {}",
            text(machine, "/node"),
            text(machine, "/reason")
        )
    });

    let down_machines = items(document, "/machines")
        .iter()
        .filter(|machine| machine.get("why").is_some());
    let down_machines = down_machines
        .map(|machine| format!("{}: {}", text(machine, "/name"), text(machine, "/why")));

    let departed_machines = items(document, "/departed")
        .iter()
        .map(|node| format!("machine {node}: it has left the cluster"));

    join_reasons(
        &describe_truncation(document)
            .into_iter()
            .chain(unanswered_machines)
            .chain(silent_machines)
            .chain(down_machines)
            .chain(departed_machines)
            .collect::<Vec<_>>(),
    )
}

/// Returns a note if older entries were dropped from the document.
fn describe_truncation(document: &Value) -> Option<String> {
    document
        .get("more")?
        .as_bool()?
        .then(|| "older entries were left out for size or time".to_owned())
}

fn join_reasons(reasons: &[String]) -> Option<String> {
    (!reasons.is_empty()).then(|| reasons.join("; "))
}
