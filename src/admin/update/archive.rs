//! Verifies and unpacks a release file, `ringfort-RELEASE-TARGET.tar.gz`. RELEASE is the version,
//! and TARGET is the platform. The archive contains `ringfort-RELEASE-TARGET/ringfort`, and is
//! signed with zipsign.
//!
//! The signature also covers the original file name, so one release cannot be passed off as
//! another. Renaming the file does no harm, because verification reconstructs the original name
//! from the archive's top-level directory.

use std::fs::{File, Permissions};
use std::io::{Read, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use flate2::read::{GzDecoder, MultiGzDecoder};
use self_update::{Extract, VerifyingKey};

use ringfort_base::compressed::{GZIP_LAYERS_MAX, GZIP_MAGIC};
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::{compressed, release};
use ringfort_runtime::program::TARGET;
use ringfort_runtime::signature::{self, SignatureStatus};

/// The size of the file name field at the start of a tar header.
const TAR_NAME_FIELD_BYTES: usize = 100;
/// The size limit of the unpacked archive, about ten times the size of the program.
const UNPACKED_BYTES_MAX: u64 = 1 << 30;
const NOT_A_RELEASE_MESSAGE: &str = "this file is no release of Ringfort";

/// Why a release file is refused.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error(
        "this machine trusts no key for releases; name the vendor's public key in `update_keys`"
    )]
    NoTrustedKey,
    #[error("the file cannot be read: {0}")]
    Unreadable(#[source] io::Error),
    #[error(
        "this file was unpacked on its way, which took its signature: some browsers do that; download it again \
         with \"Save link as\", or with another browser"
    )]
    Decompressed,
    #[error("{NOT_A_RELEASE_MESSAGE}")]
    NotARelease,
    /// The file is in a recognised format other than gzip.
    #[error("{NOT_A_RELEASE_MESSAGE}: {advice}")]
    OtherFormat { advice: String },
    #[error("this file is not whole: its end is missing; download or copy it again")]
    Truncated,
    #[error("this file is damaged; download or copy it again")]
    Damaged(#[source] io::Error),
    #[error("{name} is for another kind of machine; here the name ends in {TARGET}")]
    OtherTarget { name: String },
    #[error("release {version} is not taken: its signature is of no key that this machine trusts")]
    Untrusted { version: String },
    #[error(
        "release {version} is not taken: it is not signed, or it was unpacked and packed again, which removes \
         the signature; use the vendor's own file"
    )]
    Unsigned { version: String },
    #[error("release {version} is not taken: {source}")]
    Unverifiable { version: String, source: io::Error },
    #[error("the release could not be unpacked: {0}")]
    Unpack(#[source] io::Error),
    /// `release` is the file's version, and `expected` is the version that was offered.
    #[error("the file is release {release}, but it was offered as {expected}")]
    VersionMismatch { release: String, expected: String },
}

/// Removes gzip layers that were added in transit. The innermost layer stays, because it carries
/// the signature. Fails only on disk errors; a malformed file is left for [`unpack`] to report.
pub fn strip_outer_gzip(upload: &Path) -> io::Result<()> {
    let inner_path = upload.with_extension("inner");
    for _ in 1..GZIP_LAYERS_MAX {
        let open_decompressed = || {
            File::open(upload).map(|file| MultiGzDecoder::new(file).take(RELEASE_FILE_BYTES_MAX))
        };
        if !compressed::read_head(open_decompressed()?)
            .is_ok_and(|first_bytes| first_bytes.starts_with(GZIP_MAGIC))
        {
            break;
        }
        match io::copy(&mut open_decompressed()?, &mut File::create(&inner_path)?) {
            Err(error) if error.raw_os_error().is_some() => return Err(error),
            Ok(_) | Err(_) => fs::rename(&inner_path, upload)?,
        }
    }
    Ok(())
}

