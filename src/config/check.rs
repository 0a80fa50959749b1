//! Validates configuration values.

use std::net::{IpAddr, SocketAddr};

use ringfort_base::address;
use ringfort_base::limits::CONNECTIONS_MAX;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::disk_share::DiskShare;
use crate::s3_encryption::S3_ENCRYPTION_METHODS;
use ringfort_base::limits::NODE_WEIGHT_MAX;
use ringfort_base::listen::Listen;
use ringfort_base::proxy::{self, Proxy};
use ringfort_base::{listen, units};
use ringfort_proto::cluster::address::is_host_and_port;
use ringfort_proto::hub::Consent;
use ringfort_proto::hub::address::HubAddress;
use ringfort_proto::hub::window::Window;

mod error;

pub(super) use error::ValueError;

pub(super) fn check_peer_listen(value: &str) -> Result<(), ValueError> {
    let is_valid = value == "none" || value.parse::<SocketAddr>().is_ok();
    is_valid
        .then_some(())
        .ok_or_else(|| ValueError::PeerListen {
            value: value.into(),
        })
}

pub(super) fn check_advertised_addresses(value: &str) -> Result<(), ValueError> {
    let is_valid = |item: &str| is_host_and_port(&listen::with_port(item, 1));
    list_items(value)
        .all(is_valid)
        .then_some(())
        .ok_or_else(|| ValueError::Advertise {
            value: value.into(),
        })
}

pub(super) fn check_outbound_allowlist(value: &str) -> Result<(), ValueError> {
    match list_items(value).find(|item| !is_host_and_port(item)) {
        Some(item) => Err(ValueError::HostAndPort { item: item.into() }),
        None => Ok(()),
    }
}

pub(super) fn check_proxy(value: &str) -> Result<(), ValueError> {
    if !value.is_empty() {
        value.parse::<Proxy>()?;
    }
    Ok(())
}

pub(super) fn check_proxy_bypass(value: &str) -> Result<(), ValueError> {
    match list_items(value)
        .find(|item| !proxy::is_host(item) && proxy::host_and_port(item).is_none())
    {
        Some(item) => Err(ValueError::HostOrDomain { item: item.into() }),
        None => Ok(()),
    }
}

/// Accepts 512 to 16,384 bytes. The minimum is the smallest TLS record size that a client can
/// request (RFC 6066 §4). The maximum is the limit of TLS.
pub(super) fn check_tls_record_bytes(value: &str) -> Result<(), ValueError> {
    let is_valid = value
        .parse::<usize>()
        .is_ok_and(|bytes| (512..=16_384).contains(&bytes));
    is_valid
        .then_some(())
        .ok_or_else(|| ValueError::TlsRecordBytes {
            value: value.into(),
        })
}

pub(super) fn check_token_write_limit(value: &str) -> Result<(), ValueError> {
    ringfort_base::size::parse_limit(value)?;
    Ok(())
}

pub(super) fn check_origins(value: &str) -> Result<(), ValueError> {
    match list_items(value).find(|item| !is_origin(&item.to_ascii_lowercase())) {
        Some(item) => Err(ValueError::Origin { item: item.into() }),
        None => Ok(()),
    }
}

pub(super) fn check_web_port(value: &str) -> Result<(), ValueError> {
    let is_valid = ["", "any"].contains(&value) || value.parse::<u16>().is_ok_and(|port| port > 0);
    is_valid.then_some(()).ok_or_else(|| ValueError::WebPort {
        value: value.into(),
    })
}

pub(super) fn check_web_url(value: &str) -> Result<(), ValueError> {
    let origin = value
        .strip_suffix('/')
        .unwrap_or(value)
        .to_ascii_lowercase();
    let is_http = address::is_http(&origin);
    let has_safe_characters = origin
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b":/.-_[]".contains(&byte));
    (value.is_empty() || (is_http && has_safe_characters && is_origin(&origin)))
        .then_some(())
        .ok_or(ValueError::WebUrl)
}

