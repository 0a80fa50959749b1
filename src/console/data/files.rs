//! The page of a bucket that stores files. It lists, uploads and deletes files; the API serves the
//! downloads.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::form;
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::upload::Upload;
use crate::{data, page};
use ringfort_base::limits::CONSOLE_PAGE_ROWS_MAX;
use ringfort_base::{codec, time};
use ringfort_features::files::UploadOptions;
use ringfort_http::query::Query;
use ringfort_kv::list::ListRange;
use ringfort_node::Node;
use ringfort_proto::files::{Precondition, Version};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::control::edits::ManualEditKind;
use ringfort_runtime::error::NodeError;

pub const UPLOAD_PATH: &str = "/data/{bucket}/upload";
pub const DELETE_FILE_PATH: &str = "/data/{bucket}/delete-file";

/// The table ends once the estimated HTML of its rows exceeds this size. This keeps the whole page
/// within 150 KiB, even with long keys.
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
    success_message: &'static str,
    rows: Vec<FileRow>,
    first_url: Option<String>,
    next_url: Option<String>,
}

struct FileRow {
    /// The key as it is displayed, shortened if it is long.
    name: String,
    /// The key, percent-encoded for a URL.
    escaped_key: String,
    /// The name under which a browser saves the file.
    download_name: String,
    size: u64,
    sha256: String,
    /// When the file was stored, in RFC 3339.
    uploaded_at: String,
}

impl FileRow {
    fn new(key: &[u8], version: &Version) -> Self {
        Self {
            name: data::shown_short(key),
            escaped_key: data::escape(key),
            download_name: data::shown_short(
                key.rsplit(|byte| *byte == b'/').next().unwrap_or(key),
            ),
            size: version.size,
            sha256: codec::hex(&version.sha256),
            uploaded_at: time::rfc3339(version.uploaded_ms),
        }
    }
}

/// Handles `GET /data/{bucket}` if the bucket stores files.
pub async fn list(
    node: &Node,
    context: &RequestContext,
    uri: &Uri,
    bucket: String,
) -> HandlerResult {
    let query = Query::parse(uri, &["prefix", "after", "done"])?;
    let parameter_bytes = |name| query.bytes(name).unwrap_or_default().to_vec();
    let files_page = FilesPage::read(
        node,
        context,
        bucket,
        parameter_bytes("prefix"),
        parameter_bytes("after"),
    )
    .await?;
    page::render(&FilesPage {
        success_message: page::success_message_from_query(&query, SUCCESS_MESSAGES)?,
        ..files_page
    })
}

impl FilesPage {
    async fn read(
        node: &Node,
        context: &RequestContext,
        bucket: String,
        prefix: Vec<u8>,
        after: Vec<u8>,
    ) -> Result<Self, NodeError> {
        let url = data::bucket_url(&bucket);
        let list_url = format!("{url}?prefix={}", data::escape(&prefix));
        let first_url = (!after.is_empty()).then(|| list_url.clone());
        let range = ListRange {
            prefix: prefix.clone(),
            after,
            direction: ScanOrder::Forward,
        };
        let file_list = node
            .files
            .list(
                &node.files.bucket(&bucket).await?,
                range,
                CONSOLE_PAGE_ROWS_MAX,
            )
            .await?;

        let mut next_key = file_list.next_after;
        let mut rows = Vec::new();
        let mut html_bytes = 0;
        for (file, version) in &file_list.files {
            let row = FileRow::new(file.key().as_bytes(), version);
            html_bytes += ROW_MARKUP_BYTES + 2 * (row.escaped_key.len() + row.name.len());
            rows.push(row);
            if html_bytes > ROWS_BYTES_MAX && rows.len() < file_list.files.len() {
                next_key = Some(file.key().as_bytes().to_vec());
                break;
            }
        }

        Ok(Self {
            page: Page::new(node, context, Section::Data, &bucket),
            bucket,
            url,
            prefix: String::from_utf8(prefix).unwrap_or_default(),
            success_message: "",
            rows,
            first_url,
            next_url: next_key.map(|key| format!("{list_url}&after={}", data::escape(&key))),
        })
    }
}

pub async fn upload(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
    upload: Upload,
) -> HandlerResult {
    let bucket = &data::bucket_from_uri(&uri)?;
    if upload.file_name().is_empty() {
        return Err(form::field_error("file", "choose a file first").into());
    }

    let mut key = form.text("key").trim().to_owned();
    if key.is_empty() || key.ends_with('/') {
        key += upload.file_name();
    }
    if key == "." || key == ".." {
        return Err(form::field_error(
            "key",
            "a browser cannot download a file with this key; choose another",
        )
        .into());
    }
    let key = Key::new(key.into_bytes()).map_err(NodeError::from)?;

    // Use only the first word, because the user may paste a whole line of `sha256sum` output.
    let malformed_digest_error =
        || form::field_error("sha256", "a SHA-256 has 64 hexadecimal digits");
    let expected_sha256 = form.text("sha256").split_whitespace().next();
    let expected_sha256 = expected_sha256
        .map(|hex| codec::from_hex(&hex.to_ascii_lowercase()).ok_or_else(malformed_digest_error))
        .transpose()?;
    let options = UploadOptions {
        content_type: upload.content_type(),
        expected_sha256,
        ..UploadOptions::default()
    };

    let file = node.files.bucket(bucket).await?.file(key.clone());
    let old_version = node
        .file_changes
        .version_before_change(&context.caller, &file)
        .await;
    let version = node
        .files
        .begin_upload(&context.caller, file.clone(), options)
        .await?
        .receive(upload.stream_file())
        .await?;

    node.file_changes
        .record(&context.caller, &file, old_version, Some(&version))
        .await;
    node.control
        .audit_manual_edit(&context.caller, ManualEditKind::UploadFile, bucket, &key)
        .await;
    Ok(page::redirect_with_success(
        &data::bucket_url(bucket),
        "stored",
    ))
}

pub async fn delete(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let key = data::key_from_query(&Query::parse(&uri, &["k"])?)?;

    let precondition = Precondition {
        if_match: Some(vec![format!("\"{}\"", form.text("sha256"))]),
        if_absent: false,
    };
    let file = node.files.bucket(&bucket).await?.file(key.clone());
    let old_version = node
        .file_changes
        .version_before_change(&context.caller, &file)
        .await;
    let delete_result = node.files.delete(&file, precondition, None).await;
    delete_result.map_err(|error| {
        data::explain_conflict(
            error,
            "the file has changed since this page was loaded; nothing was deleted",
        )
    })?;

    node.file_changes
        .record(&context.caller, &file, old_version, None)
        .await;
    node.control
        .audit_manual_edit(&context.caller, ManualEditKind::DeleteFile, &bucket, &key)
        .await;
    Ok(page::redirect_with_success(
        &data::bucket_url(&bucket),
        "deleted",
    ))
}
