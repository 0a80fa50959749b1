//! One connection to each kind of server. A call returns `None` unless the server confirms it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::Response;
use hyper::body::Bytes;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::http::{HeaderMap, request};
use hyper::{Method, Request, header};
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub const VALUE_BYTES: usize = 1024;

/// P-256, for `127.0.0.1`.
pub struct Certificate {
    made: rcgen::CertifiedKey<rcgen::KeyPair>,
    connector: TlsConnector,
}

impl Certificate {
    pub fn new() -> Self {
        let signing_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        let made = rcgen::CertifiedKey {
            cert: params.self_signed(&signing_key).unwrap(),
            signing_key,
        };
        let mut roots = RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        #[expect(deprecated, reason = "the provider that the product uses")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Self {
            made,
            connector: Arc::new(config).into(),
        }
    }

    pub fn write(&self, dir: &Path) -> (PathBuf, PathBuf) {
        let certificate = dir.join("certificate.pem");
        let key = dir.join("key.pem");
        fs::write(&certificate, self.made.cert.pem()).unwrap();
        fs::write(&key, self.made.signing_key.serialize_pem()).unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        (certificate, key)
    }
}

async fn connect(port: u16) -> Option<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
    stream.set_nodelay(true).ok().map(|()| stream)
}

pub struct Http {
    pub last_refusal: Bytes,
    sender: http1::SendRequest<Full<Bytes>>,
    /// Of each request.
    headers: Vec<(header::HeaderName, header::HeaderValue)>,
    etag: Option<header::HeaderValue>,
}

impl Http {
    /// With `tls`, it makes a full handshake.
    pub async fn open(port: u16, token: &str, tls: Option<&Certificate>) -> Option<Self> {
        let stream = connect(port).await?;
        match tls {
            Some(tls) => {
                Self::over(
                    tls.connector
                        .connect("127.0.0.1".try_into().unwrap(), stream)
                        .await
                        .ok()?,
                    token,
                )
                .await
            }
            None => Self::over(stream, token).await,
        }
    }

