//! `/v1/files` uploads, deletes and lists files. The module `download` serves downloads.

pub(crate) mod download;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::headers::comma_separated;
use crate::parameter::{self, Parameter, ParameterType};
use crate::{headers, kv, lists};
use ringfort_base::{codec, schema, time};
use ringfort_features::files::{FileBucket, FileRef, UPLOAD_STALL_TIMEOUT, UploadOptions};
use ringfort_http::count::OutcomeOverride;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::files::{KEY_BYTES_MAX, Precondition, Version};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::edits::ManualEditKind;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::telemetry::Operation;

const BUCKET_PARAM: Param = Param::from_pattern("/v1/files/{bucket}");

const FILE_PATH: &str = "/v1/files/{bucket}/{*key}";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                FILE_PATH,
                Need::ReadValues,
                "Download a file, or a range of it",
                download::read,
            )
            .with_operation(Operation::Get)
            .accessing(AccessedData::Key)
            .described(download::describe),
            Route::put(
                FILE_PATH,
                Need::WriteValues,
                "Upload a file; responds when it is on disk",
                upload,
            )
            .with_file_body()
            .accessing(AccessedData::Key)
            .described(describe_upload),
            Route::delete(FILE_PATH, Need::WriteValues, "Delete a file", remove)
                .with_operation(Operation::Delete)
                .accessing(AccessedData::Key)
                .described(describe_remove),
            Route::get(
                "/v1/files/{bucket}",
                Need::ReadValues,
                "List files in byte order",
                list,
            )
            .with_operation(Operation::List)
            .accessing(AccessedData::KeysUnderPrefix)
            .described(describe_list),
        ],
        path_parameters: vec![parameter::path(
            "key",
            "Everything after the bucket's slash, percent-decoded once: 1 to 1000 bytes of any kind",
            ParameterType::Other(
                || json!({ "type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX }),
            ),
            "meter.img",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "StoredFile")]
pub struct FileView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    pub key_b64: Option<String>,
    pub size: u64,
    /// The SHA-256 of the content, in hexadecimal.
    pub sha256: String,
    /// The file's ETag, which is its SHA-256 in double quotes.
    pub etag: String,
    pub content_type: String,
    /// When the upload finished.
    #[schemars(transform = schema::time)]
    #[serde(rename = "at")]
    pub uploaded_at: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct FileList {
    pub files: Vec<FileView>,
    /// The cursor to pass as `after` to get the next page. A page may have fewer than `limit` files
    /// even if more pages follow.
    pub next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    pub next_b64: Option<String>,
}

impl FileView {
    fn from_version(file: &FileRef, version: Version) -> Self {
        let (key, key_b64) = lists::text_or_base64(file.key().as_bytes().to_vec());
        Self {
            key,
            key_b64,
            size: version.size,
            sha256: codec::hex(&version.sha256),
            etag: version.etag(),
            content_type: version.content_type,
            uploaded_at: time::rfc3339(version.uploaded_ms),
        }
    }
}

/// Finds a bucket of kind `file`. If the bucket does not exist, the error explains how to create
/// it.
async fn resolve_bucket(node: &Node, name: &str) -> Result<Arc<FileBucket>, Problem> {
    node.files.bucket(name).await.map_err(|error| {
        if !matches!(error, NodeError::NoSuchBucket { .. }) {
            return Problem::from(error);
        }
        // Replace the default message, because the command that it suggests would create a bucket
        // of the wrong kind.
        let advice = format!("make it with `ringfort bucket create {name} --kind file`");
        let detail = format!("there is no bucket `{name}`; nothing was changed; {advice}");
        Problem {
            detail,
            ..Problem::from(error)
        }
    })
}

async fn resolve_file(node: &Node, uri: &Uri) -> Result<FileRef, Problem> {
    let (bucket, key) = path::any_bucket_and_key(uri.path())?;
    Ok(resolve_bucket(node, &bucket).await?.file(key))
}

/// Parses the `If-Match` header of a download.
fn parse_if_match(headers: &HeaderMap) -> Precondition {
    let etags = comma_separated(headers, "if-match");
    Precondition {
        if_match: if etags.is_empty() { None } else { Some(etags) },
        if_absent: false,
    }
}

/// Parses the `If-Match` and `If-None-Match` headers of an upload or a deletion.
pub(crate) fn parse_precondition(headers: &HeaderMap) -> Result<Precondition, Problem> {
    let if_none_match = comma_separated(headers, "if-none-match");
    if if_none_match.iter().any(|etag| etag != "*") {
        return Err(Problem::bad_request(
            "bad_condition",
            "a write takes `If-None-Match: *` only",
        ));
    }

    Ok(Precondition {
        if_absent: !if_none_match.is_empty(),
        if_match: crate::headers::if_match_etags(headers),
    })
}

/// Parses an upload's expected digests from `?sha256=` and from the headers `Content-Digest`,
/// `Repr-Digest`, `Digest` and `Content-MD5`. Rejects a digest header that has no supported
/// algorithm.
pub(crate) fn expected_digests(uri: &Uri, headers: &HeaderMap) -> Result<UploadOptions, Problem> {
    let bad_digest =
        |reason: &str| Problem::bad_request("bad_digest", format!("{reason}; nothing was changed"));

    let mut sha256_digests = Vec::new();
    if let Some(hex) = parameter::parse(uri, &[SHA256_PARAMETER])?.text("sha256")? {
        sha256_digests.push(
            codec::from_hex(&hex.to_ascii_lowercase())
                .ok_or_else(|| bad_digest("`sha256` must have 64 hexadecimal digits"))?,
        );
    }

    // `Content-Digest` and `Repr-Digest` are defined by RFC 9530.
    for name in ["content-digest", "repr-digest"] {
        if !headers.contains_key(name) {
            continue;
        }

        let parse_sha256 = |header_item: &String| {
            let (base64, _) = header_item.strip_prefix("sha-256=:")?.split_once(':')?;
            codec::from_base64(base64)?.try_into().ok()
        };
        let digest = comma_separated(headers, name)
            .iter()
            .rev()
            .find_map(parse_sha256);
        sha256_digests.push(digest.ok_or_else(|| {
            bad_digest(&format!("the header {name} must have `sha-256=:BASE64:`"))
        })?);
    }

    // The older headers are `Digest` (RFC 3230) and `Content-MD5` (RFC 1864).
    let legacy_digests = comma_separated(headers, "digest");
    let legacy_digests_of = |algorithm| {
        let pairs = legacy_digests
            .iter()
            .filter_map(|header_item| header_item.split_once('='));
        Vec::from_iter(
            pairs
                .filter(|(name, _)| name.eq_ignore_ascii_case(algorithm))
                .map(|(_, value)| value.to_owned()),
        )
    };
    let (legacy_sha256, legacy_md5) = (legacy_digests_of("sha-256"), legacy_digests_of("md5"));

    let malformed_digest_error = || {
        bad_digest(
            "the header digest must have `SHA-256=BASE64` or `MD5=BASE64`, and content-md5 only base64",
        )
    };
    if !legacy_digests.is_empty() && legacy_sha256.is_empty() && legacy_md5.is_empty() {
        return Err(malformed_digest_error());
    }

    sha256_digests.extend(decode_digests(&legacy_sha256).ok_or_else(malformed_digest_error)?);
    let mut md5_digests =
        decode_digests(&[legacy_md5, comma_separated(headers, "content-md5")].concat())
            .ok_or_else(malformed_digest_error)?;

    sha256_digests.dedup();
    md5_digests.dedup();
    if sha256_digests.len() > 1 || md5_digests.len() > 1 {
        return Err(bad_digest("the request names different digests"));
    }

    Ok(UploadOptions {
        expected_sha256: sha256_digests.pop(),
        expected_md5: md5_digests.pop(),
        ..UploadOptions::default()
    })
}

/// Decodes digests of `N` bytes each. Returns `None` if any of them is malformed.
fn decode_digests<const N: usize>(base64_digests: &[String]) -> Option<Vec<[u8; N]>> {
    base64_digests
        .iter()
        .map(|text| codec::from_base64(text)?.try_into().ok())
        .collect()
}

fn upload_options(uri: &Uri, headers: &HeaderMap) -> Result<UploadOptions, Problem> {
    headers::reject_content_range(headers)?;

    // Reject an upload with a `Content-Encoding`. If the file were served with that encoding,
    // clients would decompress it while downloading. Byte ranges and digests refer to the stored
    // bytes, so they would not match the decompressed file.
    if comma_separated(headers, "content-encoding")
        .iter()
        .any(|coding| !coding.eq_ignore_ascii_case("identity"))
    {
        let detail =
            "a file is stored as it is sent; leave Content-Encoding out; nothing was changed";
        return Err(Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "encoded_file",
            detail,
        ));
    }

    let mut content_type = headers::stored_content_type(headers)?;
    if content_type.is_empty() {
        content_type.push_str("application/octet-stream");
    }
    if content_type
        .to_ascii_lowercase()
        .starts_with("multipart/form-data")
    {
        let detail = "a form would be stored with its wrapper; send the file as the body, as `curl -T` does; \
            nothing was changed";
        return Err(Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "encoded_file",
            detail,
        ));
    }

    Ok(UploadOptions {
        content_type,
        expected_size: body::content_length(headers),
        precondition: parse_precondition(headers)?,
        ..expected_digests(uri, headers)?
    })
}

