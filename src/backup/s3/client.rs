//! Sends requests to S3, and uploads and downloads objects. The `rusty_s3` crate signs each URL,
//! and `ringfort_net::call` sends the request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::{HeaderMap, StatusCode, header};
use md5::{Digest, Md5};
use rusty_s3::Method;
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use url::Url;

use super::error::{ErrorBody, S3Error};
use super::objects::{DAMAGED_SUFFIX, Listing, Object, VersionsEntry};
use ringfort_base::backoff::Backoff;
use ringfort_base::{codec, time};
use ringfort_config::s3_encryption::S3_ENCRYPTION_METHODS;
use ringfort_net::call::Endpoint;
use ringfort_net::client::Response;
use ringfort_proto::kv::backup;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::settings::s3::S3Folder;
use ringfort_runtime::worker;

/// How long a signed URL is valid. The value equals the maximum clock skew that S3 tolerates.
const SIGNATURE_VALID_SECONDS: u64 = 900;
/// The timeout for a response, or for the next chunk of a download.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum upload speed. A slower upload counts as stalled, and times out.
const UPLOAD_BYTES_PER_S_MIN: u64 = 32 * 1024;
/// The timeout for completing a multipart upload. S3 can take minutes to join the parts.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(900);
/// The size limit for an XML response. It must allow for one page of a listing, which has 1,000
/// objects.
const XML_RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The prefix of every object name that Ringfort writes.
pub(super) const NAME_PREFIX: &str = "ringfort-";
const ENCRYPTION_HEADER: &str = "x-amz-server-side-encryption";
const KMS_KEY_HEADER: &str = "x-amz-server-side-encryption-aws-kms-key-id";

#[derive(Clone)]
pub(super) struct Client {
    pub folder: S3Folder,
    pub cluster: Arc<Cluster>,
    pub configuration: Arc<Configuration>,
    /// How long a request is retried after transient errors.
    pub retry_period: Duration,
}

/// A multipart upload.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct MultipartUpload {
    /// The object's key, relative to the backup folder.
    #[serde(rename = "Key")]
    pub name: String,
    #[serde(rename = "UploadId")]
    id: String,
}

/// An XML response body. Each variant is named after its root element.
#[derive(Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub(super) enum XmlResponse {
    Error(ErrorBody),
    ListBucketResult {
        #[serde(default)]
        contents: Vec<Object>,
        is_truncated: bool,
        next_continuation_token: Option<String>,
    },
    ListVersionsResult {
        #[serde(default, rename = "$value")]
        entries: Vec<VersionsEntry>,
    },
    ListMultipartUploadsResult {
        #[serde(default)]
        upload: Vec<MultipartUpload>,
    },
    /// The server `rclone serve s3` omits "Result" from this element's name.
    #[serde(alias = "InitiateMultipartUpload")]
    InitiateMultipartUploadResult {
        upload_id: String,
    },
    CompleteMultipartUploadResult {},
}

pub(super) struct Request<'r> {
    method: Method,
    /// The object's name, or `None` for a request to the bucket itself.
    name: Option<&'r str>,
    /// The query parameters. Both these and `headers` must be sorted by name.
    query: &'r [(&'r str, &'r str)],
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    timeout: Duration,
}

impl<'r> Request<'r> {
    pub fn new(method: Method, name: Option<&'r str>, query: &'r [(&'r str, &'r str)]) -> Self {
        Self {
            method,
            name,
            query,
            headers: Vec::new(),
            body: Bytes::new(),
            timeout: RESPONSE_TIMEOUT,
        }
    }

    /// A request that stores `body`. It sends an MD5 checksum, because the signature does not cover
    /// the body. A bucket with S3 Object Lock also requires the checksum.
    async fn put(
        name: &'r str,
        query: &'r [(&'r str, &'r str)],
        body: Bytes,
    ) -> Result<Self, S3Error> {
        let hash_result = worker::run_blocking("hashing a part", move || {
            Ok((codec::base64(&Md5::digest(&body)), body))
        });
        let (md5, body) = hash_result
            .await
            .map_err(|error| S3Error::permanent(error.to_string()))?;
        Ok(Self {
            headers: vec![("content-md5", md5)],
            timeout: RESPONSE_TIMEOUT
                + Duration::from_secs(body.len() as u64 / UPLOAD_BYTES_PER_S_MIN),
            body,
            ..Self::new(Method::Put, Some(name), query)
        })
    }
}

