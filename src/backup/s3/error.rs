//! Turns an error response of S3 into a message with its cause. The server's message is never
//! quoted, for two reasons. It may contain the signed request. And quoting it would let an admin
//! read any server's responses, by pointing the S3 URL at that server.

use std::fmt;
use std::time::UNIX_EPOCH;

use hyper::http::response::Parts;
use hyper::{StatusCode, header};
use serde::Deserialize;

use super::client::header_text;
use ringfort_base::{time, units};
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::error::NodeError;

/// If S3 rejects a request and its clock differs from the cluster's by more than this, the error
/// message blames the clock skew. The error code alone does not identify skew, because some servers
/// report it as an expired or denied request. Servers tolerate a skew of up to 15 minutes.
const CLOCK_SKEW_THRESHOLD_MS: u64 = 5 * 60_000;
const IDENTIFIER_BYTES_MAX: usize = 64;

/// Why a request to S3 failed.
#[derive(Debug, Clone, Default, thiserror::Error)]
#[error("{text}")]
pub struct S3Error {
    pub text: String,
    /// Whether the same request may succeed later.
    pub is_transient: bool,
    /// Whether the object or upload does not exist.
    pub is_not_found: bool,
    /// Whether S3 denied access, and its response shows no more specific cause.
    pub is_denied: bool,
    /// Whether S3 rejected the request for an unrecognized reason. False if access was denied.
    is_unexplained_rejection: bool,
    /// The response's status and error code. Empty if there was no error response.
    status_and_code: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ErrorBody {
    code: String,
    region: String,
}

impl From<S3Error> for NodeError {
    fn from(error: S3Error) -> Self {
        Self::S3(error.text)
    }
}

/// Returns `text` if it is a short identifier, and so safe to quote in a message.
fn safe_identifier(text: &str) -> Option<&str> {
    let has_only_safe_characters = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    (has_only_safe_characters && (1..=IDENTIFIER_BYTES_MAX).contains(&text.len())).then_some(text)
}

impl S3Error {
    pub fn permanent(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            ..Self::default()
        }
    }

    pub fn transient(text: impl Into<String>) -> Self {
        Self {
            is_transient: true,
            ..Self::permanent(text)
        }
    }

    pub fn connection_failed(reason: impl fmt::Display) -> Self {
        Self::transient(format!(
            "the connection to S3 failed: {}",
            mark_private(&reason.to_string())
        ))
    }

    pub fn unexpected_response() -> Self {
        Self::permanent(
            "the response is not that of an S3 bucket; `backup_s3_url` must name the bucket, as \
             https://HOST/BUCKET does",
        )
    }

    /// Returns a copy of this error with a more specific `cause` in its message.
    pub fn with_cause(&self, cause: impl fmt::Display) -> Self {
        Self {
            text: format!("S3 responds with {}: {cause}", self.status_and_code),
            ..self.clone()
        }
    }

    /// Explains a listing that failed with "not found". This happens if the server takes the
    /// bucket's name from the host name, and the URL also has a path. The server then treats the
    /// path as the name of an object, which does not exist.
    pub fn explain_listing(self) -> Self {
        if !self.is_not_found {
            return self;
        }
        self.with_cause(
            "`backup_s3_url` names a file, not a bucket; if the bucket is in the host name, move the URL's path to \
             `backup_s3_folder`",
        )
    }

    /// If access was denied, names the required `permission` in the message.
    pub fn explain_denial(&self, permission: &str) -> Self {
        if !self.is_denied {
            return self.clone();
        }
        self.with_cause(format_args!(
            "access is denied; check that the key has `{permission}`"
        ))
    }

    /// Explains why an object version could not be deleted. If S3 Object Lock protects the version,
    /// Amazon responds with 403 (denied) and MinIO with 400 (rejected).
    pub fn explain_version_deletion(self) -> Self {
        if self.is_denied {
            self.with_cause(
                "the key lacks `s3:DeleteObjectVersion`, or Object Lock protects the version",
            )
        } else if self.is_unexplained_rejection {
            self.with_cause("it refuses to delete the version, as it does under Object Lock")
        } else {
            self
        }
    }

    /// Explains the failure of a request for server-side encryption.
    pub fn explain_encrypted_upload(self) -> Self {
        if !self.is_unexplained_rejection {
            return self;
        }
        self.with_cause("it refuses the server-side encryption; check `backup_s3_encryption` and `backup_s3_kms_key`")
    }

