//! Validates configuration values. Each check returns a message that says what is wrong and, where
//! possible, what to write instead.

use std::net::{IpAddr, SocketAddr};

use ringfort_base::limits::CONNECTIONS_MAX;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use ringfort_base::limits::NODE_WEIGHT_MAX;
use ringfort_base::listen::Listen;
use ringfort_base::proxy::{self, Proxy};
use ringfort_base::{listen, units};
use ringfort_proto::control::members::is_address;
use ringfort_proto::hub::Consent;
use ringfort_proto::hub::address::HubAddress;
use ringfort_proto::hub::window::Window;

pub(super) fn check_peer_listen(value: &str) -> Result<(), String> {
    let is_valid = value == "none" || value.parse::<SocketAddr>().is_ok();
    is_valid.then_some(()).ok_or_else(|| {
        format!("`{value}` is not ADDRESS:PORT, such as 0.0.0.0:7400, and not `none`")
    })
}

pub(super) fn check_advertise(value: &str) -> Result<(), String> {
    let is_valid = |item: &str| is_address(&listen::with_port(item, 1));
    let reason = || {
        format!(
            "`{value}` is not HOST or HOST:PORT, with [brackets] around an IPv6 address and its port"
        )
    };
    list_items(value)
        .all(is_valid)
        .then_some(())
        .ok_or_else(reason)
}

pub(super) fn check_may_call(value: &str) -> Result<(), String> {
    match list_items(value).find(|item| !is_address(item)) {
        Some(item) => Err(format!(
            "`{item}` is not HOST:PORT, such as erp.example:443"
        )),
        None => Ok(()),
    }
}

pub(super) fn check_proxy(value: &str) -> Result<(), String> {
    if value.is_empty() {
        Ok(())
    } else {
        value.parse::<Proxy>().map(drop).map_err(str::to_owned)
    }
}

pub(super) fn check_direct(value: &str) -> Result<(), String> {
    match list_items(value)
        .find(|item| !proxy::is_host(item) && proxy::host_and_port(item).is_none())
    {
        Some(item) => Err(format!(
            "`{item}` is not HOST, HOST:PORT or .DOMAIN, such as .site.example"
        )),
        None => Ok(()),
    }
}

/// Accepts sizes from the smallest that a client can request (RFC 6066 §4) to the largest that TLS
/// allows.
pub(super) fn check_record_bytes(value: &str) -> Result<(), String> {
    let is_valid = value
        .parse::<usize>()
        .is_ok_and(|bytes| (512..=16_384).contains(&bytes));
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is not a number from 512 to 16384"))
}

pub(super) fn check_volume(value: &str) -> Result<(), String> {
    ringfort_base::size::parse_limit(value).map(drop)
}

pub(super) fn check_origins(value: &str) -> Result<(), String> {
    let form = "write SCHEME://HOST or SCHEME://HOST:PORT, such as https://panel.example, without a wildcard, a default \
                port or a slash at the end";
    match list_items(value).find(|item| !is_origin(&item.to_ascii_lowercase())) {
        Some(item) => Err(format!("`{item}` is not an origin; {form}")),
        None => Ok(()),
    }
}

pub(super) fn check_web_port(value: &str) -> Result<(), String> {
    let is_valid = ["", "any"].contains(&value) || value.parse::<u16>().is_ok_and(|port| port > 0);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is neither a port from 1 to 65535 nor `any`"))
}

pub(super) fn check_web_url(value: &str) -> Result<(), String> {
    let origin = value
        .strip_suffix('/')
        .unwrap_or(value)
        .to_ascii_lowercase();
    let is_web = origin.starts_with("https://") || origin.starts_with("http://");
    let is_plain = origin
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b":/.-_[]".contains(&byte));
    let form = "write https://HOST or https://HOST:PORT, without a default port";
    (value.is_empty() || (is_web && is_plain && is_origin(&origin)))
        .then_some(())
        .ok_or_else(|| form.to_owned())
}

/// Like [`check_web_url`], but allows a path, because a proxy may serve the console below one.
pub(super) fn check_web_console_url(value: &str) -> Result<(), String> {
    let path_start = value
        .match_indices('/')
        .nth(2)
        .map_or(value.len(), |(at, _)| at);
    let (origin, path) = value.split_at(path_start);

    if !path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte))
    {
        return Err("its path may have only letters, digits and / - _ . ~".to_owned());
    }
    check_web_url(origin)
}

