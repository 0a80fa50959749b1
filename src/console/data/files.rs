//! The bucket page of a file bucket, which lists, uploads and deletes files. Downloads use the API.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form;
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::upload::Upload;
use crate::{data, page};
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_base::{codec, time};
use ringfort_features::files::UploadOptions;
use ringfort_http::query::Query;
use ringfort_kv::list::Range;
use ringfort_node::Node;
use ringfort_proto::files::{Precondition, Version};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::control::edits::ManualChange;
use ringfort_runtime::error::NodeError;

pub const UPLOAD: &str = "/data/{bucket}/upload";
pub const DELETE: &str = "/data/{bucket}/delete-file";

/// A size budget for the table's rows, which keeps a page within 150 KiB even with long keys.
const ROWS_BYTES_MAX: usize = 48 * 1024;
/// The estimated size of a row's HTML, without its key.
const ROW_MARKUP_BYTES: usize = 1024;

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("made", "The bucket is made."),
    ("stored", "The file is stored."),
    ("deleted", "The file is deleted."),
];

#[derive(Template)]
#[template(path = "data/files.html")]
struct FilesPage {
    page: Page,
    bucket: String,
    url: String,
    prefix: String,
    /// The success message to display, or empty.
    done: &'static str,
    rows: Vec<FileRow>,
    first: Option<String>,
    next: Option<String>,
}

struct FileRow {
    name: String,
    /// The key, escaped for a URL.
    escaped: String,
    /// The name under which a browser saves the file.
    saved_as: String,
    size: u64,
    sha256: String,
    at: String,
}

impl FileRow {
    fn new(key: &[u8], version: &Version) -> Self {
        Self {
            name: data::shown_short(key),
            escaped: data::escape(key),
            saved_as: data::shown_short(key.rsplit(|byte| *byte == b'/').next().unwrap_or(key)),
            size: version.size,
            sha256: codec::hex(&version.sha256),
            at: time::rfc3339(version.at_ms),
        }
    }
}

/// `GET /data/{bucket}` of a file bucket.
pub async fn list(node: &Node, visit: &Visit, uri: &Uri, bucket: String) -> Answer {
    let query = Query::parse(uri, &["prefix", "after", "done"])?;
    let bytes = |name| query.bytes(name).unwrap_or_default().to_vec();
    let listed = FilesPage::read(node, visit, bucket, bytes("prefix"), bytes("after")).await?;
    page::render(&FilesPage {
        done: page::done_of(&query, SUCCESS_MESSAGES)?,
        ..listed
    })
}

impl FilesPage {
    async fn read(
        node: &Node,
        visit: &Visit,
        bucket: String,
        prefix: Vec<u8>,
        after: Vec<u8>,
    ) -> Result<Self, NodeError> {
        let url = data::bucket_url(&bucket);
        let list_url = format!("{url}?prefix={}", data::escape(&prefix));
        let first = (!after.is_empty()).then(|| list_url.clone());
        let range = Range {
            prefix: prefix.clone(),
            after,
            way: Way::Forward,
        };
        let found = node
            .files
            .list(&node.files.bucket(&bucket).await?, range, PAGE_ROWS_MAX)
            .await?;

        let mut next = found.next;
        let mut rows = Vec::new();
        let mut bytes = 0;
        for (file, version) in &found.files {
            let row = FileRow::new(file.key().as_bytes(), version);
            bytes += ROW_MARKUP_BYTES + 2 * (row.escaped.len() + row.name.len());
            rows.push(row);
            if bytes > ROWS_BYTES_MAX && rows.len() < found.files.len() {
                next = Some(file.key().as_bytes().to_vec());
                break;
            }
        }

        Ok(Self {
            page: Page::new(node, visit, Section::Data, &bucket),
            bucket,
            url,
            prefix: String::from_utf8(prefix).unwrap_or_default(),
            done: "",
            rows,
            first,
            next: next.map(|key| format!("{list_url}&after={}", data::escape(&key))),
        })
    }
}

pub async fn upload(
    State(node): State<Node>,
    visit: Visit,
    uri: Uri,
    form: Form,
    upload: Upload,
) -> Answer {
    let bucket = &data::bucket_of(&uri)?;
    if upload.file_name().is_empty() {
        return Err(form::invalid("file", "choose a file first").into());
    }

    let mut key = form.text("key").trim().to_owned();
    if key.is_empty() || key.ends_with('/') {
        key += upload.file_name();
    }
    if key == "." || key == ".." {
        return Err(form::invalid(
            "key",
            "a browser cannot download a file with this key; choose another",
        )
        .into());
    }
    let key = Key::new(key.into_bytes()).map_err(NodeError::from)?;

    // A line pasted from `sha256sum` has the file's name after the digest.
    let malformed = || form::invalid("sha256", "a SHA-256 has 64 hexadecimal digits");
    let sha256 = form.text("sha256").split_whitespace().next();
    let sha256 = sha256
        .map(|hex| codec::from_hex(&hex.to_ascii_lowercase()).ok_or_else(malformed))
        .transpose()?;
    let options = UploadOptions {
        content_type: upload.content_type(),
        sha256,
        ..UploadOptions::default()
    };

    let file = node.files.bucket(bucket).await?.file(key.clone());
    let old = node.file_changes.version_before(&visit.caller, &file).await;
    let version = node
        .files
        .begin_upload(&visit.caller, file.clone(), options)
        .await?
        .receive(upload.file())
        .await?;

    node.file_changes
        .record(&visit.caller, &file, old, Some(&version))
        .await;
    node.control
        .audit_manual_change(&visit.caller, ManualChange::UploadFile, bucket, &key)
        .await;
    Ok(page::see_done(&data::bucket_url(bucket), "stored"))
}

pub async fn delete(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    let key = data::key_of(&Query::parse(&uri, &["k"])?)?;

    let precondition = Precondition {
        if_match: Some(vec![format!("\"{}\"", form.text("sha256"))]),
        if_absent: false,
    };
    let file = node.files.bucket(&bucket).await?.file(key.clone());
    let deleted = node.files.delete(&file, precondition, None).await;
    deleted.map_err(|error| {
        data::explain_conflict(
            error,
            "the file has changed since this page was loaded; nothing was deleted",
        )
    })?;

    node.control
        .audit_manual_change(&visit.caller, ManualChange::DeleteFile, &bucket, &key)
        .await;
    Ok(page::see_done(&data::bucket_url(&bucket), "deleted"))
}