/// The backoff between the attempts of one request.
struct RetryBackoff {
    backoff: Backoff,
    retry_period: Duration,
    first_failure_at: Option<Instant>,
}

impl RetryBackoff {
    /// Sleeps until the next attempt. If `error` is permanent, or if the retry period is over,
    /// returns `error` at once.
    async fn wait_or_give_up(&mut self, error: S3Error) -> Result<(), S3Error> {
        if !error.is_transient
            || self
                .first_failure_at
                .get_or_insert_with(time::mono)
                .elapsed()
                >= self.retry_period
        {
            return Err(error);
        }

        tracing::debug!(error = error.text, "a request to S3 is repeated");
        sleep(self.backoff.next_delay(random_u64())).await;
        Ok(())
    }
}

impl Client {
    /// The unfinished uploads in the folder, up to a thousand.
    pub async fn list_unfinished_uploads(&self) -> Result<Vec<MultipartUpload>, S3Error> {
        let prefix = format!("{}{NAME_PREFIX}", self.folder.prefix);
        let uploads = self
            .list_uploads(&[("prefix", &prefix), ("uploads", "")])
            .await?;
        if !uploads.is_empty() {
            return Ok(uploads);
        }

        // An empty result may be wrong, because the MinIO server treats the prefix as a complete
        // object name. So repeat the request without a prefix. A server refuses that request if a
        // policy limits the access key to the backup folder. In that case, return the empty result.
        match self.list_uploads(&[("uploads", "")]).await {
            Err(error) if error.is_transient => Err(error),
            result => Ok(result.unwrap_or(uploads)),
        }
    }

