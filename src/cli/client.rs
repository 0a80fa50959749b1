//! The CLI's HTTP client. It reaches a node over TLS, over plain TCP on this machine, or through
//! the node's control socket (a Unix socket). It converts each error response into a message and an
//! exit status.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rustls::pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::{TcpStream, UnixStream};

use crate::output::{self, CommandResult, Failure, parse_response};
use crate::trust;
use crate::trust::Trust;
use ringfort_base::backoff::Backoff;
use ringfort_base::exit::Exit;
use ringfort_base::redact::Redacted;
use ringfort_base::socket_path::SocketPath;
use ringfort_base::{rng, time};
use ringfort_http::problem::ProblemDocument;
use ringfort_net::client::{RequestBody, Response, Stream, full_body};
use ringfort_net::{client, resolve};

/// The port on which nodes listen by default.
const DEFAULT_PORT: u16 = 7480;
/// The maximum size of a response body that is read into memory, such as a list page, a value or a
/// report.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// How long [`Client::update`] retries when concurrent changes to the same resource conflict.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);
const UPDATE_RETRY_DELAY_INITIAL: Duration = Duration::from_millis(20);
const UPDATE_RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

const JSON_CONTENT_TYPE: (&str, &str) = ("content-type", "application/json");
/// The node's error code for a request whose `If-Match` or `If-None-Match` condition failed.
const CONDITION_FAILED_CODE: &str = "condition_failed";
/// The header that keeps a `PUT` from overwriting a resource that already exists.
pub(crate) const IF_ABSENT: (&str, &str) = ("if-none-match", "*");

/// The bytes to escape in a path segment or query value: all but the unreserved characters.
const ESCAPED_BYTES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Where a node listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A host and port for plain HTTP, which is allowed only for loopback addresses.
    Tcp(String, u16),
    /// A host and port for HTTPS.
    Tls(String, u16),
    /// The local control socket.
    Socket(PathBuf),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) => write!(f, "http://{host}:{port}"),
            Self::Tls(host, port) => write!(f, "https://{host}:{port}"),
            Self::Socket(path) => write!(f, "{}", path.display()),
        }
    }
}

impl Target {
    /// Parses a URL that has only a scheme, a host and a port.
    ///
    /// # Errors
    /// Fails with [`Exit::Usage`]. If the URL contains a password, the error message omits the URL.
    pub fn parse(url: &str) -> Result<Self, Failure> {
        const URL_ADVICE: &str = "write it as https://host.example:7480 or http://127.0.0.1:7480";
        let authority = url
            .split_once("://")
            .map_or(url, |(_, rest)| rest)
            .split(['/', '?', '#'])
            .next();
        if authority.is_some_and(|authority| authority.contains('@')) {
            let reason = "a secret in a URL can be read by every process of this machine; give --token-file FILE";
            return Err(Failure::usage(format!(
                "the node's address: {reason}; nothing was sent"
            )));
        }

        let invalid_url =
            |reason| Failure::usage(format!("`{url}` is not a node's address: {reason}"));
        let uri: hyper::Uri = url.parse().map_err(|_uri_error| invalid_url(URL_ADVICE))?;
        if !matches!(
            uri.path_and_query()
                .map(hyper::http::uri::PathAndQuery::as_str),
            None | Some("" | "/")
        ) {
            let reason = "it has more than scheme, host and port";
            return Err(Failure::usage(format!(
                "the node's address: {reason}; {URL_ADVICE}; nothing was sent"
            )));
        }

        match (uri.scheme_str(), uri.host(), uri.port_u16()) {
            (Some("http"), Some(host), port) => {
                Ok(Self::Tcp(host.to_owned(), port.unwrap_or(DEFAULT_PORT)))
            }
            (Some("https"), Some(host), port) => {
                Ok(Self::Tls(host.to_owned(), port.unwrap_or(DEFAULT_PORT)))
            }
            _ => Err(invalid_url(URL_ADVICE)),
        }
    }
}

/// Percent-encodes bytes for a path segment or a query value.
pub fn escape(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED_BYTES).to_string()
}

/// Appends each of `segments` to `base` as an escaped path segment.
pub(crate) fn with_segments(base: &str, segments: &[&str]) -> String {
    segments.iter().fold(base.to_owned(), |path, segment| {
        format!("{path}/{}", escape(segment.as_bytes()))
    })
}

/// Appends `parameters` to `path` as an escaped query string. Skips each parameter whose value is
/// `None`.
pub(crate) fn with_query(path: &str, parameters: &[(&str, Option<&str>)]) -> String {
    let pairs = parameters
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", escape(value.as_ref()?.as_bytes()))));
    format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))
}