pub(super) fn check_web_proxies(value: &str) -> Result<(), String> {
    match list_items(value).find(|item| item.parse::<IpAddr>().is_err()) {
        Some(item) => Err(format!("`{item}` is not an IP address")),
        None => Ok(()),
    }
}

/// Whether a browser would send exactly `text` in `Origin`. Any other spelling would never match.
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
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    !host.is_empty() && !host.contains('*') && text == format!("{scheme}://{host}{port}")
}

pub(super) fn check_layout_commit(value: &str) -> Result<(), String> {
    let is_valid = ["", "auto", "manual"].contains(&value);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is neither auto nor manual"))
}

pub(super) fn check_weight(value: &str) -> Result<(), String> {
    let is_valid = value
        .parse::<u32>()
        .is_ok_and(|weight| weight <= NODE_WEIGHT_MAX);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is not a number from 0 to {NODE_WEIGHT_MAX}"))
}

pub(super) fn check_connections(value: &str) -> Result<(), String> {
    let is_valid = value.is_empty()
        || value
            .parse()
            .is_ok_and(|count| (1..=CONNECTIONS_MAX).contains(&count));
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is not a number from 1 to {CONNECTIONS_MAX}"))
}

/// Accepts a level, or targets with levels: `warn,ringfort::http=debug`. A bare item that is not a
/// level is refused, because the filter would take it for a target and mute all others.
pub(super) fn check_log(value: &str) -> Result<(), String> {
    let is_level = |item: &str| item.parse::<LevelFilter>().is_ok();
    match list_items(value).find(|item| !item.contains('=') && !is_level(item)) {
        Some(item) => Err(format!(
            "`{item}` is not a level; write error, warn, info, debug, trace, or TARGET=LEVEL"
        )),
        None => EnvFilter::try_new(value)
            .map(|_| ())
            .map_err(|error| format!("`{value}` is not understood: {error}")),
    }
}

/// Refuses port 0. This applies only to a configuration file, whose ports clients must know. A
/// program that starts a node may let the system choose the port.
pub(super) fn check_ports(value: &str) -> Result<(), String> {
    match list_items(value)
        .find(|url| Listen::parse(url).is_ok_and(|listen| listen.address.port() == 0))
    {
        Some(url) => Err(format!(
            "`{url}` has port 0, which is none; write a port from 1 to 65535, such as 7480"
        )),
        None => Ok(()),
    }
}

pub(super) fn check_path(value: &str) -> Result<(), String> {
    if value.is_empty() {
        Err("must be a path".to_owned())
    } else {
        check_path_or_empty(value)
    }
}

pub(super) fn check_path_or_empty(value: &str) -> Result<(), String> {
    if value == "~" || value.starts_with("~/") {
        return Err("only a shell knows what `~` means; write the whole path".to_owned());
    }
    if value.contains('\0') {
        Err("must be a path".to_owned())
    } else {
        Ok(())
    }
}

pub(super) fn check_url_or_empty(value: &str) -> Result<(), String> {
    let host = value
        .split_once("://")
        .filter(|(scheme, _)| ["http", "https"].contains(scheme))
        .map(|(_, rest)| rest);
    let is_valid =
        value.is_empty() || host.is_some_and(|host| !host.is_empty() && !host.starts_with('/'));
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is no address that begins with https:// or http://"))
}

pub(super) fn check_hub_url(value: &str) -> Result<(), String> {
    if value.is_empty() {
        Ok(())
    } else {
        HubAddress::parse(value).map(drop)
    }
}

pub(super) fn check_hub_bundles(value: &str) -> Result<(), String> {
    Consent::named(value)
        .map(drop)
        .ok_or_else(|| format!("`{value}` is not `ask`, `always` or `never`"))
}

pub(super) fn check_update_window(value: &str) -> Result<(), String> {
    if value.is_empty() {
        Ok(())
    } else {
        value.parse::<Window>().map(drop)
    }
}

pub(super) fn check_check_in_interval(value: &str) -> Result<(), String> {
    let is_valid =
        value.is_empty() || (5_000..=86_400_000).contains(&units::parse_duration_ms(value)?);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is not between 5s and 1d"))
}

/// The URL scheme of a mail relay without TLS.
pub(crate) const PLAIN_RELAY_SCHEME: &str = "smtp+plain://";