/// Like [`check_web_url`], but allows a path, because a proxy may serve the console under a path
/// prefix.
pub(super) fn check_web_console_url(value: &str) -> Result<(), ValueError> {
    let path_start = value
        .match_indices('/')
        .nth(2)
        .map_or(value.len(), |(index, _)| index);
    let (origin, path) = value.split_at(path_start);

    if !path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte))
    {
        return Err(ValueError::WebUrlPath);
    }
    check_web_url(origin)
}

pub(super) fn check_web_proxies(value: &str) -> Result<(), ValueError> {
    match list_items(value).find(|item| item.parse::<IpAddr>().is_err()) {
        Some(item) => Err(ValueError::IpAddress { item: item.into() }),
        None => Ok(()),
    }
}

/// Whether a browser would send exactly `text` in the `Origin` header. An origin that is spelled
/// differently would never match a request.
fn is_origin(text: &str) -> bool {
    let Ok(uri) = text.parse::<http::Uri>() else {
        return false;
    };
    let (Some(scheme), Some(host)) = (uri.scheme_str(), uri.host()) else {
        return false;
    };

    let port = uri
        .port_u16()
        .filter(|port| !matches!((scheme, port), ("http", 80) | ("https", 443)));
    let port_suffix = port.map(|port| format!(":{port}")).unwrap_or_default();
    !host.is_empty() && !host.contains('*') && text == format!("{scheme}://{host}{port_suffix}")
}

/// Checks the setting that decides whether partitions move without an operator's approval.
pub(super) fn check_layout_commit(value: &str) -> Result<(), ValueError> {
    let is_valid = ["", "auto", "manual"].contains(&value);
    is_valid
        .then_some(())
        .ok_or_else(|| ValueError::LayoutCommit {
            value: value.into(),
        })
}

pub(super) fn check_weight(value: &str) -> Result<(), ValueError> {
    let is_valid = value
        .parse::<u32>()
        .is_ok_and(|weight| weight <= NODE_WEIGHT_MAX);
    is_valid.then_some(()).ok_or_else(|| ValueError::Weight {
        value: value.into(),
    })
}

pub(super) fn check_connection_limit(value: &str) -> Result<(), ValueError> {
    let is_valid = value.is_empty()
        || value
            .parse()
            .is_ok_and(|count| (1..=CONNECTIONS_MAX).contains(&count));
    is_valid
        .then_some(())
        .ok_or_else(|| ValueError::Connections {
            value: value.into(),
        })
}

/// Accepts a log filter such as `warn,ringfort::http=debug`. An item without `=` must be a level.
/// Without that rule, `EnvFilter` would treat a typo such as `inof` as a target name, and mute all
/// other targets.
pub(super) fn check_log_filter(value: &str) -> Result<(), ValueError> {
    let is_level = |item: &str| item.parse::<LevelFilter>().is_ok();
    match list_items(value).find(|item| !item.contains('=') && !is_level(item)) {
        Some(item) => Err(ValueError::LogLevel { item: item.into() }),
        None => EnvFilter::try_new(value)
            .map(|_| ())
            .map_err(|source| ValueError::LogFilter {
                value: value.into(),
                source,
            }),
    }
}

/// Refuses port 0, because clients must know the port. This check applies only to the configuration
/// file. A flag or an environment variable may still give port 0, to let the system choose a port.
pub(super) fn check_nonzero_ports(value: &str) -> Result<(), ValueError> {
    match list_items(value)
        .find(|url| Listen::parse(url).is_ok_and(|listen| listen.address.port() == 0))
    {
        Some(url) => Err(ValueError::PortZero { url: url.into() }),
        None => Ok(()),
    }
}

pub(super) fn check_path(value: &str) -> Result<(), ValueError> {
    if value.is_empty() {
        Err(ValueError::Path)
    } else {
        check_path_or_empty(value)
    }
}

