//! Loads the root certificates that this node uses to verify TLS servers outside the cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Why no certificate authority was found.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RootsError {
    #[error("the PEM text has no whole certificate")]
    InvalidPem,
    #[error("no certificate authority can be read from {}", path.display())]
    UnreadableFile { path: PathBuf },
    #[error("this machine has no list of certificate authorities (the package `ca-certificates`)")]
    NoSystemRoots,
}

/// Builds a root store from `certificates`, and skips those that cannot be parsed.
pub fn build_store(certificates: Vec<CertificateDer<'static>>) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Arc::new(roots)
}

/// Loads the authorities from `pem_or_path`, which is PEM text or the path of a PEM file. With
/// `None`, loads the system's authorities; the environment variables `SSL_CERT_FILE` and
/// `SSL_CERT_DIR` can override their location. This function blocks, and fails if it finds no
/// authority.
pub fn load(pem_or_path: Option<&str>) -> Result<Vec<CertificateDer<'static>>, RootsError> {
    if let Some(text) = pem_or_path.filter(|text| text.contains("-----BEGIN")) {
        let certificates = CertificateDer::pem_slice_iter(text.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .unwrap_or_default();
        return if certificates.is_empty() {
            Err(RootsError::InvalidPem)
        } else {
            Ok(certificates)
        };
    }

    let path = pem_or_path.map(Path::new);
    let load_result = match path {
        Some(path) => rustls_native_certs::load_certs_from_paths(Some(path), None),
        None => rustls_native_certs::load_native_certs(),
    };
    if !load_result.certs.is_empty() {
        return Ok(load_result.certs);
    }

    match path {
        Some(path) => Err(RootsError::UnreadableFile {
            path: path.to_owned(),
        }),
        None => Err(RootsError::NoSystemRoots),
    }
}
