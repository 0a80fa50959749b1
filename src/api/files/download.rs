//! Serves `GET` and `HEAD` for a file, with preconditions, ranges, and long polling for a new
//! version.

use std::ops::Range;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;

use super::{EXAMPLE_ETAG, describe_file_route, parse_if_match};
use crate::describe::{OperationSpec, response};
use crate::headers::header_value;
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::not_found;
use crate::{ranges, value};
use ringfort_base::codec::{self, Blob};
use ringfort_features::files::{self, FileRef};
use ringfort_features::watch::waiter::KeyWaiter;
use ringfort_http::admission::download::FileBodyMarker;
use ringfort_http::problem::Problem;
use ringfort_http::range::{self, RequestedRange};
use ringfort_http::{etag, long_poll, path};
use ringfort_kv::requests::ReadValue;
use ringfort_node::Node;
use ringfort_proto::files::Version;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// A download request that has passed the access check.
pub(crate) struct FileRequest {
    pub(crate) node: Node,
    pub(crate) caller: Caller,
    pub(crate) file: FileRef,
    pub(crate) method: Method,
    pub(crate) headers: HeaderMap,
}

pub(super) async fn read(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let (bucket, key) = path::any_bucket_and_key(uri.path())?;
    let query = parameter::parse(&uri, PARAMETERS)?;
    let wait = long_poll::requested_wait(&query, &headers)?;
    let file = super::resolve_bucket(&node, &bucket).await?.file(key);
    let request = FileRequest {
        node,
        caller,
        file,
        method,
        headers,
    };

    let Some(wait) = wait else {
        return request.respond_now().await;
    };

    match request
        .node
        .watches
        .create_waiter(&request.caller, &bucket, request.file.key())
        .await
    {
        Ok(waiter) => Box::pin(request.long_poll(&bucket, waiter, wait)).await,
        Err(error) if query.bytes("wait").is_some() => Err(error.into()),
        // The key cannot be watched, so respond without waiting. That is allowed here: the client
        // requested the wait only with a `Prefer` header, which a server may ignore.
        Err(_) => request.respond_now().await,
    }
}

/// Returns the file's current version, if it has one. `metadata_row` is what the key-value store
/// holds under the file's key.
fn current_version(metadata_row: Option<&ReadValue>) -> Result<Option<Version>, NodeError> {
    let sibling = metadata_row.and_then(|row| row.object.live_siblings(row.now_ms).next());
    Ok(files::decode_stored_row(sibling)?.current)
}

impl FileRequest {
    /// Responds with the current version, without waiting for a change.
    pub(crate) async fn respond_now(&self) -> Result<Response, Problem> {
        self.respond(self.node.files.current_version(&self.file).await?)
            .await
    }

    /// Whether the client already has `version`, according to `If-None-Match`. If the file does not
    /// exist (`version` is `None`), the client is up to date only if it sent no `If-None-Match`.
    fn client_is_up_to_date(&self, version: Option<&Version>) -> bool {
        match version {
            Some(version) => etag::matches_if_none_match(&self.headers, version.etag().as_bytes()),
            None => !self.headers.contains_key(header::IF_NONE_MATCH),
        }
    }

    /// Responds at once if the client is out of date. Otherwise, waits up to `max_wait` for a new
    /// version of the file.
    async fn long_poll(
        self,
        bucket: &str,
        mut waiter: KeyWaiter,
        max_wait: Duration,
    ) -> Result<Response, Problem> {
        let mut metadata_row = self.node.kv.get_for_watch(bucket, self.file.key()).await?;
        let initial_version = current_version(metadata_row.as_ref())?;
        let immediate_response = self.respond(initial_version.clone()).await?;
        if !self.client_is_up_to_date(initial_version.as_ref()) {
            return Ok(immediate_response);
        }

        Ok(long_poll::respond(
            &self.node.clone(),
            &self.caller.clone(),
            immediate_response,
            async move {
                // Loop, because not every change of the file's metadata is a new version. The
                // metadata also changes when an upload begins or an old version expires.
                let next_version = async {
                    loop {
                        metadata_row = waiter.wait_for_change(metadata_row.as_ref()).await?;
                        let version = current_version(metadata_row.as_ref())?;
                        if !self.client_is_up_to_date(version.as_ref()) || waiter.has_ended() {
                            return Ok::<_, NodeError>(version);
                        }
                    }
                };

                let version = tokio::select! {
                    result = tokio::time::timeout(max_wait, next_version) => match result {
                        Ok(version) => version?,
                        Err(_elapsed) => self.node.files.current_version(&self.file).await?,
                    },
                    interruption = self.node.watches.wait_for_forced_end(&self.caller) => {
                        interruption?;
                        initial_version
                    }
                };

                self.node.control.recheck_access(&self.caller)?;
                self.respond(version).await
            },
        ))
    }

