//! The methods with which an S3 server may encrypt backups.

/// The values of `backup_s3_encryption`, as the header `x-amz-server-side-encryption` takes them.
pub const S3_ENCRYPTION_METHODS: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];