    async fn list_uploads(&self, query: &[(&str, &str)]) -> Result<Vec<MultipartUpload>, S3Error> {
        let uploads = match self
            .send_with_retries(&Request::new(Method::Get, None, query))
            .await
        {
            Ok((_, Some(XmlResponse::ListMultipartUploadsResult { upload }))) => upload,
            Ok(_) => return Err(S3Error::unexpected_response()),
            // This is how `rclone serve s3` reports a bucket without uploads.
            Err(error) if error.is_not_found => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(uploads
            .into_iter()
            .filter_map(|it| {
                Some(MultipartUpload {
                    name: self.relative_name(&it.name)?,
                    ..it
                })
            })
            .collect())
    }

    pub async fn create_upload(&self, name: &str) -> Result<MultipartUpload, S3Error> {
        match self
            .create_upload_with_headers(name, self.encryption_headers())
            .await
        {
            Err(error) if error.is_denied => {
                Err(Box::pin(self.explain_denied_upload(name, error)).await)
            }
            Err(error) if self.folder.encryption.is_some() => Err(error.explain_encrypted_upload()),
            create_result => create_result,
        }
    }

    async fn create_upload_with_headers(
        &self,
        name: &str,
        headers: Vec<(&'static str, String)>,
    ) -> Result<MultipartUpload, S3Error> {
        let request = Request {
            headers,
            ..Request::new(Method::Post, Some(name), &[("uploads", "")])
        };
        let (_, Some(XmlResponse::InitiateMultipartUploadResult { upload_id })) =
            self.send_with_retries(&request).await?
        else {
            return Err(S3Error::unexpected_response());
        };
        Ok(MultipartUpload {
            name: name.to_owned(),
            id: upload_id,
        })
    }

    /// The headers that request server-side encryption. Send them only with the request that
    /// creates an object. S3 refuses them when a part is uploaded.
    fn encryption_headers(&self) -> Vec<(&'static str, String)> {
        let headers = [
            (ENCRYPTION_HEADER, &self.folder.encryption),
            (KMS_KEY_HEADER, &self.folder.kms_key),
        ];
        headers
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.clone()?)))
            .collect()
    }

    /// Finds out why S3 has denied an upload. A bucket policy that demands server-side encryption
    /// causes the same response as a missing permission. To distinguish the two, this function
    /// tries to create an empty upload with each other encryption method. If one succeeds, the
    /// policy is the cause.
    async fn explain_denied_upload(&self, name: &str, error: S3Error) -> S3Error {
        let other_encryption_methods = S3_ENCRYPTION_METHODS
            .into_iter()
            .filter(|it| self.folder.encryption.as_deref() != Some(it));
        for method in other_encryption_methods {
            if let Ok(upload) = self
                .create_upload_with_headers(name, vec![(ENCRYPTION_HEADER, method.to_owned())])
                .await
            {
                // The test upload has no parts. If aborting it fails, the next backup aborts it.
                let _abort_result = self.abort_upload(&upload).await;
                return error.with_cause(format_args!(
                    "the bucket's policy demands server-side encryption; set `backup_s3_encryption` to {method}"
                ));
            }
        }

        error.with_cause(
            "access is denied; the key lacks `s3:PutObject`, the bucket is full, or its policy demands another \
             server-side encryption (`backup_s3_encryption`, `backup_s3_kms_key`)",
        )
    }

    /// Uploads one part and returns its ETag. Part numbers start at 1.
    pub async fn upload_part(
        &self,
        upload: &MultipartUpload,
        part_number: usize,
        body: Bytes,
    ) -> Result<String, S3Error> {
        let query = [
            ("partNumber", &*part_number.to_string()),
            ("uploadId", &upload.id),
        ];
        let request = Request::put(&upload.name, &query, body).await?;
        let (headers, _) = self.send_with_retries(&request).await?;
        header_text(&headers, header::ETAG.as_str())
            .map(str::to_owned)
            .ok_or_else(S3Error::unexpected_response)
    }

    /// Completes a multipart upload, and waits until the object appears in the folder's listing.
    /// Fails if the object's size is not `expected_bytes`. Returns that listing and the object.
    pub async fn complete_upload(
        &self,
        upload: &MultipartUpload,
        etags: &[String],
        expected_bytes: u64,
    ) -> Result<(Listing, Object), S3Error> {
        let mut xml =
            r#"<CompleteMultipartUpload xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#
                .to_owned();
        for (part_number, etag) in (1..).zip(etags) {
            let etag = quick_xml::escape::partial_escape(etag);
            xml +=
                &format!("<Part><PartNumber>{part_number}</PartNumber><ETag>{etag}</ETag></Part>");
        }

        let query = [("uploadId", &*upload.id)];
        let request = Request {
            headers: vec![("content-type", "application/xml".to_owned())],
            body: (xml + "</CompleteMultipartUpload>").into(),
            timeout: COMPLETION_TIMEOUT,
            ..Request::new(Method::Post, Some(&upload.name), &query)
        };
        let (headers, error_if_unlisted) = match self.send_with_retries(&request).await {
            Ok((headers, Some(XmlResponse::CompleteMultipartUploadResult {}))) => (
                headers,
                S3Error::transient("S3 has accepted the upload, but does not list it"),
            ),
            Ok((headers, _)) => (headers, S3Error::unexpected_response()),
            // "Not found" may mean that an earlier attempt has already completed the upload, so
            // check the listing.
            Err(error) if error.is_not_found => (HeaderMap::new(), error),
            Err(error) => return Err(error),
        };

        let mut retries = self.retries();
        let (mut listing, object) = loop {
            // Disable the retries inside `list`, since this loop has its own. `list` also requests
            // the object versions, which are optional here. Retrying that request could delay a
            // finished backup for the whole retry period.
            match (Self {
                retry_period: Duration::ZERO,
                ..self.clone()
            })
            .list()
            .await
            {
                Ok(listing) => match listing
                    .find(&upload.name)
                    .filter(|object| !object.is_hidden)
                    .cloned()
                {
                    Some(object) => break (listing, object),
                    None => retries.wait_or_give_up(error_if_unlisted.clone()).await?,
                },
                Err(error) => retries.wait_or_give_up(error).await?,
            }
        };
        listing.detect_versioning(&headers);
        if object.bytes == expected_bytes {
            return Ok((listing, object));
        }

        let advice = match Box::pin(self.delete_or_mark_damaged(&listing, &object)).await {
            Ok(()) => "it does not count as a backup",
            Err(_) => "delete it",
        };
        Err(S3Error::permanent(format!(
            "S3 has kept {} of {expected_bytes} bytes of {}; {advice}",
            object.bytes, upload.name
        )))
    }

    /// Deletes a truncated object. If the deletion fails, writes an empty marker object that flags
    /// it as damaged, so that no node mistakes it for a backup.
    async fn delete_or_mark_damaged(
        &self,
        listing: &Listing,
        object: &Object,
    ) -> Result<(), S3Error> {
        let delete_result = self.delete(listing, object).await;
        if delete_result.is_ok() || backup::parse_start_ms(&object.name).is_none() {
            return delete_result;
        }

        let marker_name = format!("{}{DAMAGED_SUFFIX}", object.name);
        self.put(&marker_name, Bytes::new()).await
    }

    /// Stores an object with a single request.
    pub async fn put(&self, name: &str, body: Bytes) -> Result<(), S3Error> {
        let mut request = Request::put(name, &[], body).await?;
        request.headers.extend(self.encryption_headers());
        let result = self.send_with_retries(&request).await;
        result
            .map(drop)
            .map_err(|error| error.explain_denial("s3:PutObject"))
    }

    pub async fn abort_upload(&self, upload: &MultipartUpload) -> Result<(), S3Error> {
        let abort_result = self
            .send_delete(&upload.name, &[("uploadId", &upload.id)])
            .await;
        abort_result
            .map(drop)
            .map_err(|error| error.explain_denial("s3:AbortMultipartUpload"))
    }

    /// Sends a DELETE request, and returns the response's headers. A missing object or upload
    /// counts as success.
    pub async fn send_delete(
        &self,
        name: &str,
        query: &[(&str, &str)],
    ) -> Result<HeaderMap, S3Error> {
        match self
            .send_with_retries(&Request::new(Method::Delete, Some(name), query))
            .await
        {
            Err(error) if error.is_not_found => Ok(HeaderMap::new()),
            response => response.map(|(headers, _)| headers),
        }
    }

    /// Prepares a download. The first call of [`Download::next`] sends the request.
    pub fn download(&self, object: Object) -> Download {
        Download {
            client: self.clone(),
            object,
            offset: 0,
            response: None,
        }
    }

    /// Strips the folder from a key. `None` if the key is in a subfolder, or has characters that
    /// Ringfort never uses.
    pub fn relative_name(&self, key: &str) -> Option<String> {
        let has_only_safe_characters = |name: &&str| {
            name.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        key.strip_prefix(&self.folder.prefix)
            .filter(has_only_safe_characters)
            .map(str::to_owned)
    }

    fn retries(&self) -> RetryBackoff {
        let backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
        RetryBackoff {
            backoff,
            retry_period: self.retry_period,
            first_failure_at: None,
        }
    }

    /// Sends a request, retrying transient errors. The XML response is `None` if the body is empty
    /// or of an unknown type.
    pub async fn send_with_retries(
        &self,
        request: &Request<'_>,
    ) -> Result<(HeaderMap, Option<XmlResponse>), S3Error> {
        let mut retries = self.retries();
        loop {
            match with_timeout(request.timeout, async {
                self.read_response(Box::pin(self.send(request)).await?)
                    .await
            })
            .await
            {
                Err(error) => retries.wait_or_give_up(error).await?,
                response => return response,
            }
        }
    }

    async fn read_response(
        &self,
        mut response: Response,
    ) -> Result<(HeaderMap, Option<XmlResponse>), S3Error> {
        let mut xml = Vec::new();
        while let Some(chunk) = response
            .next_chunk()
            .await
            .map_err(S3Error::connection_failed)?
        {
            xml.extend_from_slice(&chunk);
            if xml.len() > XML_RESPONSE_BYTES_MAX {
                return Err(S3Error::unexpected_response());
            }
        }

        // Even a 200 response may have an error body. S3 sends one if it fails to complete an
        // upload.
        let error = match quick_xml::de::from_reader(xml.trim_ascii()).ok() {
            Some(XmlResponse::Error(error)) => error,
            document if response.head.status.is_success() => {
                return Ok((response.head.headers, document));
            }
            Some(_) | None => ErrorBody::default(),
        };
        Err(S3Error::from_response(
            &response.head,
            &error,
            &self.folder.region,
            self.cluster.earliest_time_ms(),
        ))
    }

    async fn send(&self, request: &Request<'_>) -> Result<Response, S3Error> {
        let mut endpoint = Endpoint::from_admin_url(self.sign(request)?.as_str())
            .map_err(|error| S3Error::permanent(error.to_string()))?;
        // A cluster that was restored as a copy of another must not call external servers, so its
        // `settings.outbound` refuses all connections. The copy must still list and download
        // backups, so GET and HEAD requests use the unrestricted `settings.configured().outbound`.
        let settings = self.configuration.current();
        let outbound_policy = if matches!(request.method, Method::Get | Method::Head) {
            &settings.configured().outbound
        } else {
            &settings.outbound
        };
        let stream = outbound_policy
            .connect(&mut endpoint)
            .await
            .map_err(S3Error::connection_failed)?;

        let method = request
            .method
            .to_str()
            .parse()
            .map_err(|_parse_error| S3Error::unexpected_response())?;
        endpoint
            .request(stream, method, &request.headers, request.body.clone())
            .await
            .map_err(S3Error::connection_failed)
    }

    fn sign(&self, request: &Request<'_>) -> Result<Url, S3Error> {
        let S3Folder {
            url,
            prefix,
            region,
            access_key,
            secret,
            ..
        } = &self.folder;
        let (Some(access_key), Some(secret)) = (access_key, secret) else {
            let missing_setting = if access_key.is_none() {
                "backup_s3_access_key"
            } else {
                "backup_s3_secret"
            };
            return Err(S3Error::permanent(format!(
                "`{missing_setting}` is not set"
            )));
        };

        let url = request
            .name
            .map_or_else(|| url.clone(), |name| format!("{url}/{prefix}{name}"));
        let url = Url::parse(&url)
            .map_err(|error| S3Error::permanent(format!("`backup_s3_url`: {error}")))?;
        let now = jiff::Timestamp::from_millisecond(self.cluster.earliest_time_ms().cast_signed())
            .map_err(|_out_of_range| S3Error::permanent("the cluster's clock is wrong"))?;

        let query = request.query.iter().copied();
        let headers = request
            .headers
            .iter()
            .map(|(name, value)| (*name, value.as_str()));
        let secret = secret.reveal();
        Ok(rusty_s3::signing::sign(
            &now,
            request.method,
            url,
            access_key,
            secret,
            None,
            region,
            SIGNATURE_VALID_SECONDS,
            query,
            headers,
        ))
    }
}

