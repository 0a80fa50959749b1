//! Sends the requests of commands to a node: over TLS, plain TCP on this machine, or the control
//! socket. It turns each refusal into a message and an exit status.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rustls::pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::{TcpStream, UnixStream};

use crate::output::{self, Failure, read};
use crate::trust;
use crate::trust::Trust;
use ringfort_base::exit::Exit;
use ringfort_base::redact::Redacted;
use ringfort_base::socket_path::SocketPath;
use ringfort_http::problem::ProblemDocument;
use ringfort_net::client::{RequestBody, Response, Stream, full_body};
use ringfort_net::{client, resolve};

/// Where nodes listen unless they are told otherwise.
const DEFAULT_PORT: u16 = 7480;
/// The largest answer read whole: a list page, a value, a report.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Escaped in a path segment or query value; a few marks stay readable.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Where a node listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Host and port, in plain HTTP: on this machine only.
    Tcp(String, u16),
    /// Host and port, over TLS.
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
    /// Reads a URL of scheme, host and port.
    ///
    /// # Errors
    /// A usage failure. A URL with a password in it is not repeated.
    pub fn parse(url: &str) -> Result<Self, Failure> {
        const FORM: &str = "write it as https://host.example:7480 or http://127.0.0.1:7480";
        let authority = url
            .split_once("://")
            .map_or(url, |(_, rest)| rest)
            .split(['/', '?', '#'])
            .next();
        if authority.is_some_and(|authority| authority.contains('@')) {
            let reason = "a secret in a URL can be read by every process of this machine; give --token-file FILE";
            return Err(Failure::new(
                Exit::Usage,
                format!("the node's address: {reason}; nothing was sent"),
            ));
        }
        let bad = |reason| {
            Failure::new(
                Exit::Usage,
                format!("`{url}` is not a node's address: {reason}"),
            )
        };
        let uri: hyper::Uri = url.parse().map_err(|_invalid| bad(FORM))?;
        if !matches!(
            uri.path_and_query()
                .map(hyper::http::uri::PathAndQuery::as_str),
            None | Some("" | "/")
        ) {
            let reason = "it has more than scheme, host and port";
            return Err(Failure::new(
                Exit::Usage,
                format!("the node's address: {reason}; {FORM}; nothing was sent"),
            ));
        }
        match (uri.scheme_str(), uri.host(), uri.port_u16()) {
            (Some("http"), Some(host), port) => {
                Ok(Self::Tcp(host.to_owned(), port.unwrap_or(DEFAULT_PORT)))
            }
            (Some("https"), Some(host), port) => {
                Ok(Self::Tls(host.to_owned(), port.unwrap_or(DEFAULT_PORT)))
            }
            _ => Err(bad(FORM)),
        }
    }
}

/// Percent-encodes bytes for a path segment or a query value.
pub fn escape(bytes: &[u8]) -> String {
    percent_encode(bytes, SEGMENT).to_string()
}

/// Reads the value of a flag as the enum of a request. A wrong one has the exit status of a node's
/// refusal.
pub(crate) fn choice<T: DeserializeOwned>(flag: &str, given: impl Serialize) -> Result<T, Failure> {
    T::deserialize(json!(given)).map_err(|error| {
        Failure::new(
            Exit::BadData,
            format!("{flag}: {error}; nothing was changed"),
        )
    })
}

/// An answer with its head read.
pub struct Answer(Response);

impl Deref for Answer {
    type Target = Response;

    fn deref(&self) -> &Response {
        &self.0
    }
}

/// Talks to one node.
#[derive(Clone)]
pub struct Client {
    target: Target,
    token: Option<Redacted<String>>,
    trust: Option<Trust>,
}

impl Client {
    /// Talks to this machine with this token.
    pub fn new(target: Target, token: Option<Redacted<String>>) -> Self {
        Self {
            target,
            token,
            trust: None,
        }
    }

    /// Over TLS, takes only a machine that this way of checking accepts.
    #[must_use]
    pub fn trusting(self, trust: Trust) -> Self {
        Self {
            trust: Some(trust),
            ..self
        }
    }

