//! Authenticates peers with TLS 1.3. The cluster's certificate authority issues certificates that
//! name the cluster and the node. The dialling side checks that it reached the intended node. The
//! listener admits a caller without a certificate as a guest, which may only ask to join. An
//! invalid certificate fails the handshake. Sessions are never resumed, so the certificates are
//! verified on every connection.

use std::io;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    RootCertStore, ServerConfig, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::tls::verify::ServerChain;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::redact::Redacted;
use ringfort_proto::access::certificate;

pub mod pins;
pub mod verify;

/// The ALPN protocol name. Connections that are meant for another protocol fail the handshake.
const ALPN_PROTOCOL: &[u8] = b"ringfort-peer";

/// This node's identity and credentials. The strings are PEM.
#[derive(Debug, Clone)]
pub struct PeerIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The certificate of the cluster's authority. While the authority is being replaced, two
    /// authorities are trusted, and the string holds both certificates.
    pub authority_pem: String,
    /// This node's certificate, followed by its admission chain. The chain's first certificate is
    /// for this node's key, and is signed by the member that admitted this node. The next is for
    /// that member's key, and so on. A peer that does not know this node's key yet follows the
    /// chain to a key that it trusts.
    pub certificate_pem: String,
    pub key_pem: Redacted<String>,
}

/// The TLS configuration for both accepting and dialling peers.
#[derive(Clone)]
pub struct PeerTls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    cluster: ClusterId,
}

impl PeerTls {
    pub fn new(identity: &PeerIdentity) -> Result<Self, Error> {
        let authority = parse_certificate(&identity.authority_pem)?;
        let local_certificate = parse_certificate(&identity.certificate_pem)?;
        if node_identity(&local_certificate) != Some((identity.cluster, identity.node)) {
            return Err(Error::InvalidCertificate(CertificateError::NotValidForName));
        }
        let key = PrivateKeyDer::from_pem_slice(identity.key_pem.reveal().as_bytes())
            .map_err(|error| Error::General(format!("the node's key: {error}")))?;

        let mut roots = RootCertStore::empty();
        roots.add(authority.clone())?;
        for other_authority in certificates_after_first(&identity.authority_pem)? {
            roots.add(other_authority)?;
        }
        let node_verifier = Arc::new(NodeVerifier {
            cluster: Some(identity.cluster),
            chain_verifier: chain_verifier(roots)?,
        });

        // Include the authority's certificate. A joining machine needs it to verify the chain, but
        // knows only its fingerprint.
        let chain = [
            vec![local_certificate, authority],
            certificates_after_first(&identity.certificate_pem)?,
        ]
        .concat();

        let server_config =
            ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        let client_verifier = Arc::<NodeVerifier>::clone(&node_verifier);
        let mut server_config = server_config
            .with_client_cert_verifier(client_verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        server_config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
        server_config.send_tls13_tickets = 0;
        server_config.session_storage = Arc::new(NoServerSessionStorage {});

        let client_config =
            ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        let client_config = client_config
            .dangerous()
            .with_custom_certificate_verifier(verify::server_verifier(move |server_chain| {
                node_verifier.check_server(server_chain)
            }))
            .with_client_auth_cert(chain, key)?;

        Ok(Self {
            acceptor: TlsAcceptor::from(Arc::new(server_config)),
            connector: TlsConnector::from(Arc::new(configure_client(client_config))),
            cluster: identity.cluster,
        })
    }

    /// Performs the server's handshake. Also returns the caller's id if it presented a valid
    /// certificate.
    pub async fn accept(
        &self,
        tcp: TcpStream,
    ) -> io::Result<(server::TlsStream<TcpStream>, Option<NodeId>)> {
        let stream = self.acceptor.accept(tcp).await?;
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(ALPN_PROTOCOL) {
            return Err(io::Error::other(Error::NoApplicationProtocol));
        }

        let Some(client_certificate) = session.peer_certificates().and_then(<[_]>::first) else {
            return Ok((stream, None));
        };
        match node_identity(client_certificate) {
            Some((cluster, node)) if cluster == self.cluster => Ok((stream, Some(node))),
            _ => Err(io::Error::other(Error::InvalidCertificate(
                CertificateError::NotValidForName,
            ))),
        }
    }

    /// Performs the client's handshake, and fails unless the server is `node`.
    pub async fn dial(
        &self,
        tcp: TcpStream,
        node: NodeId,
    ) -> io::Result<client::TlsStream<TcpStream>> {
        let server_name = ServerName::try_from(certificate::peer_name(self.cluster, node))
            .map_err(io::Error::other)?;
        connect(&self.connector, server_name, tcp).await
    }
}

/// Performs the handshake without a client certificate. Accepts any node whose certificate was
/// issued by the authority with the fingerprint `authority_sha256`.
pub(super) async fn dial_as_guest(
    tcp: TcpStream,
    authority_sha256: [u8; 32],
) -> io::Result<client::TlsStream<TcpStream>> {
    let client_config =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let client_config = client_config.map_err(io::Error::other)?.dangerous();
    let pinned_verifier = verify::server_verifier(move |server_chain| {
        let node_verifier = NodeVerifier {
            cluster: None,
            chain_verifier: chain_verifier(server_chain.pinned_root_store(authority_sha256)?)?,
        };
        node_verifier.check_server(server_chain)
    });
    let client_config = client_config
        .with_custom_certificate_verifier(pinned_verifier)
        .with_no_client_auth();

    let server_name = ServerName::try_from("join.peer.ringfort").map_err(io::Error::other)?;
    connect(
        &TlsConnector::from(Arc::new(configure_client(client_config))),
        server_name,
        tcp,
    )
    .await
}

/// If a dial failed because it reached the wrong node, returns the id in that node's certificate.
/// The id is unverified: the handshake ended before the node proved that it holds the private key.
pub(super) fn wrong_node_id(error: &io::Error) -> Option<NodeId> {
    match tls_error(error) {
        Some(Error::InvalidCertificate(CertificateError::Other(OtherError(inner_error)))) => {
            inner_error
                .downcast_ref::<WrongNodeError>()
                .map(|wrong_node| wrong_node.0)
        }
        _ => None,
    }
}

/// The id of the authenticated node at the other end of `stream`.
pub(super) fn peer_node_id(stream: &client::TlsStream<TcpStream>) -> Option<NodeId> {
    let (_, session) = stream.get_ref();
    session
        .peer_certificates()
        .and_then(<[_]>::first)
        .and_then(node_identity)
        .map(|(_, node)| node)
}

#[derive(Debug, thiserror::Error)]
#[error("machine {0} is there")]
struct WrongNodeError(NodeId);

#[derive(Debug, thiserror::Error)]
#[error("another authority")]
struct UnknownAuthorityError;

/// Whether a dial failed because the server's certificate names this cluster but has an unknown
/// issuer.
pub(super) fn is_unknown_authority(error: &io::Error) -> bool {
    match tls_error(error) {
        Some(Error::InvalidCertificate(CertificateError::Other(OtherError(inner_error)))) => {
            inner_error.is::<UnknownAuthorityError>()
        }
        _ => false,
    }
}

pub(super) fn is_bad_certificate(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(Error::InvalidCertificate(_)))
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref().and_then(|inner| inner.downcast_ref())
}

