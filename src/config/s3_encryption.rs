//! The methods with which an S3 server may encrypt backups.

/// The valid values of `backup_s3_encryption`, spelled as in the header
/// `x-amz-server-side-encryption`.
pub const S3_ENCRYPTION_METHODS: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];
