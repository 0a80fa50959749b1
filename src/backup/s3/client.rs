//! The requests of the S3 API that backups need. `rusty_s3` signs each URL, and `net::call` sends it.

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
use ringfort_base::backoff::Backoff;
use ringfort_base::{codec, time};
use ringfort_net::call::Endpoint;
use ringfort_net::client::Response;
use ringfort_proto::kv::backup;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::settings::s3::S3Folder;
use ringfort_runtime::worker;

/// How long a signed URL is valid. This equals the clock skew that S3 tolerates.
const SIGNATURE_VALID_SECONDS: u64 = 900;
/// The timeout for a response, or for the next chunk of a download.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A slower upload counts as stalled.
const BYTES_PER_S_MIN: u64 = 32 * 1024;
/// Joining the parts of a large upload takes minutes.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(900);
/// The largest XML response. It must hold one page of a listing, which has 1,000 objects.
const XML_RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
const LIST_PAGES_MAX: usize = 100;
/// The prefix of every object name that Ringfort writes.
const NAME_PREFIX: &str = "ringfort-";
/// An empty marker object with this suffix hides a truncated backup that could not be deleted.
const DAMAGED_SUFFIX: &str = ".damaged";

#[derive(Clone)]
pub(super) struct Client {
    pub folder: S3Folder,
    pub cluster: Arc<Cluster>,
    pub configuration: Arc<Configuration>,
    /// How long a request is retried after transient errors.
    pub retry_for: Duration,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Object {
    /// The object's key, relative to the backup folder.
    #[serde(rename = "Key")]
    pub name: String,
    #[serde(rename = "Size")]
    pub bytes: u64,
}

/// A multipart upload.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Upload {
    /// The object's key, relative to the backup folder.
    #[serde(rename = "Key")]
    pub name: String,
    #[serde(rename = "UploadId")]
    id: String,
}

/// An XML response body. Each variant is named after its root element.
#[derive(Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
enum XmlResponse {
    Error(ErrorBody),
    ListBucketResult {
        #[serde(default)]
        contents: Vec<Object>,
        is_truncated: bool,
        next_continuation_token: Option<String>,
    },
    ListMultipartUploadsResult {
        #[serde(default)]
        upload: Vec<Upload>,
    },
    InitiateMultipartUploadResult {
        upload_id: String,
    },
    CompleteMultipartUploadResult {},
}

struct Request<'r> {
    method: Method,
    /// The object's name, or `None` for a request to the bucket itself.
    name: Option<&'r str>,
    /// Sorted by name, like `headers`.
    query: &'r [(&'r str, &'r str)],
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    timeout: Duration,
}

impl<'r> Request<'r> {
    fn new(method: Method, name: Option<&'r str>, query: &'r [(&'r str, &'r str)]) -> Self {
        Self { method, name, query, headers: Vec::new(), body: Bytes::new(), timeout: TIMEOUT }
    }
}

/// The backoff between the attempts of one request.
struct Retries {
    backoff: Backoff,
    retry_for: Duration,
    first_failure: Option<Instant>,
}

impl Retries {
    /// Sleeps until the next attempt. Returns `error` instead if it is permanent, or if the retry period is over.
    async fn wait_or_give_up(&mut self, error: S3Error) -> Result<(), S3Error> {
        if !error.is_transient || self.first_failure.get_or_insert_with(time::mono).elapsed() >= self.retry_for {
            return Err(error);
        }

        tracing::debug!(error = error.text, "a request to S3 is repeated");
        sleep(self.backoff.wait(draw())).await;
        Ok(())
    }
}

impl Client {
    /// The objects in the folder that may be ours, without backups that are marked as damaged.
    pub async fn list(&self) -> Result<Vec<Object>, S3Error> {
        let prefix = format!("{}{NAME_PREFIX}", self.folder.prefix);
        let mut all = Vec::<Object>::new();
        let mut token = None::<String>;

        for _ in 0..LIST_PAGES_MAX {
            let mut query = Vec::from_iter(token.as_deref().map(|token| ("continuation-token", token)));
            query.extend([("list-type", "2"), ("prefix", &prefix)]);
            let (_, Some(XmlResponse::ListBucketResult { contents, is_truncated, next_continuation_token })) =
                self.send_with_retries(&Request::new(Method::Get, None, &query)).await?
            else {
                return Err(S3Error::unexpected());
            };

            all.extend(
                contents.into_iter().filter_map(|it| Some(Object { name: self.relative_name(&it.name)?, ..it })),
            );
            if !is_truncated {
                let damaged: Vec<_> = all.iter().filter_map(|it| it.name.strip_suffix(DAMAGED_SUFFIX)).collect();
                return Ok(all.iter().filter(|it| !damaged.contains(&&*it.name)).cloned().collect());
            }
            token = Some(next_continuation_token.ok_or_else(S3Error::unexpected)?);
        }
        Err(S3Error::permanent("the list of the folder in S3 has no end; choose another `backup_s3_folder`"))
    }