/// Parses a command-line flag's value into an API type, such as an enum. An invalid value fails
/// with [`Exit::BadData`], the same exit status as when the node rejects a value.
pub(crate) fn parse_flag_value<T: DeserializeOwned>(
    flag: &str,
    value: impl Serialize,
) -> Result<T, Failure> {
    T::deserialize(json!(value))
        .map_err(|error| Failure::bad_data(format!("{flag}: {error}; nothing was changed")))
}

/// A node's response. The status and headers have been read, but the body has not.
pub struct NodeResponse(Response);

impl Deref for NodeResponse {
    type Target = Response;

    fn deref(&self) -> &Response {
        &self.0
    }
}

/// An HTTP client for one node.
#[derive(Clone)]
pub struct Client {
    target: Target,
    token: Option<Redacted<String>>,
    trust: Option<Trust>,
}

impl Client {
    /// Creates a client. For a TLS target, also call [`Self::with_trust`].
    pub fn new(target: Target, token: Option<Redacted<String>>) -> Self {
        Self {
            target,
            token,
            trust: None,
        }
    }

    /// Creates a client for a control socket, which needs no token.
    pub fn for_socket(path: PathBuf) -> Self {
        Self::new(Target::Socket(path), None)
    }

    /// Sets how the node's TLS certificate is verified.
    #[must_use]
    pub fn with_trust(self, trust: Trust) -> Self {
        Self {
            trust: Some(trust),
            ..self
        }
    }

    /// Returns a client for another node of the same cluster, with the same token and certificate
    /// verification.
    pub fn with_target(&self, target: Target) -> Self {
        Self {
            target,
            ..self.clone()
        }
    }

    /// Returns a client for load tests, in which each connection stands for a separate client
    /// device. TLS session resumption is disabled, so each connection performs a full handshake.
    pub fn for_simulated_device(&self, should_send_token: bool) -> Self {
        let without_resumption = |trust: &Trust| {
            let mut config = rustls::ClientConfig::clone(&trust.config);
            config.resumption = rustls::client::Resumption::disabled();
            Trust {
                config: Arc::new(config),
                authority_description: trust.authority_description.clone(),
            }
        };
        Self {
            target: self.target.clone(),
            token: if should_send_token {
                self.token.clone()
            } else {
                None
            },
            trust: self.trust.as_ref().map(without_resumption),
        }
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Sends a request on a new connection, and reads the head of the response.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: RequestBody,
    ) -> Result<NodeResponse, Failure> {
        self.open().await?.send(method, path, headers, body).await
    }

    /// Opens a connection that can send many requests, one after the other.
    pub async fn open(&self) -> Result<Connection, Failure> {
        let stream: Box<dyn Stream> = match &self.target {
            Target::Tcp(host, port) => Box::new(self.connect_tcp(host, *port).await?),
            Target::Tls(host, port) => self.connect_tls(host, *port).await?,
            Target::Socket(path) => {
                let address =
                    SocketPath::new(path).map_err(|error| self.unreachable_failure(&error))?;
                Box::new(
                    UnixStream::connect(&address)
                        .await
                        .map_err(|error| self.unreachable_failure(&error))?,
                )
            }
        };

        let inner = client::Connection::open(stream)
            .await
            .map_err(|error| self.broken_connection_failure(&error))?;
        Ok(Connection {
            client: self.clone(),
            inner,
        })
    }

    async fn connect_tcp(&self, host: &str, port: u16) -> Result<TcpStream, Failure> {
        let addresses = resolve::resolve(host, port).await;
        let addresses = addresses.map_err(|error| Failure::new(Exit::Unavailable, error))?;

        if matches!(self.target, Target::Tcp(..))
            && let Some(address) = addresses.iter().find(|address| !address.ip().is_loopback())
        {
            let reason =
                "is not this machine, and over plain HTTP a token could be read on the way";
            let message = format!("{address} {reason}; write https:// in front; nothing was sent");
            return Err(Failure::usage(message));
        }

        client::connect(&addresses)
            .await
            .map_err(|error| self.unreachable_failure(&error))
    }

    async fn connect_tls(&self, host: &str, port: u16) -> Result<Box<dyn Stream>, Failure> {
        let tls_failure = |exit, reason: String| {
            Failure::new(exit, format!("{}: {reason}; nothing was sent", self.target))
        };
        let missing_ca_failure = || {
            tls_failure(
                Exit::Usage,
                "there is no authority to check it by; give --ca FILE".to_owned(),
            )
        };
        let trust = self.trust.as_ref().ok_or_else(missing_ca_failure)?;

        let unbracketed_host = host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let server_name = ServerName::try_from(unbracketed_host)
            .map_err(|error| tls_failure(Exit::Usage, error.to_string()))?;

        let stream = self.connect_tcp(host, port).await?;
        client::tls_handshake(stream, Arc::clone(&trust.config), server_name)
            .await
            .map_err(|error| {
                if error.kind() == io::ErrorKind::TimedOut {
                    return self.unreachable_failure(&error);
                }
                tls_failure(
                    Exit::Denied,
                    trust::explain_handshake_error(&error, host, &trust.authority_description),
                )
            })
    }