    /// Explains an error response. `region` and `now_ms` are the values that the request was signed
    /// with.
    pub(super) fn from_response(
        response_head: &Parts,
        error_body: &ErrorBody,
        region: &str,
        now_ms: u64,
    ) -> Self {
        let status = response_head.status;
        let code = safe_identifier(&error_body.code).unwrap_or_default();
        let other_region = safe_identifier(&error_body.region)
            .or_else(|| {
                safe_identifier(header_text(&response_head.headers, "x-amz-bucket-region")?)
            })
            .filter(|it| *it != region);

        let server_date = header_text(&response_head.headers, header::DATE.as_str())
            .and_then(|text| httpdate::parse_http_date(text).ok());
        let server_time_ms = server_date
            .and_then(|date| date.duration_since(UNIX_EPOCH).ok())
            .map_or(now_ms, time::millis);
        let skew_ms = server_time_ms.abs_diff(now_ms);

        let mut error = Self {
            is_not_found: matches!(code, "NoSuchKey" | "NoSuchVersion" | "NoSuchUpload"),
            status_and_code: format!("{} {code}", status.as_u16()).trim_end().to_owned(),
            ..Self::default()
        };
        let cause = match (code, status.as_u16(), other_region) {
            ("InvalidAccessKeyId", ..) => "it does not know the access key; check `backup_s3_access_key`".to_owned(),
            ("NoSuchBucket", ..) => "there is no such bucket; create it, or check `backup_s3_url`".to_owned(),
            ("NoSuchKey" | "NoSuchVersion", ..) => "the file is no longer there".to_owned(),
            ("InvalidObjectState", ..) => {
                "the file is in archive storage; retrieve it at the provider first, which can take hours".to_owned()
            }
            ("EntityTooLarge", ..) | (_, 413, _) => "the request is too large for the server or for a proxy before \
                 it; raise the size limit there (`client_max_body_size` in nginx) above a backup's part, which has \
                 8 MiB or more"
                .to_owned(),
            ("NoSuchUpload", ..) => "the upload was aborted at the server".to_owned(),
            ("QuotaExceeded" | "XMinioAdminBucketQuotaExceeded" | "XMinioStorageFull", ..) | (_, 507, _) => {
                "the bucket is full; raise its quota, or delete old backups there".to_owned()
            }
            ("SignatureDoesNotMatch", _, None) => "the secret key is wrong; check `backup_s3_secret`".to_owned(),
            ("RequestTimeout" | "BadDigest" | "IncompleteBody", ..) | (_, 408 | 429, _) | ("SlowDown", ..) => {
                error.is_transient = true;
                "it is overloaded, or the connection is unreliable".to_owned()
            }
            (_, 400 | 401 | 403, _) if skew_ms > CLOCK_SKEW_THRESHOLD_MS || code == "RequestTimeTooSkewed" => {
                let direction = if server_time_ms > now_ms { "behind" } else { "ahead of" };
                // Round to the nearest minute, because the `Date` header drops the fraction of a
                // second.
                let skew = units::duration((skew_ms + 30_000) / 60_000 * 60);
                format!("the cluster's clock is {skew} {direction} that of S3; set the clocks")
            }
            (_, 301 | 307 | 400 | 403, Some(bucket_region)) => {
                format!("the bucket is in the region `{bucket_region}`; check `backup_s3_region` and `backup_s3_url`")
            }
            ("AuthorizationQueryParametersError" | "AuthorizationHeaderMalformed" | "InvalidRegion", ..) => {
                "it rejects the region; check `backup_s3_region`".to_owned()
            }
            (_, 300..400, _) => "it redirects to another address; put that one into `backup_s3_url`".to_owned(),
            // S3 always includes an error code when it denies a request. This response has none, so
            // it did not come from S3.
            ("", 401 | 403, _) => {
                "the response is not that of S3; check whether a proxy or web filter blocks the address".to_owned()
            }
            (_, 401 | 403, _) => {
                error.is_denied = true;
                "access is denied; the key lacks a permission, or the bucket is full".to_owned()
            }
            (_, 200 | 500.., _) if status != StatusCode::NOT_IMPLEMENTED => {
                error.is_transient = true;
                "it has failed or is full; see the log of that server".to_owned()
            }
            _ => {
                error.is_unexplained_rejection = true;
                "it refuses the request; check `backup_s3_url`".to_owned()
            }
        };
        error.with_cause(cause)
    }
}