pub(super) fn check_relay(value: &str) -> Result<(), String> {
    let is_valid = value.is_empty()
        || ["smtp://", "smtps://", PLAIN_RELAY_SCHEME]
            .iter()
            .any(|scheme| value.len() > scheme.len() && value.starts_with(scheme));
    let is_valid = is_valid && !value.contains('@');
    is_valid.then_some(()).ok_or_else(|| {
        "write it as smtps://HOST, smtp://HOST or smtp+plain://HOST, and the user in `mail_user`".to_owned()
    })
}

pub(super) fn check_syslog(value: &str) -> Result<(), String> {
    let address = value
        .strip_prefix("tls://")
        .or_else(|| value.strip_prefix("tcp://"));
    let is_valid = value.is_empty() || address.and_then(proxy::host_and_port).is_some();
    is_valid.then_some(()).ok_or_else(|| {
        "write it as tls://HOST:6514 or tcp://HOST:514; UDP could lose entries".to_owned()
    })
}

pub(super) fn check_issuer(value: &str) -> Result<(), String> {
    if value.contains(['@', '?', '#', ' ']) || value.contains("/.well-known/") {
        return Err(
            "give only the issuer, such as https://login.example/realms/site, without /.well-known"
                .to_owned(),
        );
    }
    check_url_or_empty(value)
}

pub(super) fn check_bool(value: &str) -> Result<(), String> {
    let is_valid = ["true", "false"].contains(&value);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is neither true nor false"))
}

/// Accepts every value. The code that uses the key reports a bad one.
pub(super) fn check_any(_value: &str) -> Result<(), String> {
    Ok(())
}

pub(super) fn check_support_key(value: &str) -> Result<(), String> {
    let is_valid = value.is_empty() || value.trim().parse::<crate::age_key::AgeKey>().is_ok();
    is_valid.then_some(()).ok_or_else(|| {
        "is no public key as age-keygen prints it; copy it whole, from age1 on".to_owned()
    })
}

pub(super) fn check_backup_keys(value: &str) -> Result<(), String> {
    list_items(value).try_for_each(check_support_key)?;
    let keys: Vec<_> = list_items(value)
        .filter_map(|item| item.parse().ok())
        .collect();
    let is_valid = value.is_empty() || crate::age_key::encrypt(&keys, std::io::sink()).is_ok();
    is_valid.then_some(()).ok_or_else(|| {
        "give one or more keys, and either all or none of them post-quantum".to_owned()
    })
}

pub(super) fn check_s3_url(value: &str) -> Result<(), String> {
    if value.is_empty() {
        return Ok(());
    }

    let form = "write it as https://HOST/BUCKET or https://BUCKET.HOST, without a login";
    let is_http = value.starts_with("https://") || value.starts_with("http://");
    let uri = match value.parse::<http::Uri>() {
        Ok(uri) if is_http && !value.contains(['@', '?', '#']) => uri,
        Ok(_) | Err(_) => return Err(form.to_owned()),
    };

    if uri.path().trim_matches('/').contains('/') {
        return Err("must end with the bucket; put the rest into `backup_s3_folder`".to_owned());
    }
    Ok(())
}

pub(super) fn check_s3_folder(value: &str) -> Result<(), String> {
    let is_plain = value
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    let is_valid =
        is_plain && value.len() <= 512 && !value.split('/').any(|name| name == "." || name == "..");
    is_valid.then_some(()).ok_or_else(|| {
        "must be a path such as sites/north, with up to 512 of A-Z a-z 0-9 . _ - /".to_owned()
    })
}

/// Checks a region or an access key. Slashes are refused, because a signature joins these two with
/// slashes.
pub(super) fn check_s3_word(value: &str) -> Result<(), String> {
    let is_valid = value.len() <= 256
        && value
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'/');
    is_valid
        .then_some(())
        .ok_or_else(|| "must be one word of up to 256 ASCII characters, without /".to_owned())
}

pub(super) fn check_s3_encryption(value: &str) -> Result<(), String> {
    let methods = crate::shared::S3_ENCRYPTION_METHODS;
    let is_valid = value.is_empty() || methods.contains(&value);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("must be one of {}", methods.join(", ")))
}

pub(super) fn check_s3_kms_key(value: &str) -> Result<(), String> {
    let is_valid = value.len() <= 2048 && value.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid
        .then_some(())
        .ok_or_else(|| "must be the id or the ARN of a key, without spaces".to_owned())
}

