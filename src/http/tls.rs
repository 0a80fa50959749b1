//! TLS handshakes, with a deadline and a replaceable certificate. A new certificate applies from
//! the next handshake on, and open connections continue.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderValue;
use parking_lot::RwLock;
use rustls::crypto::ring;
use rustls::server::Acceptor;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, ServerConfig};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::connection::OpenConnection;
use crate::lingering_close::LingeringStream;

/// The time limit for a TLS handshake. It allows two or three round trips, even over a satellite
/// link.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of every TLS connection: the record type of a handshake message.
const HANDSHAKE_RECORD_TYPE: u8 = 0x16;

/// The size of a TLS record's header. rustls counts the header towards its record size limit,
/// whereas a client's limit covers only the payload.
const RECORD_HEADER_BYTES: usize = 5;

/// The HSTS header value, which tells a browser to use only TLS for a year.
pub const HSTS_HEADER_VALUE: HeaderValue = HeaderValue::from_static("max-age=31536000");

/// The response to plain HTTP on a TLS port. A redirect to HTTPS would hide from the client that it
/// may have sent its token unencrypted, so the response is an error.
const PLAIN_HTTP_MESSAGE: &str = "This port speaks HTTPS: ask again with https:// in front. Nothing was done. \
    If a token was sent along, it was readable on the way: make a new one.\n";

/// Why a handshake did not complete.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    /// The client disconnected or was too slow, or the node is stopping.
    #[error("the handshake was aborted")]
    Aborted,
    #[error("it does not speak TLS: http:// was asked where https:// is served")]
    PlainHttp,
    #[error(transparent)]
    Tls(io::Error),
}

/// The configuration that all TLS listeners share, with the current certificate.
#[derive(Clone)]
pub struct Tls(Arc<RwLock<ServerConfigs>>);

/// Two server configurations that differ only in cipher suite selection. One follows the client's
/// order of preference, and the other follows the server's.
struct ServerConfigs {
    with_client_preference: Arc<ServerConfig>,
    with_server_preference: Arc<ServerConfig>,
}

impl ServerConfigs {
    /// Chooses the configuration for a client. Most clients prefer AES-256 with SHA-384. For them
    /// the server's order applies, which selects AES-128 with SHA-256, because processors
    /// accelerate both of these in hardware.
    ///
    /// For any other client, its own order applies. A client that prefers ChaCha20, for example,
    /// lacks AES hardware.
    fn for_client(&self, offered_suites: &[CipherSuite]) -> Arc<ServerConfig> {
        let supported_suites = &self.with_client_preference.crypto_provider().cipher_suites;
        let preferred_suite = offered_suites.iter().find(|suite| {
            supported_suites
                .iter()
                .any(|supported| supported.suite() == **suite)
        });
        Arc::clone(
            if preferred_suite == Some(&CipherSuite::TLS13_AES_256_GCM_SHA384) {
                &self.with_server_preference
            } else {
                &self.with_client_preference
            },
        )
    }
}

impl Tls {
    /// `record_bytes_max` limits the payload of one TLS record. Fails if no random key for session
    /// tickets can be generated.
    pub fn new(
        certificate: Arc<CertifiedKey>,
        record_bytes_max: Option<usize>,
    ) -> Result<Self, rustls::Error> {
        let fragment_bytes_max = record_bytes_max.map(|bytes| bytes + RECORD_HEADER_BYTES);
        Ok(Self(Arc::new(RwLock::new(build_server_configs(
            certificate,
            fragment_bytes_max,
        )?))))
    }

    /// Presents this certificate from the next handshake on. Earlier sessions are not resumed.
    /// After an error the previous certificate stays.
    pub fn set_certificate(&self, certificate: Arc<CertifiedKey>) -> Result<(), rustls::Error> {
        let fragment_bytes_max = self.0.read().with_client_preference.max_fragment_size;
        let configs = build_server_configs(certificate, fragment_bytes_max)?;
        *self.0.write() = configs;
        Ok(())
    }

    /// Runs the handshake, until its deadline or until the node stops.
    pub(super) async fn handshake(
        &self,
        stream: TcpStream,
        connection: Arc<OpenConnection>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let stop_receiver = stop.clone();
        tokio::select! {
            handshake_result = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.accept(stream, connection, stop_receiver)) => handshake_result.unwrap_or(Err(HandshakeError::Aborted)),
            _ = stop.wait_for(|stop| *stop) => Err(HandshakeError::Aborted),
        }
    }

    async fn accept(
        &self,
        stream: TcpStream,
        connection: Arc<OpenConnection>,
        stop: watch::Receiver<bool>,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let mut first_byte = [0];
        if stream.peek(&mut first_byte).await.unwrap_or(0) == 0 {
            return Err(HandshakeError::Aborted);
        }
        if first_byte != [HANDSHAKE_RECORD_TYPE] {
            refuse_plain_http(stream, connection, stop).await;
            return Err(HandshakeError::PlainHttp);
        }

        let result = async {
            let handshake_start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let config = self
                .0
                .read()
                .for_client(handshake_start.client_hello().cipher_suites());
            handshake_start.into_stream(config).await
        }
        .await;

        result.map_err(|error| {
            tracing::debug!(%error, "a TLS handshake failed");
            // Report only TLS errors to operators. A plain disconnect does not reveal why the
            // client left.
            let is_tls_error = error
                .get_ref()
                .is_some_and(|inner| inner.is::<rustls::Error>());
            if is_tls_error {
                HandshakeError::Tls(error)
            } else {
                HandshakeError::Aborted
            }
        })
    }
}

/// Configures TLS 1.3 and 1.2 with rustls' default ciphers, and prefers HTTP/2 to HTTP/1.1.
/// Sessions resume by ticket, so the server needs no session cache for millions of returning
/// devices.
fn build_server_configs(
    certificate: Arc<CertifiedKey>,
    fragment_bytes_max: Option<usize>,
) -> Result<ServerConfigs, rustls::Error> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but the binary has only this provider (ADR 2)"
    )]
    let mut provider = ring::default_provider();
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);

    let builder = ServerConfig::builder_with_provider(Arc::new(provider));
    let mut config = builder
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certificate)));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.max_fragment_size = fragment_bytes_max;
    config.ticketer = ring::Ticketer::new()?;
    // Send one session ticket per handshake. A ticket resumes one connection, and a client device
    // has only one connection at a time.
    config.send_tls13_tickets = 1;

    let with_client_preference = Arc::new(config.clone());
    config.ignore_client_order = true;
    Ok(ServerConfigs {
        with_client_preference,
        with_server_preference: Arc::new(config),
    })
}

/// Sends a short refusal to a client that speaks plain HTTP on this port, and closes the
/// connection.
async fn refuse_plain_http(
    stream: TcpStream,
    connection: Arc<OpenConnection>,
    stop: watch::Receiver<bool>,
) {
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{PLAIN_HTTP_MESSAGE}",
        PLAIN_HTTP_MESSAGE.len()
    );

    let mut stream = LingeringStream::new(stream, connection, stop);
    let _client_gone = stream.write_all(response.as_bytes()).await;
    let _client_gone = stream.shutdown().await;
}