async fn upload(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();

    // Validate the request before reading its body. A client that waits for `100 Continue` then
    // never sends the body of an invalid upload.
    let idempotency_key = headers::scoped_idempotency_key(&parts.headers, Some(&caller))?;
    let options = UploadOptions {
        idempotency_key,
        ..upload_options(&parts.uri, &parts.headers)?
    };
    let file = resolve_file(&node, &parts.uri).await?;
    let upload = node
        .files
        .begin_upload(&caller, file.clone(), options)
        .await?;

    let previous_version = node
        .file_changes
        .version_before_change(&caller, &file)
        .await;
    let version = upload
        .receive(body::forward_to_channel(body, UPLOAD_STALL_TIMEOUT))
        .await?;

    node.file_changes
        .record(&caller, &file, previous_version, Some(&version))
        .await;
    audit_if_by_operator(&node, &caller, ManualEditKind::UploadFile, &parts.uri).await;

    let headers = [(header::ETAG, version.etag())];
    Ok((headers, Json(FileView::from_version(&file, version))).into_response())
}

/// Records the change in the audit log if the caller has operator rights. Changes by other callers,
/// such as devices, are too frequent to record.
async fn audit_if_by_operator(node: &Node, caller: &Caller, change: ManualEditKind, uri: &Uri) {
    if caller.may(Need::Operate)
        && let Ok((bucket, key)) = path::any_bucket_and_key(uri.path())
    {
        node.control
            .audit_manual_edit(caller, change, &bucket, &key)
            .await;
    }
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    // This route has no query parameters, so parsing only rejects unknown ones.
    parameter::parse(&uri, &[])?;
    let file = resolve_file(&node, &uri).await?;

    let previous_version = node
        .file_changes
        .version_before_change(&caller, &file)
        .await;
    let idempotency_key = headers::scoped_idempotency_key(&headers, Some(&caller))?;
    node.files
        .delete(
            &file,
            parse_precondition(&headers)?,
            idempotency_key.as_deref(),
        )
        .await?;

    node.file_changes
        .record(&caller, &file, previous_version, None)
        .await;
    audit_if_by_operator(&node, &caller, ManualEditKind::DeleteFile, &uri).await;
    Ok(StatusCode::NO_CONTENT)
}

