//! An HTTP client for the servers of the vendor, who publishes releases. The client reads the
//! release list, downloads releases and uploads support bundles (archives of diagnostic data). The
//! release list is a static file in the `manifest` format of the `self_update` crate.
//!
//! Requests use the configured proxy and certificate authority (CA), if any. This module does not
//! check signatures: a downloaded release is verified later, like any other release file.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Method;
use http::response::Parts;
use self_update::Release;
use self_update::backends::manifest::parse_manifest;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::program::TARGET;
use crate::vendor::download::{Download, DownloadError, PartialDownload, STALL_TIMEOUT};
use crate::vendor::error::{NoFileForTarget, TransferError, VendorError};
use ringfort_base::address;
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::proxy::{self, Proxy};
use ringfort_base::redact::{self, Redacted};
use ringfort_base::{compressed, release, time};
use ringfort_net::call::{self, Endpoint, EndpointError};
use ringfort_net::client::{Response, Stream};
use ringfort_net::roots;
use ringfort_proto::hub::OfferKind;

pub(crate) mod download;
pub mod error;

/// The timeout for a whole transfer, long enough for a slow connection.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);
/// The timeout for each step of a request: connecting, receiving the response headers, and
/// receiving a body chunk. The wait for the headers is extended by the time allowed for the upload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest upload rate that is assumed when computing the time allowed for an upload.
const UPLOAD_BYTES_PER_S_MIN: u64 = 4096;
const REDIRECTS_MAX: usize = 10;
/// The size limit of the release list, enough for thousands of releases.
const LIST_BYTES_MAX: usize = 4 << 20;

/// Which releases in the vendor's list are candidates for an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseChannel {
    Stable,
    /// Includes versions such as `1.0.0-rc.1`.
    PreReleases,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Redirects {
    Follow,
    DoNotFollow,
}

/// A server of the vendor, and how to reach it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VendorServer {
    /// The URL of the release list, or the URL to upload to.
    pub url: String,
    pub proxy: Option<String>,
    /// The CA certificates that verify the server, as PEM text or a file path. `None` uses the
    /// system's trust store.
    pub ca_certificates: Option<String>,
    /// The name of the cluster-wide proxy or CA setting that is ignored for this server, if any. It
    /// is ignored when `url` comes from the machine's own configuration and contains a secret,
    /// because a cluster admin could use the setting to intercept that secret.
    pub ignored_setting: Option<&'static str>,
}

impl VendorServer {
    /// Downloads the newest release, or returns `None` if no release is newer than
    /// `current_version`. With a `data_dir`, a failed download leaves a partial file there, which
    /// the next call resumes. Does blocking I/O.
    pub fn fetch_newest_release(
        &self,
        current_version: &str,
        channel: ReleaseChannel,
        data_dir: Option<&Path>,
    ) -> Result<Option<File>, VendorError> {
        let fetch_error = |url: &str, cause: TransferError| VendorError::Fetch {
            url: Redacted::new(url.to_owned()),
            cause: Box::new(cause),
            ignored: self.ignored_setting,
        };
        let Some((version, url)) = self
            .find_newest(current_version, channel)
            .map_err(|cause| fetch_error(&self.url, cause))?
        else {
            return Ok(None);
        };

        // A partial file is resumed only if its content id matches. The id omits the URL's query,
        // because the query of a presigned URL differs each time.
        let content_id = format!("{version} {}", url.split('?').next().unwrap_or_default());
        let mut partial_download = match data_dir {
            Some(data_dir) => {
                PartialDownload::open(data_dir, OfferKind::Release, content_id.as_bytes())?
            }
            None => PartialDownload::in_memory()?,
        };
        let (redirects, bytes_max) = (Redirects::Follow, RELEASE_FILE_BYTES_MAX);
        let download = Download {
            server: self,
            url: &url,
            redirects,
            bytes_max,
            stall_timeout: STALL_TIMEOUT,
        };

        match download.run(&mut partial_download.file) {
            Ok(()) => {}
            Err(DownloadError::Refused(head)) => {
                return Err(fetch_error(
                    &url,
                    TransferError::FileRefused {
                        status: head.status,
                    },
                ));
            }
            Err(DownloadError::Retryable(cause) | DownloadError::Permanent(cause)) => {
                return Err(fetch_error(&url, cause));
            }
        }
        let file = partial_download.finish()?;

        if !self.is_listed(&version)? {
            return Err(VendorError::Withdrawn { version });
        }
        Ok(Some(file))
    }

