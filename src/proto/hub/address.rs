//! Parses the setting `hub_url`, the address of the hub. The hub is the software vendor's server,
//! to which each site (a customer's cluster) reports. Error messages never quote the URL, because
//! it contains the site's token.

const SITE_NAME_BYTES_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HubAddress<'a> {
    Http { site: &'a str, token: &'a str },
    Mail(&'a str),
}

/// Why a text is not a [`HubAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("write it as https://SITE:TOKEN@HOST, or as mailto:ADDRESS")]
    Malformed,
    #[error("give one mail address after mailto:")]
    InvalidMailbox,
    #[error("its port is not a number up to 65535")]
    InvalidPort,
    #[error("leave `/app` out; the address ends with the hub's host and port")]
    HasAppPath,
    #[error("the site's name has 1 to {SITE_NAME_BYTES_MAX} letters, digits and `-_.`")]
    InvalidSite,
    #[error("its token is not one of `ringfort fleet token`; check that you have copied all of it")]
    InvalidToken,
}

impl<'a> HubAddress<'a> {
    pub fn parse(url: &'a str) -> Result<Self, AddressError> {
        if let Some(address) = url.strip_prefix("mailto:") {
            let is_single_mailbox =
                address.contains('@') && !address.contains([':', '?', ',', ' ']);
            return if is_single_mailbox {
                Ok(Self::Mail(address))
            } else {
                Err(AddressError::InvalidMailbox)
            };
        }

        let after_scheme = url
            .strip_prefix("https://")
            .or_else(|| url.strip_prefix("http://"))
            .ok_or(AddressError::Malformed)?;
        let (credentials, host_and_path) = after_scheme
            .split_once('@')
            .ok_or(AddressError::Malformed)?;
        let (site, token) = credentials.split_once(':').ok_or(AddressError::Malformed)?;
        if host_and_path.is_empty()
            || host_and_path.starts_with(['/', ':'])
            || host_and_path.contains(['@', '?', '#', ' '])
        {
            return Err(AddressError::Malformed);
        }

        let (authority, path) = host_and_path.split_once('/').unwrap_or((host_and_path, ""));
        let port = authority
            .rsplit_once(':')
            .map(|(_, port)| port)
            .filter(|port| !port.ends_with(']'));
        if port.is_some_and(|port| port.parse::<u16>().is_err()) {
            return Err(AddressError::InvalidPort);
        }
        if matches!(path.trim_end_matches('/'), "app" | "app/check-in") {
            return Err(AddressError::HasAppPath);
        }

        if site.len() > SITE_NAME_BYTES_MAX || !is_url_safe_name(site) {
            return Err(AddressError::InvalidSite);
        }
        if token.split('.').count() != 3 || !is_url_safe_name(token) {
            return Err(AddressError::InvalidToken);
        }
        Ok(Self::Http { site, token })
    }
}

/// Whether `name` begins with an ASCII letter or digit, and otherwise has only those and `-_.`.
/// Such a name can be a segment of a URL path without escaping.
pub fn is_url_safe_name(name: &str) -> bool {
    name.starts_with(|first_char: char| first_char.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