    /// Talks to another machine of the same cluster, with the same token.
    pub fn at(&self, target: Target) -> Self {
        Self {
            target,
            ..self.clone()
        }
    }

    /// The same as a device among many: each connection has a full handshake.
    pub fn as_device(&self, keeps_token: bool) -> Self {
        let fresh = |trust: &Trust| {
            let mut config = rustls::ClientConfig::clone(&trust.config);
            config.resumption = rustls::client::Resumption::disabled();
            Trust {
                config: Arc::new(config),
                whom: trust.whom.clone(),
            }
        };
        Self {
            target: self.target.clone(),
            token: self.token.clone().filter(|_| keeps_token),
            trust: self.trust.as_ref().map(fresh),
        }
    }

    /// The machine.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Sends a request and reads the answer's head.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: RequestBody,
    ) -> Result<Answer, Failure> {
        self.open().await?.send(method, path, headers, body).await
    }

    /// Opens a connection for many requests, one after the other.
    pub async fn open(&self) -> Result<Connection, Failure> {
        let stream: Box<dyn Stream> = match &self.target {
            Target::Tcp(host, port) => Box::new(self.connect_tcp(host, *port).await?),
            Target::Tls(host, port) => self.connect_tls(host, *port).await?,
            Target::Socket(path) => {
                let address = SocketPath::new(path).map_err(|error| self.unreachable(&error))?;
                Box::new(
                    UnixStream::connect(&address)
                        .await
                        .map_err(|error| self.unreachable(&error))?,
                )
            }
        };
        let open = client::Connection::open(stream)
            .await
            .map_err(|error| self.broke(&error))?;
        Ok(Connection {
            client: self.clone(),
            open,
        })
    }

    async fn connect_tcp(&self, host: &str, port: u16) -> Result<TcpStream, Failure> {
        let addresses = resolve::resolve(host, port).await;
        let addresses =
            addresses.map_err(|error| Failure::new(Exit::Unavailable, error.to_string()))?;
        if matches!(self.target, Target::Tcp(..))
            && let Some(address) = addresses.iter().find(|address| !address.ip().is_loopback())
        {
            let reason =
                "is not this machine, and over plain HTTP a token could be read on the way";
            let message = format!("{address} {reason}; write https:// in front; nothing was sent");
            return Err(Failure::new(Exit::Usage, message));
        }
        client::connect(&addresses)
            .await
            .map_err(|error| self.unreachable(&error))
    }

    async fn connect_tls(&self, host: &str, port: u16) -> Result<Box<dyn Stream>, Failure> {
        let refused = |exit, reason: String| {
            Failure::new(exit, format!("{}: {reason}; nothing was sent", self.target))
        };
        let no_trust = || {
            refused(
                Exit::Usage,
                "there is no authority to check it by; give --ca FILE".to_owned(),
            )
        };
        let trust = self.trust.as_ref().ok_or_else(no_trust)?;
        let bare = host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let name =
            ServerName::try_from(bare).map_err(|error| refused(Exit::Usage, error.to_string()))?;
        let stream = self.connect_tcp(host, port).await?;
        client::tls_handshake(stream, Arc::clone(&trust.config), name)
            .await
            .map_err(|error| {
                if error.kind() == io::ErrorKind::TimedOut {
                    return self.unreachable(&error);
                }
                refused(Exit::Denied, trust::explain(&error, host, &trust.whom))
            })
    }

    /// What the request's `Host` says.
    fn host(&self) -> String {
        match &self.target {
            Target::Tcp(host, port) | Target::Tls(host, port) => format!("{host}:{port}"),
            Target::Socket(_) => "ringfort".to_owned(),
        }
    }

    fn unreachable(&self, error: &io::Error) -> Failure {
        Failure::new(
            Exit::Unavailable,
            format!(
                "{} does not answer: {error}; nothing was changed",
                self.target
            ),
        )
    }

    fn broke(&self, error: &hyper::Error) -> Failure {
        let message = format!(
            "{} broke the connection: {error}; the request may or may not have been carried out",
            self.target
        );
        Failure::new(Exit::Unavailable, message)
    }

    /// Sends a request without a body and reads a JSON answer.
    pub(crate) async fn ask(&self, method: Method, path: &str) -> Result<Value, Failure> {
        self.send(method, path, &[], full_body(""))
            .await?
            .json()
            .await
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        read(&self.ask(Method::GET, path).await?)
    }

    /// Sends a JSON document and reads a JSON answer.
    pub(crate) async fn tell(
        &self,
        method: Method,
        path: &str,
        document: &impl Serialize,
    ) -> Result<Value, Failure> {
        self.send_json(method, path, document).await?.json().await
    }

    /// Sends the `PUT` of a `create` command, and prints `warning` if the resource existed. That is
    /// no failure, because scripts repeat `create` to change a definition.
    pub(crate) async fn create(
        &self,
        path: &str,
        document: &impl Serialize,
        warning: String,
    ) -> Result<Value, Failure> {
        let response = self.send_json(Method::PUT, path, document).await?;
        if response.head.status == StatusCode::OK {
            output::warnings(&[warning]);
        }
        response.json().await
    }

    pub(crate) async fn send_json(
        &self,
        method: Method,
        path: &str,
        document: &impl Serialize,
    ) -> Result<Answer, Failure> {
        let headers = [("content-type", "application/json")];
        self.send(
            method,
            path,
            &headers,
            full_body(json!(document).to_string()),
        )
        .await
    }
}