    /// Whether the vendor's list has this release. Does blocking I/O.
    pub fn is_listed(&self, version: &str) -> Result<bool, VendorError> {
        let releases = self.releases().map_err(|cause| self.list_error(cause))?;
        Ok(releases.iter().any(|entry| entry.version() == version))
    }

    /// The version of the newest stable release that is newer than `current_version`. Does blocking
    /// I/O.
    pub fn newest_version(&self, current_version: &str) -> Result<Option<String>, VendorError> {
        let newest = self.find_newest(current_version, ReleaseChannel::Stable);
        let newest = newest.map_err(|cause| self.list_error(cause))?;
        Ok(newest.map(|(version, _url)| version))
    }

    fn list_error(&self, cause: TransferError) -> VendorError {
        VendorError::List {
            cause: Box::new(cause),
            ignored: self.ignored_setting,
        }
    }

    /// Sends one request without following redirects. Writes the body of a successful response to
    /// `writer`. Fails after `timeout`, or if no data arrives for a minute. Does blocking I/O.
    pub(crate) fn request_once(
        &self,
        method: Method,
        body: Bytes,
        timeout: Duration,
        bytes_max: u64,
        writer: &mut dyn io::Write,
    ) -> Result<Parts, TransferError> {
        let deadline = time::mono() + timeout;
        let response =
            self.request_with_deadline(method, &self.url, Vec::new(), body, Some(deadline))?;

        let head = response.head.clone();
        if head.status.is_success() {
            copy_body(response, bytes_max, writer, &|| {
                cap_timeout(RESPONSE_TIMEOUT, Some(deadline))
            })?;
        }
        Ok(head)
    }

    /// Tests the connection by reading the release list. Returns a message that describes the
    /// result. Does blocking I/O.
    pub fn probe_release_list(&self) -> Result<String, VendorError> {
        let releases = self.releases().map_err(|cause| VendorError::ListProbe {
            cause: Box::new(cause),
            ignored: self.ignored_setting,
        })?;
        let Some(newest) = releases
            .iter()
            .max_by(|left, right| release::compare(left.version(), right.version()))
        else {
            return Ok("the vendor's list has no release".to_owned());
        };

        release_file_url(newest)?;
        Ok(format!(
            "the vendor's newest release is {}",
            newest.version()
        ))
    }

    /// Tests the connection with a `HEAD` request. Nothing is uploaded, because a presigned URL may
    /// accept only one file. Any response counts as success. Does blocking I/O.
    pub fn probe_upload_url(&self) -> Result<String, VendorError> {
        let url = redact::without_credentials(&self.url);
        self.request(Method::HEAD, &self.url, Bytes::new())
            .map(|_| format!("it reaches {url}; nothing was uploaded"))
            .map_err(|cause| VendorError::UploadProbe {
                url,
                cause: Box::new(cause),
                ignored: self.ignored_setting,
            })
    }

    fn releases(&self) -> Result<Vec<Release>, TransferError> {
        let mut list = Vec::new();
        let final_url = self.get(&self.url, LIST_BYTES_MAX as u64, &mut list)?;
        // Object stores serve a gzipped file as it is, regardless of `Accept-Encoding`.
        if list.starts_with(compressed::GZIP_MAGIC) {
            list = compressed::gunzip(&list, LIST_BYTES_MAX)?;
        }
        let list = String::from_utf8_lossy(&list);
        let normalized_list = without_version_prefixes(&list);

        // File names are relative to the list's URL after redirects. Remove that URL's query,
        // because a slash in it would be mistaken for the end of the directory.
        let releases = parse_manifest(
            normalized_list.as_deref().unwrap_or(&list),
            final_url.split('?').next().unwrap_or_default(),
        );
        // Discard the parser's error, because it quotes the response. An admin could point the URL
        // at any server on the local network, and read that server's response in the error.
        releases.map_err(|_parse_error| TransferError::MalformedList { bytes: list.len() })
    }

