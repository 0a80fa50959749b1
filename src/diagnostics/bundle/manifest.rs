//! The files of a bundle, each with its line of the manifest: size, hash, source, duration, and
//! what was cut.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::bundle::documents::{Documents, items, text};
use crate::bundle::{FileView, SUMMARY, report};
use ringfort_base::{checksum, codec, time};

/// A source of documents, like the next two.
pub const ALL: &str = "all machines";
pub const HERE: &str = "the machine that made the bundle";
pub const DISK: &str = "the disk of the machine that made the bundle";

/// How a document was collected.
pub struct Origin {
    pub source: &'static str,
    pub took_ms: u64,
    /// Why the collector failed.
    pub failed: Option<String>,
}

/// The files in path order. A file whose collector failed has no bytes and no hash.
pub fn files(
    documents: &Documents,
    origins: &BTreeMap<&'static str, Origin>,
    me: &str,
    now_ms: u64,
) -> Result<Vec<(FileView, Vec<u8>)>, String> {
    let mut files = Vec::new();
    let mut gaps = Vec::new();
    for (
        name,
        Origin {
            source,
            took_ms,
            failed,
        },
    ) in origins
    {
        let path = if *name == SUMMARY {
            format!("{name}.json")
        } else {
            format!("data/{name}.json")
        };
        let document = documents.get(name);
        let bytes = document
            .map(serde_json::to_vec_pretty)
            .transpose()
            .map_err(|error| error.to_string())?;
        // The report names silent machines itself.
        gaps.extend(
            failed
                .clone()
                .or_else(|| older(document?))
                .map(|why| format!("{path}: {why}")),
        );
        files.push(file(
            path,
            bytes.unwrap_or_default(),
            source,
            *took_ms,
            failed.clone().or_else(|| cut(document?)),
        ));
    }
    let begun = time::mono();
    let logs = report::plain_logs(documents);
    let took_ms = time::millis(begun.elapsed());
    let missing = documents.get("log").and_then(cut);
    for (name, log) in logs {
        files.push(file(
            format!("logs/{name}.log"),
            log.into(),
            "data/log.json",
            took_ms,
            missing.clone(),
        ));
    }
    let begun = time::mono();
    let missing = joined(&gaps);
    let page = report::render(documents, gaps, me, now_ms).map_err(|error| error.to_string())?;
    files.push(file(
        "report.html".to_owned(),
        page.into(),
        "data/*.json",
        time::millis(begun.elapsed()),
        missing,
    ));
    Ok(files)
}

fn file(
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

/// The gaps that a document reports in itself.
fn cut(document: &Value) -> Option<String> {
    let unanswered = document
        .get("unanswered")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    let unanswered = unanswered.map(|(node, why)| format!("machine {node}: {}", text(why, "")));
    let silent = items(document, "/silent")
        .iter()
        .chain(items(document, "/unheard"));
    let silent =
        silent.map(|one| format!("machine {}: {}", text(one, "/node"), text(one, "/reason")));
    let gone = items(document, "/machines")
        .iter()
        .filter(|machine| machine.get("why").is_some());
    let gone = gone.map(|machine| format!("{}: {}", text(machine, "/name"), text(machine, "/why")));
    let departed = items(document, "/departed")
        .iter()
        .map(|node| format!("machine {node}: it has left the cluster"));
    joined(
        &older(document)
            .into_iter()
            .chain(unanswered)
            .chain(silent)
            .chain(gone)
            .chain(departed)
            .collect::<Vec<_>>(),
    )
}

fn older(document: &Value) -> Option<String> {
    document
        .get("more")?
        .as_bool()?
        .then(|| "older entries were left out for size or time".to_owned())
}

fn joined(reasons: &[String]) -> Option<String> {
    (!reasons.is_empty()).then(|| reasons.join("; "))
}