pub(super) fn check_path_or_empty(value: &str) -> Result<(), ValueError> {
    if value == "~" || value.starts_with("~/") {
        return Err(ValueError::Tilde);
    }
    if value.contains('\0') {
        Err(ValueError::Path)
    } else {
        Ok(())
    }
}

pub(super) fn check_url_or_empty(value: &str) -> Result<(), ValueError> {
    let after_scheme = value
        .split_once("://")
        .filter(|(scheme, _)| ["http", "https"].contains(scheme))
        .map(|(_, rest)| rest);
    let is_valid = value.is_empty()
        || after_scheme.is_some_and(|rest| !rest.is_empty() && !rest.starts_with('/'));
    is_valid.then_some(()).ok_or_else(|| ValueError::Url {
        value: value.into(),
    })
}

pub(super) fn check_hub_url(value: &str) -> Result<(), ValueError> {
    if !value.is_empty() {
        HubAddress::parse(value)?;
    }
    Ok(())
}

/// Checks the setting that decides whether the vendor's requests for diagnostics bundles are
/// granted.
pub(super) fn check_bundle_consent(value: &str) -> Result<(), ValueError> {
    Consent::from_name(value)
        .map(drop)
        .ok_or_else(|| ValueError::BundleConsent {
            value: value.into(),
        })
}

pub(super) fn check_update_window(value: &str) -> Result<(), ValueError> {
    if !value.is_empty() {
        value.parse::<Window>()?;
    }
    Ok(())
}

pub(super) fn check_checkin_interval(value: &str) -> Result<(), ValueError> {
    let is_valid =
        value.is_empty() || (5_000..=86_400_000).contains(&units::parse_duration_ms(value)?);
    is_valid
        .then_some(())
        .ok_or_else(|| ValueError::CheckInInterval {
            value: value.into(),
        })
}

/// The URL scheme of a mail relay without TLS.
pub(crate) const PLAIN_RELAY_SCHEME: &str = "smtp+plain://";

pub(super) fn check_mail_relay(value: &str) -> Result<(), ValueError> {
    let is_valid = value.is_empty()
        || ["smtp://", "smtps://", PLAIN_RELAY_SCHEME]
            .iter()
            .any(|scheme| value.len() > scheme.len() && value.starts_with(scheme));
    let is_valid = is_valid && !value.contains('@');
    is_valid.then_some(()).ok_or(ValueError::MailRelay)
}

pub(super) fn check_syslog_url(value: &str) -> Result<(), ValueError> {
    let address = value
        .strip_prefix("tls://")
        .or_else(|| value.strip_prefix("tcp://"));
    let is_valid = value.is_empty() || address.and_then(proxy::host_and_port).is_some();
    is_valid.then_some(()).ok_or(ValueError::SyslogUrl)
}

pub(super) fn check_oidc_issuer(value: &str) -> Result<(), ValueError> {
    if value.contains(['@', '?', '#', ' ']) || value.contains("/.well-known/") {
        return Err(ValueError::OidcIssuer);
    }
    check_url_or_empty(value)
}

pub(super) fn check_bool(value: &str) -> Result<(), ValueError> {
    let is_valid = ["true", "false"].contains(&value);
    is_valid.then_some(()).ok_or_else(|| ValueError::Bool {
        value: value.into(),
    })
}

/// Accepts every value. The code that uses the setting reports an invalid value.
pub(super) fn accept_any_value(_value: &str) -> Result<(), ValueError> {
    Ok(())
}

/// Checks a public key for the `age` encryption format.
pub(super) fn check_age_key(value: &str) -> Result<(), ValueError> {
    let is_valid = value.is_empty() || value.trim().parse::<crate::age_key::AgeKey>().is_ok();
    is_valid.then_some(()).ok_or(ValueError::PublicKey)
}

