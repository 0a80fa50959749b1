//! Builds rustls verifiers in which a closure checks the server's certificate chain. Handshake
//! signatures are always verified by rustls's standard code.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use ringfort_base::checksum;

/// The certificates that a server presented, and the name that the client expects.
pub struct ServerChain<'a> {
    pub certificate: &'a CertificateDer<'a>,
    pub intermediates: &'a [CertificateDer<'a>],
    pub expected_name: &'a ServerName<'a>,
    pub now: UnixTime,
}

impl ServerChain<'_> {
    /// Finds the certificate with the fingerprint `sha256` in the chain, and returns a root store
    /// that trusts only that certificate.
    pub fn pinned_root_store(&self, sha256: [u8; 32]) -> Result<RootCertStore, Error> {
        let mut chain = self.intermediates.iter().chain([self.certificate]);
        let authority = chain
            .find(|der| checksum::sha256(&[der]) == sha256)
            .ok_or(CertificateError::UnknownIssuer)?;

        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        Ok(roots)
    }
}

type ChainCheck = dyn Fn(&ServerChain<'_>) -> Result<ServerCertVerified, Error> + Send + Sync;

/// Builds a verifier that accepts the servers whose chain passes `check_chain`.
pub fn server_verifier(
    check_chain: impl Fn(&ServerChain<'_>) -> Result<ServerCertVerified, Error> + Send + Sync + 'static,
) -> Arc<dyn ServerCertVerifier> {
    let algorithms = crate::tls::provider().signature_verification_algorithms;
    Arc::new(Verifier {
        check_chain: Box::new(check_chain),
        algorithms,
    })
}

struct Verifier {
    check_chain: Box<ChainCheck>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        expected_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (self.check_chain)(&ServerChain {
            certificate,
            intermediates,
            expected_name,
            now,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