    /// Finds the newest release that is newer than `current_version`. Returns its version and
    /// download URL.
    fn find_newest(
        &self,
        current_version: &str,
        channel: ReleaseChannel,
    ) -> Result<Option<(String, String)>, TransferError> {
        let releases = self.releases()?;
        let is_candidate = |version: &str| {
            release::is_newer(version, current_version)
                && (channel == ReleaseChannel::PreReleases || !release::is_pre_release(version))
        };
        let releases = releases
            .iter()
            .filter(|entry| is_candidate(entry.version()));
        let Some(newest) =
            releases.max_by(|left, right| release::compare(left.version(), right.version()))
        else {
            return Ok(None);
        };

        Ok(Some((
            newest.version().to_owned(),
            release_file_url(newest)?,
        )))
    }

    /// Uploads a file. A presigned URL for one file is used unchanged; any other URL gets
    /// `file_name` appended to its path. Does blocking I/O.
    pub fn upload(&self, file_name: &str, bytes: &[u8]) -> Result<(), VendorError> {
        // A URL is presigned for one file if it has a query and its path does not end with a slash.
        // Such a URL must stay unchanged, because S3 and Azure include the path in the signature.
        let (path, query) = self
            .url
            .split_at(self.url.find('?').unwrap_or(self.url.len()));
        let is_for_one_file = !query.is_empty() && !path.ends_with('/');
        let upload_url = if is_for_one_file {
            self.url.clone()
        } else {
            format!("{}/{file_name}{query}", path.trim_end_matches('/'))
        };
        let url = redact::without_credentials(&upload_url);

        // Do not follow redirects, because the file must not be sent to another host.
        let response = self.request(Method::PUT, &upload_url, Bytes::copy_from_slice(bytes));
        let status = match response {
            Ok(response) => response.head.status,
            Err(cause) => {
                return Err(VendorError::UploadUnconfirmed {
                    url,
                    cause: Box::new(cause),
                });
            }
        };
        if status.is_success() {
            Ok(())
        } else {
            Err(VendorError::UploadRefused { url, status })
        }
    }

    /// Sends a `GET` request, follows redirects, and writes the body to `writer`. Returns the final
    /// URL.
    fn get(
        &self,
        url: &str,
        bytes_max: u64,
        writer: &mut dyn io::Write,
    ) -> Result<String, TransferError> {
        let (response, url) = self.get_from_offset(url, 0, Redirects::Follow, None)?;
        if !response.head.status.is_success() {
            return Err(TransferError::ListRefused {
                url: Redacted::new(url),
                status: response.head.status,
            });
        }

        let deadline = Some(time::mono() + TRANSFER_TIMEOUT);
        copy_body(response, bytes_max, writer, &|| {
            cap_timeout(RESPONSE_TIMEOUT, deadline)
        })
        .map(|()| url)
    }

    /// Requests the content from byte `offset` onwards. Returns the final response and its URL,
    /// after any redirects that were followed.
    fn get_from_offset(
        &self,
        url: &str,
        offset: u64,
        redirects: Redirects,
        deadline: Option<Instant>,
    ) -> Result<(Response, String), TransferError> {
        let range_header =
            Vec::from_iter((offset > 0).then(|| ("range", format!("bytes={offset}-"))));
        let mut url = url.to_owned();

        for _ in 0..=REDIRECTS_MAX {
            let response = self.request_with_deadline(
                Method::GET,
                &url,
                range_header.clone(),
                Bytes::new(),
                deadline,
            )?;
            match absolute_location(&response).or_else(|| call::redirect_location(&url, &response))
            {
                Some(next_url)
                    if redirects == Redirects::Follow && call::is_redirect(&response) =>
                {
                    url = next_url
                }
                Some(_) | None => return Ok((response, url)),
            }
        }
        Err(TransferError::TooManyRedirects)
    }