async fn list(State(node): State<Node>, uri: Uri) -> Result<impl IntoResponse, Problem> {
    let (range, limit) = kv::parse_range_and_limit(&parameter::parse(&uri, LIST_PARAMETERS)?)?;
    let bucket = resolve_bucket(&node, &BUCKET_PARAM.extract(&uri)?).await?;
    let page = node.files.list(&bucket, range, limit).await?;

    let (next, next_b64) = page
        .next_after
        .map(lists::text_or_base64)
        .unwrap_or_default();
    let outcome_override = OutcomeOverride::empty_if(page.files.is_empty());
    let files = page
        .files
        .into_iter()
        .map(|(file, version)| FileView::from_version(&file, version))
        .collect();
    Ok((
        outcome_override,
        Json(FileList {
            files,
            next,
            next_b64,
        }),
    ))
}

const LIST_PARAMETERS: &[Parameter] = &[
    kv::PREFIX_PARAMETER,
    kv::AFTER_KEY_PARAMETER,
    kv::AFTER_KEY_B64_PARAMETER,
    kv::PAGE_LIMIT_PARAMETER,
];
const EXAMPLE_ETAG: &str = "\"2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824\"";
const SHA256_PARAMETER: Parameter = parameter::query(
    "sha256",
    "Store the file only if it has this SHA-256",
    ParameterType::Other(|| json!({ "type": "string", "pattern": "^[0-9a-fA-F]{64}$" })),
    "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824",
);
const IF_MATCH_PARAMETER: Parameter = parameter::header(
    "If-Match",
    "Only if the file has one of these ETags",
    ParameterType::TextUpTo(4096),
    EXAMPLE_ETAG,
);