pub(super) fn check_backup_keys(value: &str) -> Result<(), ValueError> {
    list_items(value).try_for_each(check_age_key)?;
    let keys: Vec<_> = list_items(value)
        .filter_map(|item| item.parse().ok())
        .collect();
    let is_valid = value.is_empty() || crate::age_key::encrypt(&keys, std::io::sink()).is_ok();
    is_valid.then_some(()).ok_or(ValueError::BackupKeys)
}

pub(super) fn check_s3_url(value: &str) -> Result<(), ValueError> {
    if value.is_empty() {
        return Ok(());
    }

    let is_http = address::is_http(value);
    let uri = match value.parse::<http::Uri>() {
        Ok(uri) if is_http && !value.contains(['@', '?', '#']) => uri,
        Ok(_) | Err(_) => return Err(ValueError::S3Url),
    };

    if uri.path().trim_matches('/').contains('/') {
        return Err(ValueError::S3UrlPath);
    }
    Ok(())
}

pub(super) fn check_s3_folder(value: &str) -> Result<(), ValueError> {
    let has_safe_characters = value
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    let is_valid = has_safe_characters
        && value.len() <= 512
        && !value
            .split('/')
            .any(|segment| segment == "." || segment == "..");
    is_valid.then_some(()).ok_or(ValueError::S3Folder)
}

/// Checks an S3 region or access key ID. Slashes are refused, because they separate the parts of
/// the `Credential` field in a signed request.
pub(super) fn check_s3_region_or_key_id(value: &str) -> Result<(), ValueError> {
    let is_valid = value.len() <= 256
        && value
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'/');
    is_valid.then_some(()).ok_or(ValueError::S3RegionOrKeyId)
}

pub(super) fn check_s3_encryption(value: &str) -> Result<(), ValueError> {
    let is_valid = value.is_empty() || S3_ENCRYPTION_METHODS.contains(&value);
    is_valid.then_some(()).ok_or(ValueError::S3Encryption)
}

pub(super) fn check_s3_kms_key(value: &str) -> Result<(), ValueError> {
    let is_valid = value.len() <= 2048 && value.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then_some(()).ok_or(ValueError::S3KmsKey)
}

pub(super) fn check_bucket_names(value: &str) -> Result<(), ValueError> {
    list_items(value).try_for_each(ringfort_proto::kv::key::check_bucket_name)?;
    Ok(())
}

pub(super) fn check_backup_interval(value: &str) -> Result<(), ValueError> {
    // Require at least ten minutes, because each machine checks only once a minute whether it
    // should create a backup.
    let is_valid = units::parse_duration_ms(value)? >= 600_000;
    is_valid.then_some(()).ok_or(ValueError::BackupInterval)
}

/// Checks the interval between incremental backups.
pub(super) fn check_increment_interval(value: &str) -> Result<(), ValueError> {
    let is_valid = value == "off" || (1000..=3_600_000).contains(&units::parse_duration_ms(value)?);
    is_valid.then_some(()).ok_or(ValueError::IncrementInterval)
}

pub(super) fn check_backup_retention(value: &str) -> Result<(), ValueError> {
    let is_valid = match value.parse::<usize>() {
        Ok(count) => count > 0,
        Err(_) => units::parse_duration_ms(value).is_ok_and(|span_ms| span_ms >= 3_600_000),
    };
    is_valid
        .then_some(())
        .ok_or_else(|| ValueError::BackupRetention {
            value: value.into(),
        })
}

pub(super) fn check_name(value: &str) -> Result<(), ValueError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if value.len() <= 63 && value.chars().all(is_allowed) {
        return Ok(());
    }
    Err(ValueError::Name)
}

/// Like [`check_name`], but also refuses a name of only digits, which could be mistaken for a
/// node's numeric id.
pub(super) fn check_node_name(value: &str) -> Result<(), ValueError> {
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ValueError::NumericName);
    }
    check_name(value)
}