pub(super) fn check_buckets(value: &str) -> Result<(), String> {
    list_items(value)
        .try_for_each(ringfort_proto::kv::key::check_bucket_name)
        .map_err(|error| error.to_string())
}

pub(super) fn check_backup_every(value: &str) -> Result<(), String> {
    match units::parse_duration_ms(value) {
        // Machines make backups in rotation, and check only once a minute whether theirs is due.
        Ok(ms) if ms >= 600_000 => Ok(()),
        Ok(_) => Err("must be ten minutes at least".to_owned()),
        Err(reason) => Err(reason),
    }
}

pub(super) fn check_backup_keep(value: &str) -> Result<(), String> {
    let is_valid = value.parse::<usize>().is_ok_and(|keep| keep > 0);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("`{value}` is not a number from 1 on"))
}

pub(super) fn check_name(value: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if value.len() <= 63 && value.chars().all(is_allowed) {
        return Ok(());
    }
    Err("must have at most 63 characters A-Z a-z 0-9 . _ -".to_owned())
}

/// Refuses a name of only digits, which could be mistaken for another node's number.
pub(super) fn check_node_name(value: &str) -> Result<(), String> {
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err("must not be a number: nodes have numbers already".to_owned());
    }
    check_name(value)
}

pub(super) fn check_listen(value: &str) -> Result<(), String> {
    if list_items(value).next().is_none() {
        return Err("must name at least one address, such as https://0.0.0.0:7480".to_owned());
    }
    list_items(value).try_for_each(|url| Listen::parse(url).map(|_| ()))
}

/// The trimmed, non-empty items of a comma-separated value.
pub(super) fn list_items(value: &str) -> impl Iterator<Item = &str> {
    value
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

pub(super) fn check_names(value: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let is_name = |name: &str| {
        name.len() <= 253 && name.chars().all(is_allowed) && !name.starts_with(['.', '-'])
    };
    match list_items(value).find(|name| !is_name(name) && name.parse::<IpAddr>().is_err()) {
        Some(bad) => Err(format!(
            "has `{bad}`, which is no host name and no address; write it as a.example,10.0.0.5"
        )),
        None => Ok(()),
    }
}

pub(super) fn check_cluster_names(value: &str) -> Result<(), String> {
    // A certificate holds 64 names, and the machine's own names must fit too.
    if list_items(value).count() > 16 {
        return Err("may have 16 names and addresses".to_owned());
    }

    // No certificate can hold such names. A mistyped IP address is one of them.
    let is_unusable = |name: &&str| match name.parse::<IpAddr>() {
        Ok(address) => address.is_unspecified(),
        Err(_) => {
            name.split('.')
                .any(|label| !(1..=63).contains(&label.len()))
                || name
                    .rsplit('.')
                    .next()
                    .is_some_and(|last| last.bytes().all(|it| it.is_ascii_digit()))
        }
    };
    if let Some(bad) = list_items(value).find(is_unusable) {
        return Err(format!(
            "has `{bad}`, which is no host name and no address of a machine"
        ));
    }
    check_names(value)
}

pub(super) fn check_alarm_recipients(value: &str) -> Result<(), String> {
    let is_valid =
        |(alarm, to): (&str, &str)| !alarm.is_empty() && !alarm.contains('@') && to.contains('@');
    match list_items(value).find(|item| !item.split_once('=').is_some_and(is_valid)) {
        Some(bad) => Err(format!(
            "has `{bad}`; write ALARM=ADDRESS for each recipient, or *=ADDRESS for all alarms"
        )),
        None => Ok(()),
    }
}

pub(super) fn check_framing(value: &str) -> Result<(), String> {
    if ["length", "lines"].contains(&value) {
        Ok(())
    } else {
        Err("must be length or lines".to_owned())
    }
}

pub(super) fn check_number_or_empty(value: &str) -> Result<(), String> {
    if value.is_empty() || value.parse::<u64>().is_ok() {
        Ok(())
    } else {
        Err("must be a whole number".to_owned())
    }
}

pub(super) fn check_size(value: &str) -> Result<(), String> {
    ringfort_base::size::parse(value).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::check_cluster_names;

    #[test]
    fn a_cluster_name_must_fit_into_a_certificate() {
        assert_eq!(
            check_cluster_names("data.site.example, 10.0.0.5, fd00::5"),
            Ok(())
        );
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
