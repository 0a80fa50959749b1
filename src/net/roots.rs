//! The certificate authorities by which a node checks servers outside the cluster.

use std::path::Path;

use rustls::pki_types::CertificateDer;

/// Those in a PEM file, or else those of the system. `SSL_CERT_FILE` and `SSL_CERT_DIR` replace the system's. Blocks.
///
/// # Errors
/// There are none. For people.
pub fn load(file: Option<&Path>) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = match file {
        Some(file) => rustls_native_certs::load_certs_from_paths(Some(file), None),
        None => rustls_native_certs::load_native_certs(),
    };
    match file {
        _ if !found.certs.is_empty() => Ok(found.certs),
        Some(file) => Err(format!("no certificate authority can be read from {}", file.display())),
        None => Err("this machine has no list of certificate authorities (the package `ca-certificates`)".to_owned()),
    }
}