fn describe_bucket_errors() -> OperationSpec {
    describe::from_responses(&[
        response::problem(400, "The key, a parameter or a header is invalid"),
        response::problem(404, "There is no such bucket"),
        response::problem(422, "The bucket is not of kind `file`"),
        response::problem(500, "What is stored is damaged"),
    ])
}

fn describe_file_route() -> OperationSpec {
    describe_bucket_errors()
        .with_parameters(&[IF_MATCH_PARAMETER])
        .with_responses(&[
            response::problem(412, "The condition does not hold; nothing was changed"),
            response::problem(414, "The key is longer than 1 KiB"),
        ])
}

fn describe_upload() -> OperationSpec {
    let example_digest = "sha-256=:LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=:";
    let parameters = [
        SHA256_PARAMETER,
        kv::IDEMPOTENCY_KEY_HEADER,
        parameter::header(
            "Content-Digest",
            "Like `sha256`, by RFC 9530. `Digest` and `Content-MD5` are checked too",
            ParameterType::TextUpTo(4096),
            example_digest,
        ),
        parameter::header(
            "If-None-Match",
            "`*`: only if there is no such file",
            ParameterType::TextUpTo(16),
            "*",
        ),
    ];

    let operation =
        describe_file_route().with_parameters(&parameters).with_responses(&describe::mutation().responses).with_responses(&[
            response::json::<FileView>(200, "The file is on disk, and is the current version"),
            response::problem(400, "The key or a header is invalid, or the body is incomplete"),
            response::problem(409, "The file has too many unfinished uploads, or this one was dropped"),
            response::problem(413, "The file is larger than 1 GiB"),
            response::problem(415, "The request has a `Content-Encoding`, or is a form"),
            response::problem(
                422,
                "The digest differs, the key or the size is out of range, or the bucket is not of kind `file`",
            ),
        ]);
    operation
        .body(
            "application/octet-stream",
            describe::BYTES_SCHEMA,
            json!("hello"),
        )
        .optional_body()
}

fn describe_remove() -> OperationSpec {
    describe_file_route()
        .with_parameters(&[kv::IDEMPOTENCY_KEY_HEADER])
        .with_responses(&describe::mutation().responses)
        .with_responses(&[response::empty(
            204,
            "The file is deleted, or did not exist",
        )])
}

fn describe_list() -> OperationSpec {
    describe_bucket_errors()
        .with_parameters(LIST_PARAMETERS)
        .with_responses(&[response::json::<FileList>(200, "A page, in byte order")])
}
