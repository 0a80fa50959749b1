//! Builds and opens app packages. A package is a gzipped tar archive with an appended zipsign
//! signature. Ringfort's own releases use the same container format.
//!
//! ```text
//! app.toml     the manifest
//! app.js       one ES module, never bytecode; absent if the app only declares resources
//! app.js.map   its source map, if any
//! files/NAME   each file that the manifest names
//! web/PATH     each file in the directory that the manifest's `[web]` section names
//! ```

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use zipsign_api::SigningKey;
use zipsign_api::sign::copy_and_sign_tar;

use crate::manifest::web::describe_reopened_path;
use crate::manifest::{self, Manifest, ManifestError, Violation};
use crate::source::Source;
pub use crate::source::{CODE_FILE, SOURCE_MAP_FILE, SourceError};
use ringfort_base::checksum;
use ringfort_base::compressed::{self, GZIP_LAYERS_MAX, GZIP_MAGIC, GunzipError};
use ringfort_proto::app::{DeployedVersion, PACKAGE_BYTES_MAX, PackageId};
use ringfort_runtime::signature::{self, SignatureStatus};

pub const WEB_DIRECTORY: &str = "web";
pub const UNPACKED_BYTES_MAX: usize = 32 << 20;
/// The context string that is signed with the content (domain separation). It prevents other files
/// that the vendor has signed from being accepted as apps.
const SIGNATURE_CONTEXT: &[u8] = b"ringfort-app";
const NOT_A_PACKAGE_MESSAGE: &str = "this file is no package of `ringfort app pack`";
pub const TOO_LARGE_MESSAGE: &str = "a package has at most 8 MiB, and 32 MiB when it is unpacked";

/// The files of a package, by their paths in it.
pub type ArchiveEntries = BTreeMap<String, Vec<u8>>;

/// The signature policy that decides which packages a machine accepts.
pub struct TrustPolicy {
    pub trusted_keys: Vec<[u8; 32]>,
    pub allows_unsigned: bool,
}

pub struct Package {
    pub id: PackageId,
    pub bytes: Bytes,
    pub manifest: Manifest,
    /// Whether a trusted key has signed the package.
    pub(crate) has_trusted_signature: bool,
    pub(crate) source: Option<Source>,
    /// The static files of the app's web pages, by URL path.
    pub(crate) web_files: BTreeMap<String, Bytes>,
    /// The remaining entries of the archive, such as `files/NAME`.
    files: ArchiveEntries,
}

/// Why a file is refused as a package.
#[derive(Debug, thiserror::Error)]
pub enum PackageError {
    #[error("{NOT_A_PACKAGE_MESSAGE}")]
    NotAPackage,
    /// The file is compressed in a known format other than gzip. `advice` tells the user how to
    /// unpack it.
    #[error("{NOT_A_PACKAGE_MESSAGE}: {advice}")]
    OtherFormat { advice: String },
    /// The file is an uncompressed tar archive, so the signature is lost.
    #[error(
        "this package was unpacked on its way, which removes its signature; use the vendor's .tar.gz file"
    )]
    PlainTar,
    #[error("{TOO_LARGE_MESSAGE}")]
    TooLarge,
    #[error("this package is damaged or incomplete; download or copy it again")]
    Damaged(#[source] GunzipError),
    #[error(transparent)]
    UnreadableSignature(io::Error),
    #[error(
        "the package was altered, or signed with a key that this machine does not trust; its owner adds the \
         vendor's key with `ringfort config add update_keys FILE`"
    )]
    Untrusted,
    #[error(
        "the package is not signed, or was packed again; it needs `app pack --key`, or the setting `app_unsigned`"
    )]
    Unsigned,
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    Source(#[from] SourceError),
}

pub fn path_in_archive(file_name: &str) -> String {
    format!("files/{file_name}")
}

/// Builds a package, and signs it if `key` is set. The output is deterministic.
pub fn pack(entries: &ArchiveEntries, key: Option<SigningKey>) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (path, bytes) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, bytes.as_slice())?;
    }
    let unsigned_bytes = archive.into_inner()?.finish()?;

    let Some(key) = key else {
        return Ok(unsigned_bytes);
    };
    let mut signed_bytes = Cursor::new(Vec::new());
    copy_and_sign_tar(
        &mut Cursor::new(unsigned_bytes),
        &mut signed_bytes,
        &[key],
        Some(SIGNATURE_CONTEXT),
    )
    .map_err(io::Error::other)?;
    Ok(signed_bytes.into_inner())
}

impl Package {
    /// Whether this version may be rolled back to `previous` automatically. `previous` must contain
    /// code, and must not reopen a URL path that this version has closed to anonymous visitors or
    /// devices. Closing the path may have been a security fix, so only an admin may reopen it.
    pub(crate) fn can_roll_back_to(&self, previous: &Self) -> bool {
        previous.source.is_some()
            && describe_reopened_path(&self.manifest, &previous.manifest).is_none()
    }