/// Renames `upload` to `ringfort-RELEASE-TARGET.tar.gz` in `directory`, verifies its signature, and
/// extracts the executable into the same directory. Returns the release's version.
pub fn unpack(
    directory: &Path,
    upload: &Path,
    keys: &[VerifyingKey],
) -> Result<String, ReleaseError> {
    if keys.is_empty() {
        return Err(ReleaseError::NoTrustedKey);
    }

    let top_dir_name = read_top_directory_name(upload)?;
    let version = parse_release_version(&top_dir_name)?;
    let file_name = format!("{top_dir_name}.tar.gz");
    let path = directory.join(&file_name);
    fs::rename(upload, &path).map_err(ReleaseError::Unpack)?;
    check_signature(&path, &file_name, keys, &version)?;

    let extract_result = Extract::from_source(&path)
        .extract_file(directory, Path::new(&top_dir_name).join("ringfort"));
    extract_result.map_err(|error| ReleaseError::Unpack(io::Error::other(error)))?;

    let program_path = directory.join("ringfort");
    fs::rename(
        directory.join(&top_dir_name).join("ringfort"),
        &program_path,
    )
    .map_err(ReleaseError::Unpack)?;
    fs::remove_dir(directory.join(&top_dir_name)).map_err(ReleaseError::Unpack)?;
    fs::set_permissions(&program_path, Permissions::from_mode(0o700))
        .map_err(ReleaseError::Unpack)?;

    for path in [&path, &program_path, &directory.to_owned()] {
        File::open(path)
            .and_then(|file| file.sync_all())
            .map_err(ReleaseError::Unpack)?;
    }
    Ok(version)
}

fn check_signature(
    path: &Path,
    file_name: &str,
    keys: &[VerifyingKey],
    version: &str,
) -> Result<(), ReleaseError> {
    let version = version.to_owned();
    match File::open(path).and_then(|file| signature::verify(file, keys, file_name.as_bytes())) {
        Ok(SignatureStatus::Trusted) => Ok(()),
        Ok(SignatureStatus::Untrusted) => Err(ReleaseError::Untrusted { version }),
        Ok(SignatureStatus::Missing) => Err(ReleaseError::Unsigned { version }),
        Err(source) => Err(ReleaseError::Unverifiable { version, source }),
    }
}

/// Returns the name of the archive's top-level directory, taken from the first tar entry. Reads the
/// whole archive to check that it is intact.
fn read_top_directory_name(path: &Path) -> Result<String, ReleaseError> {
    let mut file = File::open(path).map_err(ReleaseError::Unreadable)?;
    let first_bytes = compressed::read_head(&file).map_err(ReleaseError::Unreadable)?;
    if !first_bytes.starts_with(GZIP_MAGIC) {
        return Err(if compressed::is_tar(&first_bytes) {
            ReleaseError::Decompressed
        } else if let Some(advice) = compressed::unpack_advice(&first_bytes) {
            ReleaseError::OtherFormat { advice }
        } else {
            ReleaseError::NotARelease
        });
    }

    file.rewind().map_err(ReleaseError::Unreadable)?;
    let mut tar_stream = GzDecoder::new(file);
    let to_release_error = |error: io::Error| {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            ReleaseError::Truncated
        } else {
            ReleaseError::Damaged(error)
        }
    };
    let mut name_field = [0; TAR_NAME_FIELD_BYTES];
    tar_stream
        .read_exact(&mut name_field)
        .map_err(to_release_error)?;
    let bytes_after_name = io::copy(
        &mut (&mut tar_stream).take(UNPACKED_BYTES_MAX),
        &mut io::sink(),
    )
    .map_err(to_release_error)?;

    let name = name_field
        .split(|byte| *byte == 0)
        .next()
        .unwrap_or_default();
    let name = std::str::from_utf8(name)
        .ok()
        .and_then(|name| name.split('/').next())
        .unwrap_or_default();
    let is_release_name =
        name.starts_with("ringfort-") && name.bytes().all(|byte| byte.is_ascii_graphic());
    if is_release_name && bytes_after_name < UNPACKED_BYTES_MAX {
        Ok(name.to_owned())
    } else {
        Err(ReleaseError::NotARelease)
    }
}

/// Extracts RELEASE from `ringfort-RELEASE-TARGET`. Fails if TARGET is not the platform of this
/// build.
fn parse_release_version(name: &str) -> Result<String, ReleaseError> {
    let version_and_target = name.trim_start_matches("ringfort-");
    let Some(version) = version_and_target
        .strip_suffix(TARGET)
        .and_then(|prefix| prefix.strip_suffix('-'))
    else {
        return Err(ReleaseError::OtherTarget {
            name: name.to_owned(),
        });
    };
    if release::is_valid(version) {
        Ok(version.to_owned())
    } else {
        Err(ReleaseError::NotARelease)
    }
}

#[cfg(test)]
mod tests;