    /// Sends a request, and blocks until the response headers have arrived.
    fn request(&self, method: Method, url: &str, body: Bytes) -> Result<Response, TransferError> {
        self.request_with_deadline(method, url, Vec::new(), body, None)
    }

    fn request_with_deadline(
        &self,
        method: Method,
        url: &str,
        mut headers: Vec<(&str, String)>,
        body: Bytes,
        deadline: Option<Instant>,
    ) -> Result<Response, TransferError> {
        let (endpoint, authorization) = split_credentials(url)?;
        // Web application firewalls refuse a request without `Accept`.
        headers.push(("accept", "*/*".to_owned()));
        headers.extend(authorization.map(|authorization| ("authorization", authorization)));
        if method == Method::PUT {
            // Azure refuses a PUT without this header, and other servers ignore it.
            headers.push(("x-ms-blob-type", "BlockBlob".to_owned()));
        } else if method == Method::POST {
            headers.push(("content-type", "application/json".to_owned()));
        }

        let stream = self.connect(&endpoint, deadline)?;
        let upload_timeout =
            Duration::from_secs(body.len() as u64 / UPLOAD_BYTES_PER_S_MIN).min(TRANSFER_TIMEOUT);
        block_on(
            cap_timeout(RESPONSE_TIMEOUT + upload_timeout, deadline),
            endpoint.request(stream, method, &headers, body),
        )
    }

    fn connect(
        &self,
        endpoint: &Endpoint,
        deadline: Option<Instant>,
    ) -> Result<Box<dyn Stream>, TransferError> {
        let proxy_endpoint = self
            .proxy
            .as_deref()
            .map(split_credentials)
            .transpose()
            .map_err(TransferError::InvalidProxyUrl)?;

        let mut authorities = Vec::new();
        if endpoint.is_tls
            || proxy_endpoint
                .as_ref()
                .is_some_and(|(proxy, _)| proxy.is_tls)
        {
            authorities = roots::load(self.ca_certificates.as_deref())?;
        }
        let authorities = roots::build_store(authorities);

        let Some((proxy_endpoint, authorization)) = proxy_endpoint else {
            return block_on(
                cap_timeout(RESPONSE_TIMEOUT, deadline),
                endpoint.connect(authorities),
            );
        };

        let address = proxy_endpoint.address();
        let (host, port) =
            proxy::host_and_port(&address).ok_or(TransferError::InvalidProxyAddress)?;
        let proxy = Proxy {
            host: host.to_owned(),
            port,
            authorization: authorization.map(Redacted::new),
        };

        let stream = block_on(
            cap_timeout(RESPONSE_TIMEOUT, deadline),
            proxy_endpoint.connect(authorities.clone()),
        )
        .map_err(|error| TransferError::ProxyUnreachable(Box::new(error)))?;

        block_on(
            cap_timeout(RESPONSE_TIMEOUT, deadline),
            endpoint.connect_via_proxy(stream, &proxy, authorities),
        )
    }
}

/// Rewrites versions such as `v1.0.0` to `1.0.0`, because the manifest parser skips versions with a
/// `v`. Returns `None` if the text is not a release list.
fn without_version_prefixes(list: &str) -> Option<String> {
    let mut list: Value = serde_json::from_str(list).ok()?;
    let releases = list.get_mut("releases")?.as_array_mut()?;

    for version in releases
        .iter_mut()
        .filter_map(|release| release.get_mut("version"))
    {
        if let Some(bare_version) = version
            .as_str()
            .and_then(|text| text.strip_prefix(['v', 'V']))
        {
            *version = bare_version.into();
        }
    }
    Some(list.to_string())
}

/// The URL of a release's file for this build's target triple.
fn release_file_url(release: &Release) -> Result<String, NoFileForTarget> {
    let asset = release
        .assets()
        .iter()
        .find(|asset| asset.name().contains(TARGET));
    let asset = asset.ok_or_else(|| NoFileForTarget {
        version: release.version().to_owned(),
    })?;
    Ok(asset.download_url().to_owned())
}

