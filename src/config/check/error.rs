//! The reasons for which a configuration value is refused.

use tracing_subscriber::filter;

use crate::disk_share::ParseDiskShareError;
use crate::s3_encryption::S3_ENCRYPTION_METHODS;
use ringfort_base::limits::{CONNECTIONS_MAX, NODE_WEIGHT_MAX};
use ringfort_base::listen::ParseListenError;
use ringfort_base::proxy::ParseProxyError;
use ringfort_base::redact;
use ringfort_base::size::{ParseLimitError, ParseSizeError};
use ringfort_base::units::ParseDurationError;
use ringfort_proto::access::fleet::InvalidSiteName;
use ringfort_proto::control::sign_on::InvalidGrant;
use ringfort_proto::hub::address::AddressError;
use ringfort_proto::hub::window::WindowError;
use ringfort_proto::kv::key::KeyError;

/// What is wrong with a value and, where possible, what to write instead. A message may quote a
/// value that contains a password, so show only the text from [`Self::redacted`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error(transparent)]
    Listen(#[from] ParseListenError),
    #[error(transparent)]
    Size(#[from] ParseSizeError),
    #[error(transparent)]
    Limit(#[from] ParseLimitError),
    #[error(transparent)]
    Duration(#[from] ParseDurationError),
    #[error(transparent)]
    DiskShare(#[from] ParseDiskShareError),
    #[error(transparent)]
    Bucket(#[from] KeyError),
    #[error(transparent)]
    Proxy(#[from] ParseProxyError),
    #[error(transparent)]
    SiteName(#[from] InvalidSiteName),
    #[error(transparent)]
    Grant(#[from] InvalidGrant),
    #[error(transparent)]
    HubUrl(#[from] AddressError),
    #[error(transparent)]
    UpdateWindow(#[from] WindowError),
    #[error("`{value}` is not ADDRESS:PORT, such as 0.0.0.0:7400, and not `none`")]
    PeerListen { value: String },
    #[error(
        "`{value}` is not HOST or HOST:PORT, with [brackets] around an IPv6 address and its port"
    )]
    Advertise { value: String },
    #[error("`{item}` is not HOST:PORT, such as erp.example:443")]
    HostAndPort { item: String },
    #[error("`{item}` is not HOST, HOST:PORT or .DOMAIN, such as .site.example")]
    HostOrDomain { item: String },
    #[error("`{value}` is not a number from 512 to 16384")]
    TlsRecordBytes { value: String },
    #[error(
        "`{item}` is not an origin; write SCHEME://HOST or SCHEME://HOST:PORT, such as \
         https://panel.example, without a wildcard, a default port or a slash at the end"
    )]
    Origin { item: String },
    #[error("`{value}` is neither a port from 1 to 65535 nor `any`")]
    WebPort { value: String },
    #[error("write https://HOST or https://HOST:PORT, without a default port")]
    WebUrl,
    #[error("its path may have only letters, digits and / - _ . ~")]
    WebUrlPath,
    #[error("`{item}` is not an IP address")]
    IpAddress { item: String },
    #[error("`{value}` is neither auto nor manual")]
    LayoutCommit { value: String },
    #[error("`{value}` is not a number from 0 to {NODE_WEIGHT_MAX}")]
    Weight { value: String },
    #[error("`{value}` is not a number from 1 to {CONNECTIONS_MAX}")]
    Connections { value: String },
    #[error("`{item}` is not a level; write error, warn, info, debug, trace, or TARGET=LEVEL")]
    LogLevel { item: String },
    #[error("`{value}` is not understood: {source}")]
    LogFilter {
        value: String,
        source: filter::ParseError,
    },
    #[error("`{url}` has port 0, which is none; write a port from 1 to 65535, such as 7480")]
    PortZero { url: String },
    #[error("must be a path")]
    Path,
    #[error("only a shell knows what `~` means; write the whole path")]
    Tilde,
    #[error("`{value}` is no address that begins with https:// or http://")]
    Url { value: String },
    #[error("`{value}` is not `ask`, `always` or `never`")]
    BundleConsent { value: String },
    #[error("`{value}` is not between 5s and 1d")]
    CheckInInterval { value: String },
    #[error(
        "write it as smtps://HOST, smtp://HOST or smtp+plain://HOST, and the user in `mail_user`"
    )]
    MailRelay,
    #[error("write it as tls://HOST:6514 or tcp://HOST:514; UDP could lose entries")]
    SyslogUrl,
    #[error(
        "give only the issuer, such as https://login.example/realms/site, without /.well-known"
    )]
    OidcIssuer,
    #[error("`{value}` is neither true nor false")]
    Bool { value: String },
    #[error("is no public key as age-keygen prints it; copy it whole, from age1 on")]
    PublicKey,
    #[error("give one or more keys, and either all or none of them post-quantum")]
    BackupKeys,
    #[error("write it as https://HOST/BUCKET or https://BUCKET.HOST, without a login")]
    S3Url,
    #[error("must end with the bucket; put the rest into `backup_s3_folder`")]
    S3UrlPath,
    #[error("must be a path such as sites/north, with up to 512 of A-Z a-z 0-9 . _ - /")]
    S3Folder,
    #[error("must be one word of up to 256 ASCII characters, without /")]
    S3RegionOrKeyId,
    #[error("must be one of {}", S3_ENCRYPTION_METHODS.join(", "))]
    S3Encryption,
    #[error("must be the id or the ARN of a key, without spaces")]
    S3KmsKey,
    #[error("must be ten minutes at least")]
    BackupInterval,
    #[error("must be from 1s to 1h, or off")]
    IncrementInterval,
    #[error("`{value}` is neither a time from 1h on, such as 30d, nor a number from 1 on")]
    BackupRetention { value: String },
    #[error("must have at most 63 characters A-Z a-z 0-9 . _ -")]
    Name,
    #[error("must not be a number: nodes have numbers already")]
    NumericName,
    #[error("must name at least one address, such as https://0.0.0.0:7480")]
    NoListener,
    #[error("has `{item}`, which is no host name and no address; write it as a.example,10.0.0.5")]
    HostName { item: String },
    #[error("may have 16 names and addresses")]
    TooManyClusterNames,
    #[error("has `{item}`, which is no host name and no address of a machine")]
    CertificateName { item: String },
    #[error("has `{item}`; write ALARM=ADDRESS for each recipient, or *=ADDRESS for all alarms")]
    AlarmRecipient { item: String },
    #[error("must be length or lines")]
    SyslogFraming,
    #[error("must be a whole number")]
    Number,
}

impl ValueError {
    /// The message, with passwords and signatures removed from the URLs in it.
    pub(crate) fn redacted(&self) -> String {
        redact::without_credentials(&self.to_string())
    }
}