    /// Sets the file name that stack traces show if the code has no source map.
    #[must_use]
    pub fn with_source_file_name(mut self, file_name: &str) -> Self {
        if let Some(source) = &mut self.source {
            file_name.clone_into(&mut source.file_name);
        }
        self
    }

    /// Unpacks a package, and verifies its signature before parsing its files. Call this on a
    /// blocking thread.
    pub fn open(bytes: Bytes, trust_policy: &TrustPolicy) -> Result<Self, PackageError> {
        let (bytes, archive) = gunzip(bytes)?;
        let has_trusted_signature = check_signature(&bytes, trust_policy)?;

        let mut files =
            read_tar_entries(&archive).map_err(|_tar_error| PackageError::NotAPackage)?;
        let manifest = Manifest::parse(
            &files
                .remove(manifest::FILE_NAME)
                .ok_or(PackageError::NotAPackage)?,
        )?;
        if let Some((file, manifest_path)) = manifest
            .referenced_files()
            .find(|(file, _)| !files.contains_key(&path_in_archive(file)))
        {
            let file = file.to_owned();
            return Err(manifest
                .error_at(&manifest_path, Violation::MissingFile { file })
                .into());
        }

        let main_file_name = manifest.main_file.as_deref().unwrap_or(CODE_FILE);
        let source = files
            .remove(CODE_FILE)
            .map(|code| Source::new(main_file_name, code, files.remove(SOURCE_MAP_FILE)))
            .transpose()?;
        if source.is_none()
            && (!manifest.classes.is_empty() || manifest.job_exports().next().is_some())
        {
            return Err(manifest.error_at(&["main"], Violation::MissingCode).into());
        }

        let web_files = files
            .extract_if(.., |path, _| {
                path.split_once('/')
                    .is_some_and(|(top_directory, _)| top_directory == WEB_DIRECTORY)
            })
            .map(|(mut path, content)| {
                (
                    path.split_off(WEB_DIRECTORY.len()),
                    content.into_boxed_slice().into(),
                )
            })
            .collect();
        Ok(Self {
            id: checksum::sha256(&[&bytes]),
            bytes,
            manifest,
            has_trusted_signature,
            source,
            web_files,
            files,
        })
    }

    /// Returns the content of a file that the manifest names.
    pub(crate) fn file_content(&self, name: &str) -> &[u8] {
        self.files
            .get(&path_in_archive(name))
            .map_or(&[], Vec::as_slice)
    }

    pub(crate) fn deployment_record(&self, deployed_at_ms: u64) -> Box<DeployedVersion> {
        Box::new(DeployedVersion {
            name: self.manifest.name.clone(),
            version: self.manifest.version.clone(),
            package: self.id,
            deployed_ms: deployed_at_ms,
            jobs: self.manifest.background_work_names(),
            alarms: self.manifest.alarms.keys().cloned().collect(),
        })
    }
}

/// Removes the gzip layers, and returns the innermost gzip file and its content. There can be
/// several layers, because a package may be compressed again in transit.
fn gunzip(mut bytes: Bytes) -> Result<(Bytes, Vec<u8>), PackageError> {
    if compressed::is_tar(&bytes) {
        return Err(PackageError::PlainTar);
    }
    if !bytes.starts_with(GZIP_MAGIC) {
        return Err(match compressed::unpack_advice(&bytes) {
            Some(advice) => PackageError::OtherFormat { advice },
            None => PackageError::NotAPackage,
        });
    }

    for _ in 0..GZIP_LAYERS_MAX {
        if bytes.len() > PACKAGE_BYTES_MAX {
            return Err(PackageError::TooLarge);
        }
        let content =
            compressed::gunzip(&bytes, UNPACKED_BYTES_MAX).map_err(|error| match error {
                GunzipError::TooLarge => PackageError::TooLarge,
                GunzipError::Damaged(_) => PackageError::Damaged(error),
            })?;
        if !content.starts_with(GZIP_MAGIC) {
            return Ok((bytes, content));
        }
        bytes = content.into();
    }
    Err(PackageError::NotAPackage)
}

/// Returns whether a trusted key has signed the package. If `trust` requires such a signature, a
/// missing or untrusted signature is an error.
fn check_signature(bytes: &[u8], trust: &TrustPolicy) -> Result<bool, PackageError> {
    let signature = signature::verify(Cursor::new(bytes), &trust.trusted_keys, SIGNATURE_CONTEXT);
    match signature.map_err(PackageError::UnreadableSignature)? {
        SignatureStatus::Trusted => Ok(true),
        SignatureStatus::Untrusted | SignatureStatus::Missing if trust.allows_unsigned => Ok(false),
        SignatureStatus::Untrusted => Err(PackageError::Untrusted),
        SignatureStatus::Missing => Err(PackageError::Unsigned),
    }
}

fn read_tar_entries(archive: &[u8]) -> io::Result<ArchiveEntries> {
    let mut entries = ArchiveEntries::new();
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_file() {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            entries.insert(
                String::from_utf8_lossy(&entry.path_bytes())
                    .trim_start_matches("./")
                    .to_owned(),
                bytes,
            );
        }
    }
    Ok(entries)
}