async fn connect(
    connector: &TlsConnector,
    server_name: ServerName<'static>,
    tcp: TcpStream,
) -> io::Result<client::TlsStream<TcpStream>> {
    let stream = connector.connect(server_name, tcp).await?;
    if stream.get_ref().1.alpn_protocol() != Some(ALPN_PROTOCOL) {
        return Err(io::Error::other(Error::NoApplicationProtocol));
    }
    Ok(stream)
}

/// The crypto provider for every TLS connection.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the binary has only this provider (ADR 2)"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn configure_client(mut client_config: ClientConfig) -> ClientConfig {
    client_config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    client_config.resumption = Resumption::disabled();
    // SNI is sent unencrypted, and would reveal which node is dialled.
    client_config.enable_sni = false;
    client_config
}

fn parse_certificate(pem: &str) -> Result<CertificateDer<'static>, Error> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| Error::General(format!("a certificate: {error}")))
}

/// Parses all certificates but the first.
fn certificates_after_first(pem: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes())
        .skip(1)
        .collect::<Result<_, _>>();
    certificates.map_err(|error| Error::General(format!("a certificate: {error}")))
}

/// The cluster and the node that a certificate names.
fn node_identity(der: &CertificateDer<'_>) -> Option<(ClusterId, NodeId)> {
    certificate::parse_fields(der).and_then(|fields| certificate::peer_identity(&fields))
}

/// Builds a verifier that checks the chain, the validity period and the key usage. Peer
/// certificates are issued only for client authentication, although nodes also present them as
/// servers. Both ends of a connection therefore use rustls's client verifier.
fn chain_verifier(roots: RootCertStore) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    builder
        .allow_unauthenticated()
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

/// Accepts a node certificate if a trusted authority issued it and it names `cluster`. If `cluster`
/// is `None`, the certificate may name any cluster.
#[derive(Debug)]
struct NodeVerifier {
    cluster: Option<ClusterId>,
    chain_verifier: Arc<dyn ClientCertVerifier>,
}

impl NodeVerifier {
    fn verify_node_certificate(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(ClusterId, NodeId), Error> {
        self.chain_verifier
            .verify_client_cert(end_entity, intermediates, now)?;

        match node_identity(end_entity) {
            Some((cluster, node))
                if self
                    .cluster
                    .is_none_or(|expected_cluster| expected_cluster == cluster) =>
            {
                Ok((cluster, node))
            }
            _ => Err(Error::InvalidCertificate(
                CertificateError::ApplicationVerificationFailure,
            )),
        }
    }

    fn check_server(&self, server_chain: &ServerChain<'_>) -> Result<ServerCertVerified, Error> {
        let (cluster, node) = self
            .verify_node_certificate(
                server_chain.certificate,
                server_chain.intermediates,
                server_chain.now,
            )
            .map_err(|error| {
                let is_for_this_cluster = node_identity(server_chain.certificate)
                    .is_some_and(|(cluster, _)| Some(cluster) == self.cluster);
                let is_from_other_authority =
                    is_for_this_cluster && error == CertificateError::UnknownIssuer.into();
                if is_from_other_authority {
                    CertificateError::Other(OtherError(Arc::new(UnknownAuthorityError))).into()
                } else {
                    error
                }
            })?;

        // A guest (whose `cluster` is `None`) accepts any node, but a member must reach the node
        // that it dialled.
        if self.cluster.is_some()
            && server_chain.expected_name.to_str() != certificate::peer_name(cluster, node)
        {
            let wrong_node = OtherError(Arc::new(WrongNodeError(node)));
            return Err(Error::InvalidCertificate(CertificateError::Other(
                wrong_node,
            )));
        }
        Ok(ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for NodeVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_node_certificate(end_entity, intermediates, now)
            .map(|_| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}