    /// The first thousand unfinished uploads in the folder.
    pub async fn list_unfinished_uploads(&self) -> Result<Vec<Upload>, S3Error> {
        let prefix = format!("{}{NAME_PREFIX}", self.folder.prefix);
        let (_, document) =
            self.send_with_retries(&Request::new(Method::Get, None, &[("prefix", &prefix), ("uploads", "")])).await?;
        let Some(XmlResponse::ListMultipartUploadsResult { upload }) = document else {
            return Err(S3Error::unexpected());
        };
        Ok(upload.into_iter().filter_map(|it| Some(Upload { name: self.relative_name(&it.name)?, ..it })).collect())
    }

    pub async fn create_upload(&self, name: &str) -> Result<Upload, S3Error> {
        let (_, document) = self.send_with_retries(&Request::new(Method::Post, Some(name), &[("uploads", "")])).await?;
        let Some(XmlResponse::InitiateMultipartUploadResult { upload_id }) = document else {
            return Err(S3Error::unexpected());
        };
        Ok(Upload { name: name.to_owned(), id: upload_id })
    }

    /// Uploads one part and returns its ETag. Part numbers start at 1.
    pub async fn upload_part(&self, upload: &Upload, number: usize, body: Bytes) -> Result<String, S3Error> {
        // The signature does not cover the body, and a bucket with object lock requires this checksum.
        let hashed = worker::block("hashing a part", move || Ok((codec::base64(&Md5::digest(&body)), body))).await;
        let (md5, body) = hashed.map_err(|error| S3Error::permanent(error.to_string()))?;

        let query = [("partNumber", &*number.to_string()), ("uploadId", &upload.id)];
        let request = Request {
            headers: vec![("content-md5", md5)],
            timeout: TIMEOUT + Duration::from_secs(body.len() as u64 / BYTES_PER_S_MIN),
            body,
            ..Request::new(Method::Put, Some(&upload.name), &query)
        };
        let (headers, _) = self.send_with_retries(&request).await?;
        headers.get(header::ETAG).and_then(|etag| etag.to_str().ok()).map(str::to_owned).ok_or_else(S3Error::unexpected)
    }

    /// Completes a multipart upload, and waits until the folder lists the object. Fails if its size is not `bytes`.
    pub async fn complete(&self, upload: &Upload, etags: &[String], bytes: u64) -> Result<(), S3Error> {
        let mut xml = r#"<CompleteMultipartUpload xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#.to_owned();
        for (number, etag) in (1..).zip(etags) {
            let etag = quick_xml::escape::partial_escape(etag);
            xml += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }

        let query = [("uploadId", &*upload.id)];
        let request = Request {
            headers: vec![("content-type", "application/xml".to_owned())],
            body: (xml + "</CompleteMultipartUpload>").into(),
            timeout: COMPLETION_TIMEOUT,
            ..Request::new(Method::Post, Some(&upload.name), &query)
        };
        let error_if_unlisted = match self.send_with_retries(&request).await {
            Ok((_, Some(XmlResponse::CompleteMultipartUploadResult {}))) => {
                S3Error { is_transient: true, ..S3Error::permanent("S3 has accepted the upload, but does not list it") }
            }
            Ok(_) => S3Error::unexpected(),
            // The upload is also gone if an earlier attempt completed it, so check the listing.
            Err(error) if error.is_absent => error,
            Err(error) => return Err(error),
        };

        let mut retries = self.retries();
        let listed_bytes = loop {
            if let Some(object) = self.list().await?.into_iter().find(|object| object.name == upload.name) {
                break object.bytes;
            }
            retries.wait_or_give_up(error_if_unlisted.clone()).await?;
        };
        if listed_bytes == bytes {
            return Ok(());
        }

        let advice = match self.delete_or_mark_damaged(&upload.name).await {
            Ok(()) => "it does not count as a backup",
            Err(_) => "delete it",
        };
        Err(S3Error::permanent(format!("S3 has kept {listed_bytes} of {bytes} bytes of {}; {advice}", upload.name)))
    }

    /// Deletes a truncated object. If that fails, marks it as damaged, so that no node mistakes it for a backup.
    async fn delete_or_mark_damaged(&self, name: &str) -> Result<(), S3Error> {
        let deleted = self.delete(name).await;
        if deleted.is_ok() || backup::time_of(name).is_none() {
            return deleted;
        }

        let marker = format!("{name}{DAMAGED_SUFFIX}");
        let headers = vec![("content-md5", codec::base64(&Md5::digest([])))];
        self.send_with_retries(&Request { headers, ..Request::new(Method::Put, Some(&marker), &[]) }).await.map(drop)
    }

    pub async fn abort(&self, upload: &Upload) -> Result<(), S3Error> {
        self.send_delete(&upload.name, &[("uploadId", &upload.id)]).await
    }

    pub async fn delete(&self, name: &str) -> Result<(), S3Error> {
        self.send_delete(name, &[]).await
    }