    /// Responds with `version`, evaluating the request's preconditions and range in the order of
    /// RFC 9110 §13.2.2.
    async fn respond(&self, version: Option<Version>) -> Result<Response, Problem> {
        let Some(version) = version else {
            return Ok(
                not_found("no_such_key", "the bucket has no file with this key").into_response(),
            );
        };

        parse_if_match(&self.headers)
            .check(Some(&version))
            .map_err(files::convert_edit_error)?;

        let etag = version.etag();
        let size = version.size;
        let mut response = match range::requested_range(&self.headers, etag.as_bytes(), size) {
            _ if self.client_is_up_to_date(Some(&version)) => {
                StatusCode::NOT_MODIFIED.into_response()
            }
            RequestedRange::Unsatisfiable => range::unsatisfiable_response(size),
            RequestedRange::Whole => self.content_response(version, 0..size).await?,
            RequestedRange::Part(byte_range) => {
                let mut response = self.content_response(version, byte_range.clone()).await?;
                range::mark_partial(&mut response, &byte_range, size);
                response
            }
        };

        response
            .headers_mut()
            .insert(header::ETAG, header_value(&etag));
        Ok(response)
    }

    /// Builds the response that carries `byte_range` of the file. A `HEAD` request gets only
    /// headers.
    async fn content_response(
        &self,
        version: Version,
        byte_range: Range<u64>,
    ) -> Result<Response, NodeError> {
        let mut response =
            value::non_executable_response(&version.content_type, "", &Blob::default());
        range::add_accept_ranges(&mut response);

        let digest = codec::base64(&version.sha256);
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_LENGTH,
            (byte_range.end - byte_range.start).into(),
        );
        headers.insert("repr-digest", header_value(&format!("sha-256=:{digest}:")));
        // Also send the older `Digest` header (RFC 3230). The download tool aria2 verifies
        // downloads with it, and does not support `Repr-Digest`.
        headers.insert("digest", header_value(&format!("SHA-256={digest}")));

        if self.method == Method::HEAD {
            return Ok(response);
        }

        let permit = self.node.permits.acquire_download(&self.caller)?;
        let mut download = self
            .node
            .files
            .download(self.file.clone(), version, byte_range);
        // Read the first chunk before sending the headers, so that a failure can still become an
        // error response. A client whose download broke off at an unreadable chunk gets this error
        // when it resumes.
        download.fill_buffer().await?;

        // If a later chunk fails, the connection closes before `Content-Length` bytes are sent, so
        // every client notices the failure.
        *response.body_mut() = Body::from_stream(stream::try_unfold(
            (download, permit),
            |(mut download, permit)| async move {
                let next_chunk = download
                    .next()
                    .await
                    .inspect_err(|error| tracing::info!(%error, "a download broke off"))?;
                Ok::<_, NodeError>(next_chunk.map(|bytes| (bytes, (download, permit))))
            },
        ));
        response.extensions_mut().insert(FileBodyMarker);
        Ok(response)
    }
}

const PARAMETERS: &[Parameter] = &[
    parameter::query(
        "wait",
        "Wait up to 5m for another version than that of `If-None-Match`; without it, for any version",
        ParameterType::DURATION,
        "1s",
    ),
    parameter::header(
        "If-None-Match",
        "ETags: 304 if one matches the current version",
        ParameterType::TextUpTo(4096),
        EXAMPLE_ETAG,
    ),
];

pub(super) fn describe() -> OperationSpec {
    ranges::add_to_spec(describe_file_route().with_parameters(PARAMETERS)).with_responses(&[
        response::stored_value(
            200,
            "The file. Its `ETag` is its SHA-256. `HEAD` gives only the headers",
        ),
        response::empty(304, "The file is still the one with this ETag"),
        response::problem(404, "There is no such bucket or file"),
        response::problem(409, "With `wait`: too many buckets are watched"),
    ])
}
