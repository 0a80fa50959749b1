//! Builds the files of a bundle, each with its manifest entry: size, hash, source, collection time,
//! and what is missing from it.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::bundle::documents::{Documents, items, text};
use crate::bundle::error::PackError;
use crate::bundle::{FileView, SUMMARY, report};
use ringfort_base::{checksum, codec, time};

/// The source of a document that was collected from the whole cluster.
pub const ALL_MACHINES: &str = "all machines";
/// The source of a document that holds only this node's view.
pub const THIS_MACHINE: &str = "the machine that made the bundle";
/// The source of a document that was read from files while no node ran.
pub const LOCAL_DISK: &str = "the disk of the machine that made the bundle";

/// How a document was collected.
pub struct Origin {
    pub source: &'static str,
    pub took_ms: u64,
    /// Why the collector failed.
    pub failure: Option<String>,
}

/// Builds the files of a bundle: the documents, the logs and the report. A file whose collector
/// failed has no bytes and no hash.
pub fn files(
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
            failure: failed,
        } = origin;
        let path = if *name == SUMMARY {
            format!("{name}.json")
        } else {
            format!("data/{name}.json")
        };
        let document = documents.get(name);
        let bytes = document.map(serde_json::to_vec_pretty).transpose()?;

        // The report lists unresponsive machines by itself, so `gaps` omits them.
        gaps.extend(
            failed
                .clone()
                .or_else(|| describe_truncation(document?))
                .map(|why| format!("{path}: {why}")),
        );
        files.push(file_entry(
            path,
            bytes.unwrap_or_default(),
            source,
            *took_ms,
            failed.clone().or_else(|| describe_gaps(document?)),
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
    let page = report::render(documents, gaps, machine_name, now_ms)?;
    files.push(file_entry(
        "report.html".to_owned(),
        page.into(),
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

/// Describes the gaps that a document reports: truncated older entries, and the data of machines
/// that did not respond or have left.
fn describe_gaps(document: &Value) -> Option<String> {
    let unanswered = document
        .get("unanswered")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let unanswered = unanswered.map(|(node, why)| format!("machine {node}: {}", text(why, "")));

    let silent = items(document, "/silent")
        .iter()
        .chain(items(document, "/unheard"));
    let silent = silent.map(|machine| {
        format!(
            "machine {}: {}",
            text(machine, "/node"),
            text(machine, "/reason")
        )
    });

    let gone = items(document, "/machines")
        .iter()
        .filter(|machine| machine.get("why").is_some());
    let gone = gone.map(|machine| format!("{}: {}", text(machine, "/name"), text(machine, "/why")));

    let departed = items(document, "/departed")
        .iter()
        .map(|node| format!("machine {node}: it has left the cluster"));

    join_reasons(
        &describe_truncation(document)
            .into_iter()
            .chain(unanswered)
            .chain(silent)
            .chain(gone)
            .chain(departed)
            .collect::<Vec<_>>(),
    )
}

/// Reports that a document was truncated.
fn describe_truncation(document: &Value) -> Option<String> {
    document
        .get("more")?
        .as_bool()?
        .then(|| "older entries were left out for size or time".to_owned())
}

fn join_reasons(reasons: &[String]) -> Option<String> {
    (!reasons.is_empty()).then(|| reasons.join("; "))
}
