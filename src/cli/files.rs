//! `ringfort file` uploads, downloads, lists and deletes the files in a bucket of kind `file`.

// Detects that a file is overwritten during its upload.
mod checked;
mod download;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{Args, Subcommand};
use hyper::{Method, StatusCode};
use serde_json::json;

use crate::client::{Client, escape, with_query, with_segments};
use crate::files::checked::ChangeDetectingReader;
use crate::kv::parse_etag;
use crate::output::{self, CommandResult, Failure};
use crate::table::print_pairs;
use crate::transfer::source::UploadSource;
use crate::transfer::{self, TransferProgress};
use ringfort_api::files::{FileList, FileView};
use ringfort_base::exit::Exit;
use ringfort_base::{units, user_file};
use ringfort_net::client::full_body;

/// `ringfort file`.
#[derive(Subcommand, Debug)]
pub enum FileCommand {
    /// Upload a file, and wait until the cluster has stored it on disk
    Put(PutArguments),
    /// Download a file and check its SHA-256; resumes after an interruption
    Get {
        /// The bucket
        bucket: String,
        /// The key
        key: String,
        /// The file or directory to write to; `-` is standard output [default: the last path
        /// segment of the key]
        to: Option<PathBuf>,
    },
    /// List files with their size, write time and SHA-256
    #[command(visible_alias = "list")]
    Ls {
        /// The bucket
        bucket: String,
        /// Only keys with this prefix
        #[arg(long, default_value = "")]
        prefix: String,
    },
    /// Show a file's size, content type, write time and SHA-256
    Show {
        /// The bucket
        bucket: String,
        /// The key
        key: String,
    },
    /// Delete a file; exits with status 66 if the file does not exist
    #[command(visible_alias = "remove")]
    Rm {
        /// The bucket
        bucket: String,
        /// The key
        key: String,
        /// Delete the file only if it still has this SHA-256; otherwise exit with status 65
        #[arg(long, value_name = "SHA256", value_parser = parse_etag)]
        if_match: Option<String>,
    },
}

#[derive(Args, Debug)]
pub struct PutArguments {
    /// The bucket, of kind `file`
    bucket: String,
    /// The key
    key: String,
    /// The file; `-` reads standard input
    file: PathBuf,
    /// The file's content type
    #[arg(long, default_value = "application/octet-stream")]
    content_type: String,
    /// Store the file only if the uploaded bytes have this SHA-256; otherwise exit with status 65
    #[arg(long)]
    sha256: Option<String>,
    /// Store the file only if the file that it replaces has this SHA-256; otherwise exit with
    /// status 65
    #[arg(long, value_name = "SHA256", value_parser = parse_etag)]
    if_match: Option<String>,
    /// Store the file only if the key has no file yet; otherwise exit with status 65
    #[arg(long, conflicts_with = "if_match")]
    if_absent: bool,
}

fn file_api_path(bucket: &str, key: &str) -> Result<String, Failure> {
    if key.is_empty() {
        return Err(Failure::usage("the key is empty; nothing was changed"));
    }

    Ok(with_segments("/v1/files", &[bucket, key]))
}

pub async fn run(client: &Client, command: &FileCommand, as_json: bool) -> CommandResult {
    match command {
        FileCommand::Put(arguments) => put(client, arguments, as_json).await,
        FileCommand::Get { bucket, key, to } => {
            download::get(
                client,
                &file_api_path(bucket, key)?,
                &output_path(key, to.as_deref())?,
                as_json,
            )
            .await
        }
        FileCommand::Ls { bucket, prefix } => list(client, bucket, prefix, as_json).await,
        FileCommand::Show { bucket, key } => show(client, bucket, key, as_json).await,
        FileCommand::Rm {
            bucket,
            key,
            if_match,
        } => {
            // `If-Match: *` makes the request fail if the key does not exist. Without that header,
            // a user who mistyped the key would believe that the file was deleted.
            let headers = [("if-match", if_match.as_deref().unwrap_or("*"))];
            let response = client
                .send(
                    Method::DELETE,
                    &file_api_path(bucket, key)?,
                    &headers,
                    full_body(""),
                )
                .await?;
            if if_match.is_none() && response.head.status == StatusCode::PRECONDITION_FAILED {
                return Err(Failure::new(
                    Exit::NoInput,
                    format!("bucket `{bucket}` has no file `{key}`; nothing was deleted"),
                ));
            }

            response.bytes().await?;
            output::note("deleted");
            Ok(())
        }
    }
}