    async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        token: &str,
    ) -> Option<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
        tokio::spawn(connection);
        Some(Self {
            sender,
            headers: vec![(
                header::AUTHORIZATION,
                format!("Bearer {token}").try_into().unwrap(),
            )],
            etag: None,
            last_refusal: Bytes::new(),
        })
    }

    /// Sends the headers of a page's own requests in place of the token.
    pub fn into_browser(self, cookie: Option<&str>) -> Self {
        let headers = [
            ("accept-encoding", "gzip, deflate, br"),
            ("sec-fetch-site", "same-origin"),
        ]
        .into_iter()
        .chain(cookie.map(|cookie| ("cookie", cookie)))
        .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
        .collect();
        Self { headers, ..self }
    }

    pub async fn exchange(
        &mut self,
        request: request::Builder,
        body: Bytes,
    ) -> Option<Response<Incoming>> {
        let request = request.header(header::HOST, "127.0.0.1");
        let request = self.headers.iter().fold(request, |request, (name, value)| {
            request.header(name, value)
        });
        self.sender.ready().await.ok()?;
        self.sender
            .send_request(request.body(Full::new(body)).unwrap())
            .await
            .ok()
    }

    pub async fn begin(
        &mut self,
        request: request::Builder,
        body: Bytes,
    ) -> Option<Response<Incoming>> {
        let response = self.exchange(request, body).await?;
        if matches!(response.status().as_u16(), 200 | 204) {
            return Some(response);
        }
        self.last_refusal = response.into_body().collect().await.ok()?.to_bytes();
        None
    }

    /// Prints a refusal, and tries up to ten times.
    pub async fn post_patiently(&mut self, path: &str, body: Bytes) -> Bytes {
        for _ in 0..10 {
            let (head, answer) = self
                .exchange(Request::post(path), body.clone())
                .await
                .unwrap()
                .into_parts();
            let answer = answer.collect().await.unwrap().to_bytes();
            if head.status == 200 {
                return answer;
            }
            println!("  repeated after {}", String::from_utf8_lossy(&answer));
        }
        panic!("{path} keeps failing");
    }

    async fn ask(&mut self, request: request::Builder, body: Bytes) -> Option<(HeaderMap, Bytes)> {
        let (head, body) = self.begin(request, body).await?.into_parts();
        Some((head.headers, body.collect().await.ok()?.to_bytes()))
    }

    pub async fn send(&mut self, method: Method, path: &str, body: Bytes) -> Option<Bytes> {
        Some(
            self.ask(Request::builder().method(method).uri(path), body)
                .await?
                .1,
        )
    }

    /// The error is the answer's status and code.
    pub async fn put(&mut self, path: &str, body: Bytes) -> Result<(), String> {
        let (head, answer) = self
            .exchange(Request::put(path), body)
            .await
            .ok_or("no answer")?
            .into_parts();
        let answer = answer
            .collect()
            .await
            .map_err(|error| error.to_string())?
            .to_bytes();
        if head.status.is_success() {
            return Ok(());
        }
        let problem: serde_json::Value =
            serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
        Err(format!(
            "{} {}",
            head.status.as_u16(),
            problem["code"].as_str().unwrap_or("without a code")
        ))
    }

    /// Replaces the value that this connection wrote last. The first write has no condition.
    pub async fn compare_and_set(&mut self, path: &str, body: Bytes) -> Option<()> {
        let request = self.etag.iter().fold(Request::put(path), |request, etag| {
            request.header(header::IF_MATCH, etag)
        });
        self.etag = Some(self.ask(request, body).await?.0.remove(header::ETAG)?);
        Some(())
    }

    /// Counts the bytes of an answer without keeping them.
    pub async fn download(&mut self, path: &str) -> Option<usize> {
        let mut body = self
            .begin(Request::get(path), Bytes::new())
            .await?
            .into_body();
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            bytes += frame.ok()?.data_ref()?.len();
        }
        Some(bytes)
    }

    pub async fn metric(&mut self, name: &str) -> u64 {
        let text = self
            .send(Method::GET, "/metrics", Bytes::new())
            .await
            .unwrap();
        let value = str::from_utf8(&text)
            .unwrap()
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.expect(name).parse().unwrap()
    }

    pub async fn read(&mut self, path: &str) -> Option<()> {
        (self.send(Method::GET, path, Bytes::new()).await?.len() == VALUE_BYTES).then_some(())
    }
}

pub struct Redis(BufReader<TcpStream>);

impl Redis {
    pub async fn open(port: u16) -> Option<Self> {
        Some(Self(BufReader::new(connect(port).await?)))
    }

    /// An inline command and `WAIT 1` in one packet. Returns the values of the answer, none of
    /// which may have a line end.
    pub async fn durably(&mut self, command: &str) -> Vec<String> {
        self.0
            .write_all(format!("{command}\r\nWAIT 1 5000\r\n").as_bytes())
            .await
            .unwrap();
        let mut values = Vec::new();
        let mut left = 2;
        while left > 0 {
            let mut line = String::new();
            self.0.read_line(&mut line).await.unwrap();
            match line.trim_end().split_at(1) {
                ("-", error) => panic!("{command}: {error}"),
                ("*", count) => left += count.parse::<usize>().unwrap(),
                ("$", _) => left += 1,
                _ => values.push(line.trim_end().to_owned()),
            }
            left -= 1;
        }
        assert_ne!(values.pop().unwrap(), ":0", "a replica has it");
        values
    }

    /// `SET` and `WAIT` in one packet.
    pub async fn set(&mut self, key: &str, value: &[u8], replicas: u8) -> Option<()> {
        let set = format!(
            "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n",
            key.len(),
            value.len()
        );
        let wait = format!("\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n{replicas}\r\n$4\r\n5000\r\n");
        self.0
            .write_all(&[set.as_bytes(), value, wait.as_bytes()].concat())
            .await
            .ok()?;
        let mut answers = String::new();
        for _ in 0..2 {
            self.0.read_line(&mut answers).await.ok()?;
        }
        (answers
            .strip_prefix("+OK\r\n:")?
            .trim()
            .parse::<u8>()
            .ok()?
            >= replicas)
            .then_some(())
    }
}