pub(super) fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

pub(super) async fn with_timeout<T>(
    time_limit: Duration,
    operation: impl Future<Output = Result<T, S3Error>>,
) -> Result<T, S3Error> {
    let timeout_error = |_| {
        Err(S3Error::connection_failed(format!(
            "no response within {} s",
            time_limit.as_secs()
        )))
    };
    timeout(time_limit, operation)
        .await
        .unwrap_or_else(timeout_error)
}

/// Reads an object, and resumes after a broken connection. If the object is replaced during the
/// download, the result may mix two versions. The restore detects that by the backup's checksum.
pub(super) struct Download {
    client: Client,
    object: Object,
    offset: u64,
    response: Option<Response>,
}

impl Download {
    /// The next chunk, or `None` at the end of the object.
    pub async fn next(&mut self) -> Result<Option<Bytes>, S3Error> {
        let mut retries = self.client.retries();
        while self.offset < self.object.bytes {
            match with_timeout(RESPONSE_TIMEOUT, self.read_chunk()).await {
                Ok(chunk) => return Ok(Some(chunk)),
                Err(error) => retries.wait_or_give_up(error).await?,
            }
        }
        Ok(None)
    }

    async fn read_chunk(&mut self) -> Result<Bytes, S3Error> {
        let mut response = match self.response.take() {
            Some(response) => response,
            None => Box::pin(self.open()).await?,
        };
        let chunk = response
            .next_chunk_strict()
            .await
            .map_err(S3Error::connection_failed)?;
        let chunk = chunk.ok_or_else(|| S3Error::connection_failed("the file ends too early"))?;

        self.offset += chunk.len() as u64;
        self.response = Some(response);
        Ok(chunk)
    }

    async fn open(&mut self) -> Result<Response, S3Error> {
        let range = (self.offset > 0).then(|| ("range", format!("bytes={}-", self.offset)));
        let expected_status = if range.is_some() {
            StatusCode::PARTIAL_CONTENT
        } else {
            StatusCode::OK
        };
        let query = Vec::from_iter(self.object.version_query());
        let request = Request {
            headers: Vec::from_iter(range),
            ..Request::new(Method::Get, Some(&self.object.name), &query)
        };
        let permission = if query.is_empty() {
            "s3:GetObject"
        } else {
            "s3:GetObjectVersion"
        };

        let response = self.client.send(&request).await?;
        match response.head.status {
            status if status == expected_status => Ok(response),
            status if status.is_success() => Err(S3Error::permanent(
                "the download broke off, and S3 cannot resume it",
            )),
            _ => match self.client.read_response(response).await {
                Ok(_) => Err(S3Error::unexpected_response()),
                Err(error) => Err(error.explain_denial(permission)),
            },
        }
    }
}