/// Splits a URL into its endpoint and an `Authorization` header value. The value is present if the
/// URL contains `USER:PASSWORD@`.
fn split_credentials(url: &str) -> Result<(Endpoint, Option<String>), EndpointError> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let (userinfo, host) = match authority.rsplit_once('@') {
        Some((userinfo, host)) => (Some(userinfo), host),
        None => (None, authority),
    };

    let basic_credentials = userinfo.map(|userinfo| {
        let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
        proxy::basic_authorization(&format!("{user}:{password}"))
    });
    Ok((
        Endpoint::from_admin_url(&format!("{scheme}://{host}{path}"))?,
        basic_credentials,
    ))
}

/// Returns the `Location` header unchanged, if it is an absolute URL. Normalizing the URL could
/// invalidate a signature over its query.
fn absolute_location(response: &Response) -> Option<String> {
    let location = response
        .head
        .headers
        .get(http::header::LOCATION)?
        .to_str()
        .ok()?;
    (address::is_http(location) && !location.contains([' ', '#'])).then(|| location.to_owned())
}

/// Returns `timeout`, or the time until `deadline` if that is shorter.
fn cap_timeout(timeout: Duration, deadline: Option<Instant>) -> Duration {
    deadline.map_or(timeout, |deadline| {
        timeout.min(deadline.saturating_duration_since(time::mono()))
    })
}

fn copy_body(
    mut response: Response,
    bytes_max: u64,
    writer: &mut dyn io::Write,
    chunk_timeout: &dyn Fn() -> Duration,
) -> Result<(), TransferError> {
    let mut copied_bytes = 0;
    while let Some(chunk) = block_on(chunk_timeout(), response.next_chunk())? {
        copied_bytes += chunk.len() as u64;
        if copied_bytes > bytes_max {
            return Err(TransferError::ResponseTooLarge { bytes_max });
        }
        writer.write_all(&chunk).map_err(TransferError::Write)?;
    }
    Ok(())
}

fn block_on<T>(
    time_limit: Duration,
    future: impl Future<Output = Result<T, impl Into<TransferError>>>,
) -> Result<T, TransferError> {
    let result = Handle::current().block_on(async { timeout(time_limit, Box::pin(future)).await });
    result
        .map_err(|_elapsed| TransferError::Timeout)?
        .map_err(Into::into)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::VendorServer;

    #[test]
    fn a_login_in_a_url_becomes_basic_credentials() {
        for (url, address, expected_authorization) in [
            (
                "https://a:b@vendor.example/list?c@d",
                "vendor.example:443",
                Some("Basic YTpi"),
            ),
            (
                "http://a@[fd00::1]:3128",
                "[fd00::1]:3128",
                Some("Basic YTo="),
            ),
            (
                "http://u:p%40w@proxy.example",
                "proxy.example:80",
                Some("Basic dTpwQHc="),
            ),
            ("http://proxy.example/a@b", "proxy.example:80", None),
        ] {
            let (endpoint, authorization) = super::split_credentials(url).unwrap();
            assert_eq!(
                (endpoint.address().as_str(), authorization.as_deref()),
                (address, expected_authorization)
            );
        }
    }

    #[tokio::test]
    async fn a_redirect_keeps_its_query_as_written() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let responses = [
            format!("302 Found\r\nlocation: {url}?f=UTF-8''a"),
            "200 OK".to_owned(),
        ];
        let server = tokio::task::spawn_blocking(move || {
            responses.map(|response| {
                let (mut stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                write!(stream, "HTTP/1.1 {response}\r\ncontent-length: 0\r\n\r\n").unwrap();
                head
            })
        });

        let vendor = VendorServer {
            url,
            proxy: None,
            ca_certificates: None,
            ignored_setting: None,
        };
        tokio::task::spawn_blocking(move || vendor.get(&vendor.url, 1, &mut Vec::new()))
            .await
            .unwrap()
            .unwrap();

        let [_, redirected_request] = server.await.unwrap();
        assert_eq!(redirected_request[0], "GET /?f=UTF-8''a HTTP/1.1");
        assert!(
            redirected_request
                .iter()
                .any(|line| line.eq_ignore_ascii_case("accept: */*")),
            "{redirected_request:?}"
        );
    }
}
