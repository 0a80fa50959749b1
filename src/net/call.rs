//! Sends a node's HTTP requests to other servers. Only scheduled imports and release downloads
//! follow redirects.
//!
//! Users configure the URLs. To prevent server-side request forgery, a user's URL may point only to
//! loopback or to a host in the configured allowlist `may_call`. A URL from an admin is exempt from
//! the allowlist.

mod pinned;
pub mod proxy_error;
pub mod session;
mod tunnel;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use hyper::body::Bytes;
use hyper::{HeaderMap, Method, Request, StatusCode, Uri, header};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use url::Url;

use crate::call::proxy_error::ProxyError;
use crate::client::{BodyError, Connection, Response, Stream};
use crate::{client, resolve};
use ringfort_base::limits::TASK_TEXT_BYTES_MAX;
use ringfort_base::proxy::Proxy;
use ringfort_base::release;
use ringfort_base::time::WallTime;

/// The longest `Retry-After` that is honoured. A wrong header must not delay the next request for
/// days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// Parses `Retry-After` (RFC 9110, 10.2.3) into a delay of at most `RETRY_AFTER_MAX`. A date is
/// relative to the response's `Date` header, or to the current time if that header is missing. A
/// date in the past yields `None`.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let header_text = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let header_date = |name| httpdate::parse_http_date(header_text(name)?).ok();
    let delay = if let Ok(seconds) = header_text(header::RETRY_AFTER)?.parse() {
        Duration::from_secs(seconds)
    } else {
        let now = header_date(header::DATE)
            .unwrap_or(UNIX_EPOCH + Duration::from_millis(WallTime::now().as_millis()));
        header_date(header::RETRY_AFTER)?.duration_since(now).ok()?
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

pub fn is_redirect(response: &Response) -> bool {
    matches!(response.head.status.as_u16(), 301..=303 | 307 | 308)
}

/// Returns the response's `Location` as an absolute URL. A relative one is resolved against
/// `request_url`.
pub fn redirect_location(request_url: &str, response: &Response) -> Option<String> {
    let location =
        std::str::from_utf8(response.head.headers.get(header::LOCATION)?.as_bytes()).ok()?;
    let mut url = Url::parse(request_url).ok()?.join(location).ok()?;
    url.set_fragment(None);
    Some(url.into())
}

/// A URL that this node may call.
#[derive(Debug)]
pub struct Endpoint {
    uri: Uri,
    /// The host name or IP address, without the brackets of an IPv6 literal.
    host: String,
    port: u16,
    pub is_tls: bool,
    pub proxy: Option<Proxy>,
}

/// Why a URL is not a valid [`Endpoint`]. The message reveals at most the URL's host and port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    #[error("the address is not a URL")]
    NotUrl,
    #[error("write it as http://127.0.0.1:8000/path, without a user or password")]
    Malformed,
    #[error(
        "Ringfort calls only its own machine, unless its owner allows more: `may_call = [\"{address}\"]` \
         in ringfort.toml, or `sudo ringfort config add may_call {address}`"
    )]
    NotAllowed { address: String },
    #[error("a link-local address is not allowed")]
    LinkLocal,
}

/// Why a redirect is not followed.
#[derive(Debug, thiserror::Error)]
pub enum RedirectError {
    #[error("its new address is refused: {0}")]
    Endpoint(#[from] EndpointError),
    #[error("its new address has no HTTPS")]
    Downgrade,
    #[error("its new address is on this machine")]
    Loopback,
}

/// Why a request on an open connection got no complete response from the server.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Invalid(#[from] hyper::http::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("the proxy {proxy} {}", ProxyError::LoginRequired)]
    ProxyLoginRequired { proxy: String },
    /// The proxy responded with its own error page. `code` is an error code from the Squid proxy or
    /// from RFC 9209.
    #[error("the proxy responds with {status} {code:.40} in place of the server")]
    ProxyErrorPage { status: u16, code: String },
}

