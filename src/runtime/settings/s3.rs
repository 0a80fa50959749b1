//! The settings for backups to S3.

use ringfort_base::checksum;
use ringfort_config::Config;
use ringfort_proto::control::settings::{S3_SECRET, S3_URL, Settings};
use ringfort_proto::secret::Secret;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Folder {
    /// The URL of the bucket, without a final `/`.
    pub url: String,
    /// The key prefix of the backup folder. It is either empty or ends with `/`.
    pub prefix: String,
    pub region: String,
    pub access_key: Option<String>,
    pub secret: Option<Secret>,
    /// The server-side encryption method for uploads, such as `aws:kms`.
    pub encryption: Option<String>,
    pub kms_key: Option<String>,
}

impl S3Folder {
    pub(super) fn from_config(config: &Config, cluster_settings: &Settings) -> Option<Self> {
        let folder = config
            .non_empty_value("backup_s3_folder")
            .unwrap_or_default();
        let kms_key = config.non_empty_value("backup_s3_kms_key");
        // S3 refuses a KMS key without an encryption method.
        let encryption = config
            .non_empty_value("backup_s3_encryption")
            .or_else(|| kms_key.as_ref().map(|_| "aws:kms".to_owned()));

        Some(Self {
            url: config
                .non_empty_value(S3_URL)?
                .trim_end_matches('/')
                .to_owned(),
            prefix: folder
                .split('/')
                .filter(|segment| !segment.is_empty())
                .flat_map(|segment| [segment, "/"])
                .collect(),
            region: config
                .non_empty_value("backup_s3_region")
                .unwrap_or_default(),
            access_key: config.non_empty_value("backup_s3_access_key"),
            secret: cluster_settings.get(S3_SECRET).cloned(),
            encryption,
            kms_key,
        })
    }

    pub fn has_credentials(&self) -> bool {
        self.access_key.is_some() && self.secret.is_some()
    }

    /// Hashes the location and the credentials, so that machines can compare their S3 settings. The
    /// hash depends on the secret, so only other nodes of the cluster may see it.
    pub fn fingerprint(&self) -> u64 {
        let access_key = self.access_key.as_deref().unwrap_or_default();
        let secret = self.secret.as_ref().map_or("", Secret::reveal);
        checksum::sha256_u64(
            &[[&self.url, &self.prefix, &self.region, access_key, secret]
                .join("\n")
                .as_bytes()],
        )
    }
}
