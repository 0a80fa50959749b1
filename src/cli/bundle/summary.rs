//! `ringfort bundle summary FILE`: extracts the status summary of a customer's cluster from a
//! support bundle or a mail attachment. The vendor can then load the summary into its hub, an app
//! that collects the summaries of all customers.

use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use serde_json::Value;
use zip::ZipArchive;
use zip::result::ZipError;

use super::{join_and_decode, sort_parts};
use crate::output::{self, CommandResult, Failure};
use ringfort_base::user_file;
use ringfort_diagnostics::summary::SUMMARY_BYTES_MAX;

const SUMMARY_FILE: &str = "summary.json";
/// The maximum size of a summary file. It exceeds [`SUMMARY_BYTES_MAX`], because the file in a
/// bundle is indented, and an editor may have saved it as UTF-16.
const FILE_BYTES_MAX: usize = 8 * SUMMARY_BYTES_MAX;

pub fn print(paths: &[PathBuf], key_path: Option<&Path>) -> CommandResult {
    let paths = sort_parts(paths).map_err(Failure::bad_data)?;
    let Some(first_path) = paths.first() else {
        return Ok(());
    };
    let bad_data_error =
        |reason: String| Failure::bad_data(format!("{}: {reason}", first_path.display()));

    let mut bytes = if first_path.is_dir() {
        let file = first_path.join(SUMMARY_FILE);
        user_file::read(&file).map_err(|error| Failure::io(file.display(), &error))?
    } else {
        join_and_decode(&paths, key_path, bad_data_error)?
    };
    if bytes.starts_with(b"PK") {
        bytes = extract_summary(bytes).map_err(|error| bad_data_error(error.to_string()))?;
    }

    // Parse into an untyped value, to preserve fields that a newer release has added.
    let text = ringfort_base::text::decode_lossy(&bytes);
    let summary = serde_json::from_str::<Value>(&text)
        .ok()
        .filter(|it| it.get("format").and(it.get("cluster")).is_some());
    let summary = summary.ok_or_else(|| {
        bad_data_error(
            "this is neither a bundle nor a summary; of a mail, give the attachment".into(),
        )
    })?;
    output::json(&summary);
    Ok(())
}

/// Why the summary cannot be read from a bundle.
#[derive(Debug, thiserror::Error)]
enum ExtractError {
    #[error("this is no whole bundle ({0})")]
    Archive(#[source] ZipError),
    #[error("it has no {SUMMARY_FILE}; releases before 0.5.0 wrote none")]
    NoSummary(#[source] ZipError),
    #[error("{SUMMARY_FILE}: {0}")]
    Read(#[source] io::Error),
}

fn extract_summary(zip_bytes: Vec<u8>) -> Result<Vec<u8>, ExtractError> {
    let mut zip = ZipArchive::new(Cursor::new(zip_bytes)).map_err(ExtractError::Archive)?;
    let entry = zip.by_name(SUMMARY_FILE).map_err(ExtractError::NoSummary)?;

    let mut bytes = Vec::new();
    entry
        .take(FILE_BYTES_MAX as u64)
        .read_to_end(&mut bytes)
        .map_err(ExtractError::Read)?;
    Ok(bytes)
}