pub(super) fn check_listen(value: &str) -> Result<(), ValueError> {
    if list_items(value).next().is_none() {
        return Err(ValueError::NoListener);
    }
    list_items(value).try_for_each(|url| Listen::parse(url).map(drop))?;
    Ok(())
}

/// The trimmed, non-empty items of a comma-separated value.
pub(super) fn list_items(value: &str) -> impl Iterator<Item = &str> {
    value
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

pub(super) fn check_host_names(value: &str) -> Result<(), ValueError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let is_host_name = |name: &str| {
        name.len() <= 253 && name.chars().all(is_allowed) && !name.starts_with(['.', '-'])
    };
    match list_items(value).find(|name| !is_host_name(name) && name.parse::<IpAddr>().is_err()) {
        Some(item) => Err(ValueError::HostName { item: item.into() }),
        None => Ok(()),
    }
}

/// Checks the host names and addresses that all machines share and list in their certificates.
pub(super) fn check_cluster_names(value: &str) -> Result<(), ValueError> {
    // A machine's TLS certificate lists at most 64 names. Allow only 16 cluster-wide names, to
    // leave room for the machine's own names.
    if list_items(value).count() > 16 {
        return Err(ValueError::TooManyClusterNames);
    }

    // A certificate cannot list an unspecified address, such as `0.0.0.0`, or an invalid DNS name.
    // Also refuse a name that ends in a number, which is probably a mistyped IP address.
    let is_unusable = |name: &&str| match name.parse::<IpAddr>() {
        Ok(address) => address.is_unspecified(),
        Err(_) => {
            name.split('.')
                .any(|label| !(1..=63).contains(&label.len()))
                || name
                    .rsplit('.')
                    .next()
                    .is_some_and(|last_label| last_label.bytes().all(|byte| byte.is_ascii_digit()))
        }
    };
    if let Some(item) = list_items(value).find(is_unusable) {
        return Err(ValueError::CertificateName { item: item.into() });
    }
    check_host_names(value)
}

pub(super) fn check_site_name(value: &str) -> Result<(), ValueError> {
    if !value.is_empty() {
        ringfort_proto::access::fleet::check_site_name(value)?;
    }
    Ok(())
}

pub(super) fn check_oidc_grants(value: &str) -> Result<(), ValueError> {
    ringfort_proto::control::sign_on::parse_grants(value)?;
    Ok(())
}

/// Accepts a percentage of the disk, or a size.
pub(super) fn check_disk_share(value: &str) -> Result<(), ValueError> {
    value.parse::<DiskShare>()?;
    Ok(())
}

pub(super) fn check_alarm_recipients(value: &str) -> Result<(), ValueError> {
    let is_valid = |(alarm, recipient): (&str, &str)| {
        !alarm.is_empty() && !alarm.contains('@') && recipient.contains('@')
    };
    match list_items(value).find(|item| !item.split_once('=').is_some_and(is_valid)) {
        Some(item) => Err(ValueError::AlarmRecipient { item: item.into() }),
        None => Ok(()),
    }
}

pub(super) fn check_syslog_framing(value: &str) -> Result<(), ValueError> {
    if ["length", "lines"].contains(&value) {
        Ok(())
    } else {
        Err(ValueError::SyslogFraming)
    }
}

pub(super) fn check_number_or_empty(value: &str) -> Result<(), ValueError> {
    if value.is_empty() || value.parse::<u64>().is_ok() {
        Ok(())
    } else {
        Err(ValueError::Number)
    }
}

pub(super) fn check_size(value: &str) -> Result<(), ValueError> {
    ringfort_base::size::parse(value)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check_cluster_names;

    #[test]
    fn a_cluster_name_must_fit_into_a_certificate() {
        check_cluster_names("data.site.example, 10.0.0.5, fd00::5").unwrap();
        for name in [
            "10.0.0.256",
            "0.0.0.0",
            "a..example",
            "a.example.",
            &"a".repeat(64),
        ] {
            assert!(check_cluster_names(name).is_err(), "{name}");
        }
    }
}