fn output_path(key: &str, destination: Option<&Path>) -> Result<PathBuf, Failure> {
    let destination = destination.unwrap_or(Path::new("."));
    if destination.as_os_str().as_encoded_bytes().ends_with(b"/") && !destination.is_dir() {
        return Err(Failure::usage(format!(
            "there is no directory {}; create it first",
            destination.display()
        )));
    }
    if !destination.is_dir() || destination == Path::new("-") {
        return Ok(destination.to_owned());
    }

    let missing_name_failure =
        || Failure::usage("this key does not end in a file name; name the file to write to");
    Ok(destination.join(
        Path::new(key)
            .file_name()
            .ok_or_else(missing_name_failure)?,
    ))
}

async fn put(client: &Client, arguments: &PutArguments, as_json: bool) -> CommandResult {
    let PutArguments {
        bucket,
        key,
        file,
        content_type,
        sha256,
        if_match,
        if_absent,
    } = arguments;
    let path = with_query(
        &file_api_path(bucket, key)?,
        &[("sha256", sha256.as_deref())],
    );
    let has_file_changed = Arc::new(AtomicBool::new(false));
    let UploadSource { reader, len } = open_for_upload(file, &has_file_changed)
        .map_err(|error| Failure::io(file.display(), &error))?;

    let content_length = len.map(|len| len.to_string());
    let mut headers = vec![("content-type", content_type.as_str())];
    headers.extend(
        content_length
            .as_deref()
            .map(|content_length| ("content-length", content_length)),
    );
    headers.extend(if_match.as_deref().map(|etag| ("if-match", etag)));
    headers.extend(if_absent.then_some(("if-none-match", "*")));

    let progress = TransferProgress::new(len, "uploading", false);
    let response = client
        .send(
            Method::PUT,
            &path,
            &headers,
            transfer::upload_body(reader, progress.clone()),
        )
        .await;
    progress.bar.finish_and_clear();

    if has_file_changed.load(Ordering::Acquire) {
        let message = format!(
            "{} changed during the upload; nothing was stored",
            file.display()
        );
        return Err(Failure::bad_data(message));
    }

    let response = response?.json().await?;
    output::print_response(&response, as_json, |FileView { size, sha256, .. }| {
        output::note(format_args!(
            "stored {}; SHA-256 {sha256}",
            units::size(size)
        ));
    })
}

fn open_for_upload(path: &Path, has_file_changed: &Arc<AtomicBool>) -> io::Result<UploadSource> {
    let file = user_file::open(path)?;
    let len = file.metadata()?.len();

    // Files in `/proc` report a length of 0 although they have content. So treat a file of length 0
    // as a stream of unknown length.
    if len == 0 || user_file::is_stream(path) {
        return Ok(UploadSource {
            reader: Box::new(file),
            len: None,
        });
    }
    Ok(UploadSource {
        reader: Box::new(ChangeDetectingReader::new(
            file,
            len,
            Arc::clone(has_file_changed),
        )?),
        len: Some(len),
    })
}

async fn show(client: &Client, bucket: &str, key: &str, as_json: bool) -> CommandResult {
    // List only the first file whose key starts with `key`. If `key` exists, it is listed first,
    // because it sorts before all longer keys that start with it.
    let path = format!(
        "/v1/files/{}?prefix={}&limit=1",
        escape(bucket.as_bytes()),
        escape(key.as_bytes())
    );
    let FileList { files, .. } = client.get(&path).await?;
    let file = files.iter().find(|file| file.key.as_deref() == Some(key));
    let file = file.ok_or_else(|| Failure::not_found("file", key))?;

    output::print_response(&json!(file), as_json, |file: FileView| {
        print_pairs(&[
            ("key", key.to_owned()),
            ("size", units::size(file.size)),
            ("type", file.content_type),
            ("written", file.uploaded_at),
            ("sha256", file.sha256),
        ]);
    })
}

async fn list(client: &Client, bucket: &str, prefix: &str, as_json: bool) -> CommandResult {
    let path = format!(
        "/v1/files/{}?prefix={}",
        escape(bucket.as_bytes()),
        escape(prefix.as_bytes())
    );
    let mut next_page_query = Some(String::new());
    while let Some(query) = next_page_query {
        let FileList {
            files,
            next,
            next_b64,
        } = client.get(&format!("{path}{query}")).await?;
        if as_json {
            files.iter().for_each(|file| output::line(json!(file)));
        } else {
            output::table(&files.into_iter().map(table_row).collect::<Vec<_>>());
        }

        let cursor = next
            .map(|key| ("after", key))
            .or(next_b64.map(|key| ("after_b64", key)));
        next_page_query =
            cursor.map(|(parameter, key)| format!("&{parameter}={}", escape(key.as_bytes())));
    }
    Ok(())
}

fn table_row(file: FileView) -> Vec<String> {
    let key = file
        .key
        .unwrap_or_else(|| format!("base64:{}", file.key_b64.unwrap_or_default()));
    vec![key, units::size(file.size), file.uploaded_at, file.sha256]
}