impl RequestError {
    /// Whether the server may have received the request. False only if the proxy's error shows that
    /// the request was not forwarded.
    pub fn may_have_arrived(&self) -> bool {
        match self {
            Self::Invalid(_) | Self::Http(_) | Self::Body(_) => true,
            Self::ProxyLoginRequired { .. } => false,
            Self::ProxyErrorPage { code, .. } => {
                !proxy_error::NOT_SENT_CODES.contains(&code.as_str())
            }
        }
    }
}

/// Why connecting failed. The server has received no request.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{address}: no answer")]
    Timeout { address: String },
    /// No trusted authority has signed the server's certificate.
    #[error("{address}: {source}")]
    UnknownIssuer { address: String, source: io::Error },
    #[error("{address}: {source}")]
    Io { address: String, source: io::Error },
    #[error(transparent)]
    Resolve(#[from] resolve::ResolveError),
    #[error("{address}: the name resolves to a link-local address")]
    LinkLocal { address: String },
    #[error("{address}: the proxy {proxy} {source}")]
    Proxy {
        address: String,
        proxy: String,
        source: Box<ProxyError>,
    },
}

/// Whether the address is link-local. Cloud metadata services expose a machine's credentials at
/// such addresses.
pub fn is_link_local(address: &SocketAddr) -> bool {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

impl Endpoint {
    /// Parses `url`, which must point to loopback or to a `HOST:PORT` in the allowlist `may_call`.
    pub fn new(url: &str, may_call: &[String]) -> Result<Self, EndpointError> {
        let uri: Uri = url.parse().map_err(|_invalid| EndpointError::Malformed)?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) =
            (uri.scheme_str(), uri.authority())
        else {
            return Err(EndpointError::Malformed);
        };

        let is_tls = scheme == "https";
        let port = authority
            .port_u16()
            .unwrap_or(if is_tls { 443 } else { 80 });
        let host_port = format!("{}:{port}", authority.host());
        if ![authority.host(), &host_port].contains(&authority.as_str()) {
            return Err(EndpointError::Malformed);
        }

        let host = authority
            .host()
            .trim_matches(['[', ']'])
            .to_ascii_lowercase();
        if !is_loopback(&host)
            && !may_call
                .iter()
                .any(|allowed| allowed.eq_ignore_ascii_case(&host_port))
        {
            return Err(EndpointError::NotAllowed { address: host_port });
        }

        Ok(Self {
            uri,
            host,
            port,
            is_tls,
            proxy: None,
        })
    }

    /// Parses a URL that an admin has configured. The URL needs no entry in the allowlist
    /// `may_call`, but must not be link-local.
    pub fn from_admin_url(url: &str) -> Result<Self, EndpointError> {
        let uri: Uri = url.parse().map_err(|_invalid| EndpointError::NotUrl)?;
        let default_port = if uri.scheme_str() == Some("https") {
            443
        } else {
            80
        };
        let port = uri.port_u16().unwrap_or(default_port);
        let endpoint = Self::new(url, &[format!("{}:{port}", uri.host().unwrap_or_default())])?;

        if endpoint
            .host
            .parse()
            .is_ok_and(|ip| is_link_local(&SocketAddr::new(ip, port)))
        {
            return Err(EndpointError::LinkLocal);
        }
        Ok(endpoint)
    }

    /// Returns `HOST:PORT`, in the form that the allowlist `may_call` uses.
    pub fn address(&self) -> String {
        format!("{}:{}", self.uri.host().unwrap_or_default(), self.port)
    }

    pub fn is_loopback(&self) -> bool {
        is_loopback(&self.host)
    }

    /// Checks that a redirect from this server to `url` may be followed, and returns the target. An
    /// error message reveals only the host and port of `url`.
    pub fn redirect_target(&self, url: &str, may_call: &[String]) -> Result<Self, RedirectError> {
        let target = Self::new(url, may_call)?;
        if self.is_tls && !target.is_tls {
            return Err(RedirectError::Downgrade);
        }
        // A remote server must not be able to redirect requests to this machine's local services.
        if is_loopback(&target.host) && !is_loopback(&self.host) {
            return Err(RedirectError::Loopback);
        }
        Ok(target)
    }

    pub fn has_same_origin(&self, other: &Self) -> bool {
        (self.is_tls, &self.host, self.port) == (other.is_tls, &other.host, other.port)
    }

    /// Whether this endpoint may connect to the resolved `address`. A link-local address is allowed
    /// only if the URL's host is an IP literal.
    fn may_resolve_to(&self, address: &SocketAddr) -> bool {
        !is_link_local(address) || self.host.parse::<IpAddr>().is_ok()
    }

    /// Connects, and verifies an HTTPS server against the certificate authorities in `root_store`.
    /// After an error the server has received no request.
    pub async fn connect(
        &self,
        root_store: Arc<RootCertStore>,
    ) -> Result<Box<dyn Stream>, ConnectError> {
        self.connect_with_tls_name(&self.host, root_store).await
    }

    /// Like [`Self::connect`], but the server's certificate must be valid for `server_name`.
    pub async fn connect_with_tls_name(
        &self,
        server_name: &str,
        root_store: Arc<RootCertStore>,
    ) -> Result<Box<dyn Stream>, ConnectError> {
        self.wrap_in_tls(self.connect_tcp().await?, server_name, root_store)
            .await
    }

    /// Like [`Self::connect`], but through a CONNECT tunnel on `stream`, which is already connected
    /// to `proxy`. The tunnel is used even for plain HTTP.
    pub async fn connect_via_proxy(
        &self,
        mut stream: Box<dyn Stream>,
        proxy: &Proxy,
        root_store: Arc<RootCertStore>,
    ) -> Result<Box<dyn Stream>, ConnectError> {
        tunnel::open(&mut stream, proxy, &self.address())
            .await
            .map_err(|error| self.proxy_error(proxy, error))?;
        self.wrap_in_tls(stream, &self.host, root_store).await
    }

    async fn wrap_in_tls(
        &self,
        stream: impl Stream + 'static,
        server_name: &str,
        root_store: Arc<RootCertStore>,
    ) -> Result<Box<dyn Stream>, ConnectError> {
        if !self.is_tls {
            return Ok(Box::new(stream));
        }

        let provider = crate::tls::provider();
        let verifier = pinned::verifier(root_store, provider.signature_verification_algorithms);
        let config = ClientConfig::builder_with_provider(provider);
        let config = config
            .with_safe_default_protocol_versions()
            .map_err(|error| self.io_error(io::Error::other(error)))?;
        let config = Arc::new(
            config
                .dangerous()
                .with_custom_certificate_verifier(verifier)
                .with_no_client_auth(),
        );

        let server_name = ServerName::try_from(server_name.to_owned())
            .map_err(|error| self.io_error(io::Error::other(error)))?;
        client::tls_handshake(stream, config, server_name)
            .await
            .map_err(|error| self.io_error(error))
    }

    /// Opens the TCP connection. With a proxy, an HTTPS connection is tunnelled to the server,
    /// while a plain HTTP connection ends at the proxy.
    pub async fn connect_tcp(&self) -> Result<TcpStream, ConnectError> {
        if let Some(proxy) = &self.proxy {
            let addresses = resolve::resolve(proxy.host.trim_matches(['[', ']']), proxy.port).await;
            let addresses =
                addresses.map_err(|error| self.proxy_error(proxy, ProxyError::Resolve(error)))?;
            let mut stream = client::connect(&addresses)
                .await
                .map_err(|error| self.proxy_error(proxy, ProxyError::Unreachable(error)))?;

            if self.is_tls {
                tunnel::open(&mut stream, proxy, &self.address())
                    .await
                    .map_err(|error| self.proxy_error(proxy, error))?;
            }
            return Ok(stream);
        }

        let mut addresses = resolve::resolve(&self.host, self.port).await?;
        addresses.retain(|address| self.may_resolve_to(address));
        if addresses.is_empty() {
            return Err(ConnectError::LinkLocal {
                address: self.address(),
            });
        }
        client::connect(&addresses)
            .await
            .map_err(|error| self.io_error(error))
    }

    fn proxy_error(&self, proxy: &Proxy, error: ProxyError) -> ConnectError {
        ConnectError::Proxy {
            address: self.address(),
            proxy: proxy.to_string(),
            source: Box::new(error),
        }
    }

    /// Classifies an error of the TCP connection or the TLS handshake.
    fn io_error(&self, source: io::Error) -> ConnectError {
        let address = self.address();
        match source.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
                ConnectError::UnknownIssuer { address, source }
            }
            // The rustls message contains the current time, so each attempt would seem to fail with
            // a different error. Use a message without the current time.
            Some(rustls::Error::InvalidCertificate(rustls::CertificateError::ExpiredContext {
                not_after,
                ..
            })) => {
                let expiry_text =
                    ringfort_base::time::rfc3339(not_after.as_secs().saturating_mul(1000));
                ConnectError::Io {
                    address,
                    source: io::Error::other(format!("its certificate expired at {expiry_text}")),
                }
            }
            _ if source.kind() == io::ErrorKind::TimedOut => ConnectError::Timeout { address },
            _ => ConnectError::Io { address, source },
        }
    }

    /// Sends one request, and waits for the response headers without a timeout. After an error,
    /// [`RequestError::may_have_arrived`] reports whether the server may have received the request.
    pub async fn request(
        &self,
        stream: Box<dyn Stream>,
        method: Method,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<Response, RequestError> {
        let query = self
            .uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        let host = self
            .uri
            .authority()
            .map_or("", |authority| authority.as_str());
        // Proxies usually allow CONNECT tunnels only to TLS ports. A plain HTTP request is
        // therefore sent to the proxy itself, with an absolute URL.
        let plain_http_proxy = if self.is_tls {
            None
        } else {
            self.proxy.as_ref()
        };
        let origin = if plain_http_proxy.is_some() {
            format!("http://{host}")
        } else {
            String::new()
        };

        let mut request = Request::builder()
            .uri(format!("{origin}{}{query}", self.uri.path()))
            .header(header::HOST, host)
            .header(header::CONNECTION, "close");
        if self.proxy.is_some() {
            request = request.header(header::CACHE_CONTROL, "no-cache");
        }
        if let Some(credentials) = plain_http_proxy.and_then(|proxy| proxy.authorization.as_ref()) {
            request = request.header(header::PROXY_AUTHORIZATION, credentials.reveal());
        }
        // Many servers require `Content-Length` on a POST, even for an empty body.
        if method != Method::GET {
            request = request.header(header::CONTENT_LENGTH, body.len());
        }
        // Web application firewalls refuse a request without a `User-Agent`.
        if !headers
            .iter()
            .any(|(name, _)| name.eq_ignore_ascii_case("user-agent"))
        {
            request = request.header(header::USER_AGENT, format!("ringfort/{}", release::own()));
        }

        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let request = request.method(method).body(client::full_body(body))?;
        let response = Connection::open(stream).await?.send(request).await?;

        // Detect a proxy's error page. Such a page can also arrive through a tunnel, if the proxy
        // intercepts TLS.
        let head = &response.head;
        match &self.proxy {
            Some(proxy) if head.status == StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
                Err(RequestError::ProxyLoginRequired {
                    proxy: proxy.to_string(),
                })
            }
            _ if plain_http_proxy.is_some() || head.headers.contains_key("x-squid-error") => {
                match proxy_error::from_headers(head.status.as_u16(), &head.headers) {
                    Some(error) => Err(error),
                    None => Ok(response),
                }
            }
            _ => Ok(response),
        }
    }

    /// Sends a HEAD request, and returns the status.
    pub async fn head_status(&self, stream: Box<dyn Stream>) -> Result<u16, RequestError> {
        let response = self
            .request(stream, Method::HEAD, &[], Bytes::new())
            .await?;
        Ok(response.head.status.as_u16())
    }

    /// Sends a POST without a body. Returns the status, the first `TASK_TEXT_BYTES_MAX` bytes of
    /// the response body, and the [`retry_after`] delay. After an error the server may have
    /// received the request.
    pub async fn post_empty(
        &self,
        stream: Box<dyn Stream>,
        headers: &[(&str, String)],
    ) -> Result<(StatusCode, String, Option<Duration>), RequestError> {
        let mut response = self
            .request(stream, Method::POST, headers, Bytes::new())
            .await?;

        let mut body_start = Vec::new();
        // Read to the end even when `body_start` is full. The server may stream progress output
        // while it works, so only the end of the body shows that it has finished.
        while let Some(chunk) = response.next_chunk().await? {
            body_start.extend(chunk.iter().take(TASK_TEXT_BYTES_MAX - body_start.len()));
        }

        Ok((
            response.head.status,
            String::from_utf8_lossy(&body_start).trim().to_owned(),
            retry_after(&response.head.headers),
        ))
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::{DATE, RETRY_AFTER};

    use super::{Endpoint, retry_after};

    #[tokio::test]
    async fn only_a_response_without_content_length_may_end_with_a_reset() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        for (length_header, is_complete) in [("", true), ("content-length: 9\r\n", false)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let endpoint =
                Endpoint::new(&format!("http://{}", listener.local_addr().unwrap()), &[]).unwrap();
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                // Read only one byte of the request. Closing a socket with unread bytes sends a TCP
                // reset.
                stream.read_u8().await.unwrap();
                stream
                    .write_all(format!("HTTP/1.0 200 OK\r\n{length_header}\r\nfine").as_bytes())
                    .await
                    .unwrap();
            };
            let (post_result, ()) = tokio::join!(
                endpoint.post_empty(
                    endpoint
                        .connect(crate::roots::build_store(Vec::new()))
                        .await
                        .unwrap(),
                    &[]
                ),
                server
            );
            assert_eq!(post_result.is_ok(), is_complete, "{post_result:?}");
        }
    }

    #[test]
    fn retry_after_accepts_seconds_or_a_date_relative_to_the_date_header() {
        let delay_s = |value: &str| {
            let headers = [
                (DATE, "Sun, 06 Nov 1994 08:49:37 GMT"),
                (RETRY_AFTER, value),
            ];
            let headers = headers
                .into_iter()
                .map(|(name, value)| (name, value.parse().unwrap()))
                .collect();
            retry_after(&headers).map(|delay| delay.as_secs())
        };
        let values = [
            "20",
            "999999",
            "Sun, 06 Nov 1994 08:50:37 GMT",
            "Sun, 06 Nov 1994 08:00:00 GMT",
            "soon",
            "-1",
        ];
        assert_eq!(
            values.map(delay_s),
            [Some(20), Some(3600), Some(60), None, None, None]
        );
    }

    #[test]
    fn only_loopback_and_allowlisted_hosts_are_endpoints() {
        let may_call = ["erp.example:443".to_owned()];
        for url in [
            "http://127.0.0.1:8000/a?b",
            "http://LOCALHOST",
            "http://[::1]:1/",
            "https://ERP.example/in",
        ] {
            assert!(Endpoint::new(url, &may_call).is_ok(), "{url}");
        }
        let unlisted_urls = [
            "http://erp.example",
            "https://erp.example:444",
            "http://192.0.2.1",
            "http://localhost.example",
        ];
        for url in unlisted_urls.into_iter().chain([
            "http://a:b@127.0.0.1",
            "http://127.0.0.1:99999",
            "ftp://127.0.0.1",
            "/a",
            "",
        ]) {
            assert!(Endpoint::new(url, &may_call).is_err(), "{url}");
        }
        assert!(Endpoint::from_admin_url("https://s3.example/b").is_ok());
        assert!(Endpoint::from_admin_url("http://[fe80::1]/b").is_err());
        let allowlisted_endpoint = Endpoint::new("https://erp.example", &may_call).unwrap();
        let is_allowed = ["192.0.2.1:443", "169.254.0.7:443", "[fe80::1]:443"]
            .map(|address| allowlisted_endpoint.may_resolve_to(&address.parse().unwrap()));
        assert_eq!(is_allowed, [true, false, false]);
    }
}
