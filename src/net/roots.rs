//! Loads the certificate authorities that verify servers outside the cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Why no certificate authority was found.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RootsError {
    #[error("the PEM text has no whole certificate")]
    Pem,
    #[error("no certificate authority can be read from {}", path.display())]
    File { path: PathBuf },
    #[error("this machine has no list of certificate authorities (the package `ca-certificates`)")]
    System,
}

pub fn store(certificates: Vec<CertificateDer<'static>>) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Arc::new(roots)
}

/// Loads `given`, which is PEM text or the path of a PEM file, or else the system's authorities.
/// `SSL_CERT_FILE` and `SSL_CERT_DIR` replace the system's. This function blocks, and fails if it
/// finds no authority.
pub fn load(given: Option<&str>) -> Result<Vec<CertificateDer<'static>>, RootsError> {
    if let Some(text) = given.filter(|text| text.contains("-----BEGIN")) {
        let found = CertificateDer::pem_slice_iter(text.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .unwrap_or_default();
        return if found.is_empty() {
            Err(RootsError::Pem)
        } else {
            Ok(found)
        };
    }

    let file = given.map(Path::new);
    let found = match file {
        Some(file) => rustls_native_certs::load_certs_from_paths(Some(file), None),
        None => rustls_native_certs::load_native_certs(),
    };
    if !found.certs.is_empty() {
        return Ok(found.certs);
    }

    match file {
        Some(file) => Err(RootsError::File {
            path: file.to_owned(),
        }),
        None => Err(RootsError::System),
    }
}