/// A connection to a node that serves many requests, one after the other.
pub struct Connection {
    client: Client,
    open: client::Connection,
}

impl Connection {
    /// As [`Client::send`]. The answer before must have been read to its end; after an error the
    /// connection is spent.
    pub async fn send(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: RequestBody,
    ) -> Result<Answer, Failure> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.client.host());
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        if let Some(token) = &self.client.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.reveal()));
        }
        let request = request
            .body(body)
            .map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        self.open
            .send(request)
            .await
            .map(Answer)
            .map_err(|error| self.client.broke(&error))
    }
}

impl Answer {
    /// The text of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// The next piece of the body; `None` at its end.
    pub async fn piece(&mut self) -> Result<Option<Bytes>, Failure> {
        self.0
            .next_chunk_strict()
            .await
            .map_err(|error| Failure::new(Exit::Io, format!("the answer broke off: {error}")))
    }

    /// The whole body of a success.
    ///
    /// # Errors
    /// The machine's refusal as a failure with the fitting exit status.
    pub async fn bytes(mut self) -> Result<Vec<u8>, Failure> {
        let mut all = Vec::new();
        while let Some(piece) = self.piece().await? {
            if all.len() + piece.len() > ANSWER_BYTES_MAX {
                return Err(Failure::new(
                    Exit::BadData,
                    "the answer is larger than any of a node's",
                ));
            }
            all.extend_from_slice(&piece);
        }
        if self.head.status.is_success() || self.head.status == StatusCode::MULTIPLE_CHOICES {
            return Ok(all);
        }
        Err(refusal(self.head.status, &all))
    }

    /// The body of a success as JSON; null where it is empty.
    pub async fn json(self) -> Result<Value, Failure> {
        let bytes = self.bytes().await?;
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&bytes).map_err(|error| {
            Failure::new(Exit::BadData, format!("the answer is not JSON: {error}"))
        })
    }
}

/// A problem document within an answer as a failure.
pub fn refused(problem: &Value) -> Failure {
    let status = read(problem)
        .ok()
        .and_then(|it: ProblemDocument| StatusCode::from_u16(it.status).ok());
    refusal(
        status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        problem.to_string().as_bytes(),
    )
}

/// A problem document as a failure.
fn refusal(status: StatusCode, body: &[u8]) -> Failure {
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
        Ok(it) if it.request_id.is_empty() => format!("{} ({})", it.detail, it.code),
        Ok(it) => format!("{} ({}, request {})", it.detail, it.code, it.request_id),
        Err(_of_a_proxy) if status == 413 => {
            format!("a proxy answered {status}; raise its limit, in nginx `client_max_body_size`")
        }
        Err(_of_a_proxy) => format!("the node answered {status}"),
    };
    Failure {
        exit,
        message,
        code: problem.ok().map(|it| it.code),
    }
}
