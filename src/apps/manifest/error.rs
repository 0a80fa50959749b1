//! The errors from parsing and validating `app.toml`, the app's manifest.

use std::io;

use toml_edit::TomlError;

use super::{FILE_BYTES_MAX, FILE_NAME, NAME_RULE};
use ringfort_base::message::{cause, without_outcome};

/// An error from any subsystem that validates an entry of the manifest.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A file could not be decoded as text.
#[derive(Debug, thiserror::Error)]
#[error("{file}: {}; save it as UTF-8 text", cause(.source))]
pub struct TextError {
    pub file: String,
    pub source: io::Error,
}

/// Why a manifest is invalid, and at which line. Lines count from 1.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("{FILE_NAME} has more than {} KiB", FILE_BYTES_MAX >> 10)]
    TooLarge,
    #[error(transparent)]
    NotText(#[from] TextError),
    #[error("{FILE_NAME}:{line}: {}", .source.message())]
    Syntax { line: usize, source: Box<TomlError> },
    /// A syntax error in a line that has no-break spaces or typographic quotes. Such characters
    /// usually come from text that was pasted from a word processor.
    #[error(
        "{FILE_NAME}:{line}: {}; this line has a no-break space or typographic quotes",
        .source.message()
    )]
    PastedCharacters { line: usize, source: Box<TomlError> },
    /// An entry is invalid. `path` is its dotted TOML key, such as `tasks.nightly.call`.
    #[error("{FILE_NAME}:{line}: {path}: {}", without_outcome(.source))]
    InvalidEntry {
        line: usize,
        path: String,
        source: BoxError,
    },
}

/// Why an entry of the manifest is invalid. If a message begins with a field name, such as
/// `bucket:`, the error is reported at that field's line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("{NAME_RULE}")]
    InvalidName,
    #[error("an app has at most {max}")]
    TooManyEntries { max: usize },
    #[error("declare the bucket too: [buckets.{bucket}]")]
    UndeclaredBucket { bucket: String },
    #[error("the package lacks {file}")]
    MissingFile { file: String },
    #[error("objects and `app:` need code")]
    MissingCode,
    #[error("a class is named like its export, with letters, digits and _")]
    InvalidClassName,
    #[error("an app has at most 16 classes")]
    TooManyClasses,
    #[error("bucket: a name has 1 to 63 of a-z 0-9 . _ -")]
    InvalidClassBucketName,
    #[error("bucket: a class needs a bucket of its own")]
    SharedClassBucket,
    #[error("bucket: its kind must be `strong`")]
    ClassBucketNotStrong,
    #[error("bucket: the indexes `due` and `alarms` belong to the class")]
    ReservedIndexName,
    #[error("format: the first is 1")]
    ZeroFormatVersion,
    #[error("a bucket of another kind has this name")]
    QueueNameTaken,
    #[error("to: write app:EXPORT")]
    InvalidWorkerTarget,
    #[error("dead: write app:EXPORT")]
    InvalidDeadJobTarget,
    #[error("missing field `to`")]
    NoWorkerTarget,
    #[error("at_once: give 1 to 64")]
    ConcurrencyOutOfRange,
    #[error("at_once: all queues together have at most 256")]
    TotalConcurrencyTooHigh,
    #[error("timeout: give 1s to 24h")]
    InvalidTimeout,
    #[error("give a size of at most 1MiB, such as \"256KiB\"")]
    InvalidBodyLimit,
    #[error("begin the file with a line such as name = \"metering\"")]
    NoAppName,
    #[error("give one such as \"1.0.0\", of at most 64 letters, digits and . + - _")]
    InvalidVersion,
    #[error("name a file below the app's directory, such as \"keys/factory.pem\"")]
    FileOutsideAppDirectory,
    #[error("a package reaches every site, so it holds no secret; set it at the site")]
    SecretInPackage,
    #[error("missing field `bucket`")]
    NoSourceBucket,
    #[error("write app:EXPORT, or a URL")]
    InvalidTaskCall,
    #[error("write one line of at most 500 bytes")]
    InvalidAlarmText,
}
