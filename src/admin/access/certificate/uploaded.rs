//! Stores a TLS server certificate that an admin uploads. The file stays on the machine that
//! received it, so its private key is neither replicated nor backed up. A certificate that the
//! configuration file sets in `tls_cert` takes precedence over an upload.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use super::{CertificateFiles, InvalidFile, parse_certificate};
use ringfort_base::text;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::Command;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::{CertificateOrigin, CertificateView};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, ReloadScope};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::data_dir;

/// The path of the uploaded certificate, within the data directory. One file holds both the private
/// key and the certificate chain, so that they change atomically.
const UPLOADED_PEM_PATH: &str = "identity/uploaded.pem";

#[derive(Debug, thiserror::Error)]
enum UploadError {
    #[error(
        "this is a binary file, such as .pfx, .p12 or .der, and PEM text is needed; convert it with `openssl \
         pkcs12 -in FILE -noenc` or `openssl x509 -inform der -in FILE`"
    )]
    Binary,
    #[error("the files are too large for a certificate and its key")]
    TooLarge,
    #[error(transparent)]
    Invalid(#[from] InvalidFile),
    #[error(
        "the certificate is valid only from {} to {}",
        time::rfc3339(*not_before_ms),
        time::rfc3339(*not_after_ms)
    )]
    NotValidNow {
        not_before_ms: u64,
        not_after_ms: u64,
    },
}

/// Returns the paths of the uploaded certificate, if the data directory has one. Does blocking file
/// I/O.
pub fn existing_files(data_dir_path: &Path) -> Option<CertificateFiles> {
    let path = data_dir_path.join(UPLOADED_PEM_PATH);
    path.exists().then(|| CertificateFiles {
        certificate_path: path.clone(),
        key_path: path,
    })
}

pub(super) fn is_uploaded(files: &CertificateFiles) -> bool {
    files.certificate_path.ends_with(UPLOADED_PEM_PATH)
}

/// Adds and removes this machine's uploaded certificate.
pub struct CertificateUploads {
    path: PathBuf,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
}

impl CertificateUploads {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            path: runtime.disk.dir().join(UPLOADED_PEM_PATH),
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
        }
    }

    /// Stores the certificate and serves it to new connections. `key` may be empty if `certificate`
    /// includes the private key. The key must match the certificate, and the certificate must be
    /// valid now.
    pub async fn upload(
        &self,
        caller: &Caller,
        certificate: &[u8],
        key: &[u8],
    ) -> Result<CertificateView, NodeError> {
        match self
            .configuration
            .current()
            .certificate
            .as_ref()
            .map(|server_cert| &server_cert.origin)
        {
            None => {
                return Err(NodeError::conflict(
                    "this machine does not listen for HTTPS",
                ));
            }
            Some(CertificateOrigin::File) => {
                return Err(NodeError::conflict(
                    "`tls_cert` in this machine's file wins over an upload",
                ));
            }
            Some(_) => {}
        }

        let (pem, view) = validate(certificate, key)
            .map_err(|error| Reason::Invalid.because(error.to_string()))?;

        let audit_text = format!(
            "uploads a certificate to {}: {}",
            self.cluster.identity.name, view.fingerprint
        );
        self.audit_and_change_file(caller, audit_text, move |path| {
            data_dir::write_atomically(path, pem.as_bytes())
        })
        .await?;
        Ok(view)
    }

    /// Removes the uploaded certificate, so that the node serves the certificate from the cluster's
    /// CA again.
    pub async fn remove(&self, caller: &Caller) -> Result<(), NodeError> {
        if !self.path.exists() {
            return Err(Reason::NotFound
                .because("no certificate was uploaded to this machine")
                .into());
        }

        self.audit_and_change_file(
            caller,
            format!(
                "takes the uploaded certificate off {}",
                self.cluster.identity.name
            ),
            |path| fs::remove_file(path),
        )
        .await
    }

    async fn audit_and_change_file(
        &self,
        caller: &Caller,
        audit_text: String,
        change: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), NodeError> {
        // The audit entry is written first, so that no change goes unrecorded.
        self.control
            .submit_with_record(
                caller,
                AuditAction::ChangeCertificate,
                audit_text,
                Command::AccessAuditOnly,
            )
            .await?;

        let path = self.path.clone();
        let operation = "storing the certificate";
        worker::run_blocking_io(operation, move || change(&path)).await?;

        self.configuration
            .reload(ReloadScope::Certificate)
            .await
            .map(drop)
    }
}

/// Joins the uploaded files into one PEM text. Fails unless the key matches the certificate and the
/// certificate is valid now.
fn validate(certificate: &[u8], key: &[u8]) -> Result<(String, CertificateView), UploadError> {
    // Detect binary (DER) files. They begin with 0x30, the tag of an ASN.1 SEQUENCE.
    if [certificate, key]
        .iter()
        .any(|file| file.first() == Some(&0x30))
    {
        return Err(UploadError::Binary);
    }

    let [certificate, key] = [certificate, key].map(text::decode_key_file);
    let pem = format!("{}\n{}\n", certificate.trim(), key.trim());
    if pem.len() > ringfort_base::limits::PEM_BYTES_MAX {
        return Err(UploadError::TooLarge);
    }

    let server_cert =
        parse_certificate(pem.as_bytes(), pem.as_bytes(), CertificateOrigin::Uploaded)?;

    let CertificateView {
        not_before_ms,
        not_after_ms,
        ..
    } = server_cert.view;
    if !(not_before_ms..=not_after_ms).contains(&WallTime::now().as_millis()) {
        return Err(UploadError::NotValidNow {
            not_before_ms,
            not_after_ms,
        });
    }
    Ok((pem, server_cert.view))
}
