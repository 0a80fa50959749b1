//! Builds the files of a diagnostics bundle and their manifest entries. An entry states the file's
//! size, hash, source, collection time and gaps (missing data).

use std::collections::BTreeMap;

use serde_json::Value;

use crate::bundle::documents::{Documents, items_at, text_at};
use crate::bundle::error::PackError;
use crate::bundle::{FileView, SUMMARY_DOCUMENT, report};
use ringfort_base::{checksum, codec, time};

/// The source of a document that was collected from the whole cluster.
pub const SOURCE_ALL_MACHINES: &str = "all machines";
/// The source of a document that holds only this node's view.
pub const SOURCE_THIS_MACHINE: &str = "the machine that made the bundle";
/// The source of a document that was read from files while the node was not running.
pub const SOURCE_LOCAL_DISK: &str = "the disk of the machine that made the bundle";

/// How a document was collected.
pub struct CollectionInfo {
    pub source: &'static str,
    pub took_ms: u64,
    /// Why the document could not be collected.
    pub failure: Option<String>,
}

/// Builds the files of a bundle: the documents, the logs and the report. If a document could not be
/// collected, its file is empty and has no hash.
pub fn build_files(
    documents: &Documents,
    collection_infos: &BTreeMap<&'static str, CollectionInfo>,
    machine_name: &str,
    now_ms: u64,
) -> Result<Vec<(FileView, Vec<u8>)>, PackError> {
    let mut files = Vec::new();
    let mut report_gap_notes = Vec::new();
    for (name, collection_info) in collection_infos {
        let CollectionInfo {
            source,
            took_ms,
            failure,
        } = collection_info;
        let path = if *name == SUMMARY_DOCUMENT {
            format!("{name}.json")
        } else {
            format!("data/{name}.json")
        };
        let document = documents.get(name);
        let bytes = document.map(serde_json::to_vec_pretty).transpose()?;

        // The HTML report lists unresponsive machines separately, so its notes cover only failures
        // and truncations.
        report_gap_notes.extend(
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

    let started_at = time::mono();
    let logs = report::plain_logs(documents);
    let took_ms = time::millis(started_at.elapsed());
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

    let started_at = time::mono();
    let report_gaps_text = join_reasons(&report_gap_notes);
    let report_html = report::render(documents, report_gap_notes, machine_name, now_ms)?;
    files.push(file_entry(
        "report.html".to_owned(),
        report_html.into(),
        "data/*.json",
        time::millis(started_at.elapsed()),
        report_gaps_text,
    ));
    Ok(files)
}

fn file_entry(
    path: String,
    bytes: Vec<u8>,
    source: &'static str,
    took_ms: u64,
    gaps: Option<String>,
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
            missing: gaps,
        },
        bytes,
    )
}

/// Describes the gaps that a document records: older entries that were dropped, and machines that
/// did not respond or have left the cluster.
fn describe_gaps(document: &Value) -> Option<String> {
    let notes_from_unanswered_map = document
        .get("unanswered")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let notes_from_unanswered_map = notes_from_unanswered_map
        .map(|(node, reason)| format!("machine {node}: {}", text_at(reason, "")));

    let unresponsive_machine_notes = items_at(document, "/silent")
        .iter()
        .chain(items_at(document, "/unheard"));
    let unresponsive_machine_notes = unresponsive_machine_notes.map(|machine| {
        format!(
            "machine {}: {}",
            text_at(machine, "/node"),
            text_at(machine, "/reason")
        )
    });

    let down_machine_notes = items_at(document, "/machines")
        .iter()
        .filter(|machine| machine.get("why").is_some());
    let down_machine_notes = down_machine_notes.map(|machine| {
        format!(
            "{}: {}",
            text_at(machine, "/name"),
            text_at(machine, "/why")
        )
    });

    let departure_notes = items_at(document, "/departed")
        .iter()
        .map(|node| format!("machine {node}: it has left the cluster"));

    join_reasons(
        &describe_truncation(document)
            .into_iter()
            .chain(notes_from_unanswered_map)
            .chain(unresponsive_machine_notes)
            .chain(down_machine_notes)
            .chain(departure_notes)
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