    /// Sends a DELETE request. A missing object or upload counts as success.
    async fn send_delete(&self, name: &str, query: &[(&str, &str)]) -> Result<(), S3Error> {
        match self.send_with_retries(&Request::new(Method::Delete, Some(name), query)).await {
            Err(error) if !error.is_absent => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Prepares a download. The first call of [`Download::next`] sends the request.
    pub fn download(&self, object: Object) -> Download {
        Download { client: self.clone(), object, offset: 0, response: None }
    }

    /// Strips the folder from a key. `None` for a key in a subfolder, or one that Ringfort cannot have written.
    fn relative_name(&self, key: &str) -> Option<String> {
        let is_plain = |name: &&str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        key.strip_prefix(&self.folder.prefix).filter(is_plain).map(str::to_owned)
    }

    fn retries(&self) -> Retries {
        let backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
        Retries { backoff, retry_for: self.retry_for, first_failure: None }
    }

    /// Sends a request, retrying transient errors. The document is `None` if the body is empty or of an unknown type.
    async fn send_with_retries(&self, request: &Request<'_>) -> Result<(HeaderMap, Option<XmlResponse>), S3Error> {
        let mut retries = self.retries();
        loop {
            match with_timeout(request.timeout, async { self.read_response(Box::pin(self.send(request)).await?).await })
                .await
            {
                Err(error) => retries.wait_or_give_up(error).await?,
                response => return response,
            }
        }
    }

    async fn read_response(&self, mut response: Response) -> Result<(HeaderMap, Option<XmlResponse>), S3Error> {
        let mut xml = Vec::new();
        while let Some(chunk) = response.next_chunk().await.map_err(S3Error::connection)? {
            xml.extend_from_slice(&chunk);
            if xml.len() > XML_RESPONSE_BYTES_MAX {
                return Err(S3Error::unexpected());
            }
        }

        // S3 can report that completing an upload failed in the body of a 200 response.
        let error = match quick_xml::de::from_reader(xml.trim_ascii()).ok() {
            Some(XmlResponse::Error(error)) => error,
            document if response.head.status.is_success() => return Ok((response.head.headers, document)),
            Some(_) | None => ErrorBody::default(),
        };
        Err(S3Error::from_response(&response.head, &error, &self.folder.region, self.cluster.time_ms()))
    }

    async fn send(&self, request: &Request<'_>) -> Result<Response, S3Error> {
        let mut endpoint = Endpoint::from_admin_url(self.sign(request)?.as_str()).map_err(S3Error::permanent)?;
        let stream = self.configuration.now().calls.connect(&mut endpoint).await.map_err(S3Error::connection)?;

        let method = request.method.to_str().parse().map_err(|_unknown| S3Error::unexpected())?;
        endpoint.request(stream, method, &request.headers, request.body.clone()).await.map_err(S3Error::connection)
    }

    fn sign(&self, request: &Request<'_>) -> Result<Url, S3Error> {
        let S3Folder { url, prefix, region, access_key, secret } = &self.folder;
        let (Some(access_key), Some(secret)) = (access_key, secret) else {
            let missing = if access_key.is_none() { "backup_s3_access_key" } else { "backup_s3_secret" };
            return Err(S3Error::permanent(format!("`{missing}` is not set")));
        };

        let url = request.name.map_or_else(|| url.clone(), |name| format!("{url}/{prefix}{name}"));
        let url = Url::parse(&url).map_err(|error| S3Error::permanent(format!("`backup_s3_url`: {error}")))?;
        let now = jiff::Timestamp::from_millisecond(self.cluster.time_ms().cast_signed())
            .map_err(|_range| S3Error::permanent("the cluster's clock is wrong"))?;

        let query = request.query.iter().copied();
        let headers = request.headers.iter().map(|(name, value)| (*name, value.as_str()));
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

pub(super) async fn with_timeout<T>(
    limit: Duration,
    step: impl Future<Output = Result<T, S3Error>>,
) -> Result<T, S3Error> {
    let timed_out = |_| Err(S3Error::connection(format!("no response within {} s", limit.as_secs())));
    timeout(limit, step).await.unwrap_or_else(timed_out)
}

/// Reads an object, and resumes after a broken connection. A backup's own checksum detects a replaced object.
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
            match with_timeout(TIMEOUT, self.read_chunk()).await {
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
        let chunk = response.next_chunk_strict().await.map_err(S3Error::connection)?;
        let chunk = chunk.ok_or_else(|| S3Error::connection("the file ends too early"))?;

        self.offset += chunk.len() as u64;
        self.response = Some(response);
        Ok(chunk)
    }

    async fn open(&mut self) -> Result<Response, S3Error> {
        let range = (self.offset > 0).then(|| ("range", format!("bytes={}-", self.offset)));
        let expected = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
        let request =
            Request { headers: Vec::from_iter(range), ..Request::new(Method::Get, Some(&self.object.name), &[]) };

        let response = self.client.send(&request).await?;
        match response.head.status {
            status if status == expected => Ok(response),
            status if status.is_success() => Err(S3Error::permanent("the download broke off, and S3 cannot resume it")),
            _ => self.client.read_response(response).await.and(Err(S3Error::unexpected())),
        }
    }
}