    /// Returns the value of the `Host` header.
    fn host_header(&self) -> String {
        match &self.target {
            Target::Tcp(host, port) | Target::Tls(host, port) => format!("{host}:{port}"),
            Target::Socket(_) => "ringfort".to_owned(),
        }
    }

    fn unreachable_failure(&self, error: &io::Error) -> Failure {
        Failure::new(
            Exit::Unavailable,
            format!(
                "{} does not answer: {error}; nothing was changed",
                self.target
            ),
        )
    }

    fn broken_connection_failure(&self, error: &hyper::Error) -> Failure {
        let message = format!(
            "{} broke the connection: {error}; the request may or may not have been carried out",
            self.target
        );
        Failure::new(Exit::Unavailable, message)
    }

    /// Sends a request without a body, and reads a JSON response.
    pub(crate) async fn request(&self, method: Method, path: &str) -> Result<Value, Failure> {
        self.send(method, path, &[], full_body(""))
            .await?
            .json()
            .await
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        parse_response(&self.request(Method::GET, path).await?)
    }

    /// Sends a `GET`, and reads the head of the response.
    pub async fn send_get(&self, path: &str) -> Result<NodeResponse, Failure> {
        self.send(Method::GET, path, &[], full_body("")).await
    }

    /// Sends a `GET`, and reads the body of a successful response.
    pub async fn get_bytes(&self, path: &str) -> Result<Vec<u8>, Failure> {
        self.send_get(path).await?.bytes().await
    }

    /// Sends a `GET`, and prints the response as [`output::print_response`] does.
    pub(crate) async fn get_and_print<T: DeserializeOwned>(
        &self,
        path: &str,
        as_json: bool,
        print: impl FnOnce(T),
    ) -> CommandResult {
        output::print_response(&self.request(Method::GET, path).await?, as_json, print)
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<Value, Failure> {
        self.request(Method::DELETE, path).await
    }

    /// Sends a `POST` with a JSON body, and reads a JSON response.
    pub(crate) async fn post(&self, path: &str, body: &impl Serialize) -> Result<Value, Failure> {
        self.send_json(Method::POST, path, body).await?.json().await
    }

    /// Sends a `PUT` with a JSON body, and reads a JSON response.
    pub(crate) async fn put(&self, path: &str, body: &impl Serialize) -> Result<Value, Failure> {
        self.send_json(Method::PUT, path, body).await?.json().await
    }

    /// Creates or replaces a resource with a `PUT`. Replacing is not an error, because scripts
    /// rerun `create` commands to change a resource. If the resource was replaced (status 200),
    /// prints `replaced_warning`.
    pub(crate) async fn create_or_replace(
        &self,
        path: &str,
        body: &impl Serialize,
        replaced_warning: String,
    ) -> Result<Value, Failure> {
        let response = self.send_json(Method::PUT, path, body).await?;
        if response.head.status == StatusCode::OK {
            output::warnings(&[replaced_warning]);
        }
        response.json().await
    }

    /// Reads the definition of a resource, such as a task, and replaces it with the result of
    /// `change`. If somebody else modifies the definition in between, both steps are repeated.
    /// Returns the old definition and the response to the `PUT`.
    pub(crate) async fn update<T: DeserializeOwned, D: Serialize>(
        &self,
        path: &str,
        change: impl Fn(T) -> Result<D, Failure>,
    ) -> Result<(T, Value), Failure> {
        let mut backoff = Backoff::new(UPDATE_RETRY_DELAY_INITIAL, UPDATE_RETRY_DELAY_MAX);
        let deadline = time::mono() + UPDATE_TIMEOUT;

        loop {
            let response = self.send_get(path).await?;
            let etag = response.header("etag").map(str::to_owned);
            let old_definition = response.json().await?;

            // Nodes before release 0.6.0 send no ETag. They also ignore `If-Match`, so `*` is a
            // harmless placeholder.
            let condition = ("if-match", etag.as_deref().unwrap_or("*"));
            match self
                .put_if(path, condition, &change(parse_response(&old_definition)?)?)
                .await
            {
                Err(failure)
                    if failure.has_code(CONDITION_FAILED_CODE) && time::mono() < deadline =>
                {
                    let jitter_seed =
                        rng::nonzero_u64().map_err(|error| Failure::io("randomness", &error))?;
                    tokio::time::sleep(backoff.next_delay(jitter_seed)).await;
                }
                result => return Ok((parse_response(&old_definition)?, result?)),
            }
        }
    }

    /// Sends a `PUT` that fails if the resource does not exist. This avoids recreating a resource
    /// that somebody has just removed.
    pub(crate) async fn put_existing(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Value, Failure> {
        let mut result = self.put_if(path, ("if-match", "*"), body).await;
        if let Err(failure) = &mut result
            && failure.has_code(CONDITION_FAILED_CODE)
        {
            failure.exit = Exit::NoInput;
        }
        result
    }

    /// Sends a `PUT` with a conditional header, and reads a JSON response.
    pub(crate) async fn put_if(
        &self,
        path: &str,
        condition: (&str, &str),
        json_body: &impl Serialize,
    ) -> Result<Value, Failure> {
        let body = full_body(json!(json_body).to_string());
        let response = self
            .send(Method::PUT, path, &[JSON_CONTENT_TYPE, condition], body)
            .await?;
        response.json().await
    }

    pub(crate) async fn send_json(
        &self,
        method: Method,
        path: &str,
        json_body: &impl Serialize,
    ) -> Result<NodeResponse, Failure> {
        let body = full_body(json!(json_body).to_string());
        self.send(method, path, &[JSON_CONTENT_TYPE], body).await
    }
}

/// A connection to a node that serves many requests, one after the other.
pub struct Connection {
    client: Client,
    inner: client::Connection,
}

impl Connection {
    /// Sends a request, and reads the head of the response. The previous response must have been
    /// read to its end. After an error the connection is unusable.
    pub async fn send(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: RequestBody,
    ) -> Result<NodeResponse, Failure> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.client.host_header());
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        if let Some(token) = &self.client.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.reveal()));
        }
        let request = request.body(body).map_err(Failure::usage)?;

        self.inner
            .send(request)
            .await
            .map(NodeResponse)
            .map_err(|error| self.client.broken_connection_failure(&error))
    }
}

impl NodeResponse {
    /// Returns a header's value, if it is present and is text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Returns the next chunk of the body, or `None` at its end.
    pub async fn read_chunk(&mut self) -> Result<Option<Bytes>, Failure> {
        self.0
            .next_chunk_strict()
            .await
            .map_err(|error| Failure::new(Exit::Io, format!("the answer broke off: {error}")))
    }

    /// Reads the whole body of a successful response. Status 300 (Multiple Choices) also counts as
    /// success.
    ///
    /// # Errors
    /// Turns an error response into a failure with the matching exit status.
    pub async fn bytes(mut self) -> Result<Vec<u8>, Failure> {
        let mut body = Vec::new();
        while let Some(chunk) = self.read_chunk().await? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(Failure::bad_data(
                    "the answer is larger than any of a node's",
                ));
            }
            body.extend_from_slice(&chunk);
        }

        if self.head.status.is_success() || self.head.status == StatusCode::MULTIPLE_CHOICES {
            return Ok(body);
        }
        Err(failure_from_response(self.head.status, &body))
    }

    /// Reads the body of a successful response as JSON. An empty body is `null`.
    pub async fn json(self) -> Result<Value, Failure> {
        let bytes = self.bytes().await?;
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&bytes)
            .map_err(|error| Failure::bad_data(format!("the answer is not JSON: {error}")))
    }
}

/// Converts a problem document (a JSON error description) into a failure. Use this for errors that
/// are embedded in a response body.
pub fn failure_from_problem(problem: &Value) -> Failure {
    let status = parse_response(problem)
        .ok()
        .and_then(|it: ProblemDocument| StatusCode::from_u16(it.status).ok());
    failure_from_response(
        status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        problem.to_string().as_bytes(),
    )
}

/// Converts an error response into a failure. The body is a problem document, unless the response
/// came from a proxy.
fn failure_from_response(status: StatusCode, body: &[u8]) -> Failure {
    let exit = match status.as_u16() {
        401 | 403 => Exit::Denied,
        404 => Exit::NoInput,
        408 | 429 | 503 | 504 => Exit::TryAgain,
        507 => Exit::Io,
        400..=499 => Exit::BadData,
        _ => Exit::Internal,
    };

    let problem = serde_json::from_slice::<ProblemDocument>(body);
    let message = match &problem {
        Ok(problem) if problem.request_id.is_empty() => {
            format!("{} ({})", problem.detail, problem.code)
        }
        Ok(problem) => format!(
            "{} ({}, request {})",
            problem.detail, problem.code, problem.request_id
        ),
        Err(_parse_error) if status == 413 => {
            format!("a proxy answered {status}; raise its limit, in nginx `client_max_body_size`")
        }
        Err(_parse_error) => format!("the node answered {status}"),
    };
    Failure {
        exit,
        message,
        code: problem.ok().map(|it| it.code),
    }
}
