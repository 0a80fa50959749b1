//! Parses the setting `hub_url`. No error quotes it, because it holds the site's token.

const SITE_BYTES_MAX: usize = 64;
const FORMAT_HINT: &str = "write it as https://SITE:TOKEN@HOST, or as mailto:ADDRESS";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HubAddress<'a> {
    Http { site: &'a str, token: &'a str },
    Mail(&'a str),
}

impl<'a> HubAddress<'a> {
    pub fn parse(url: &'a str) -> Result<Self, String> {
        if let Some(address) = url.strip_prefix("mailto:") {
            let is_plain = address.contains('@') && !address.contains([':', '?', ',', ' ']);
            return if is_plain {
                Ok(Self::Mail(address))
            } else {
                Err("give one mail address after mailto:".into())
            };
        }

        let rest = url
            .strip_prefix("https://")
            .or_else(|| url.strip_prefix("http://"))
            .ok_or(FORMAT_HINT)?;
        let (credentials, host_and_path) = rest.split_once('@').ok_or(FORMAT_HINT)?;
        let (site, token) = credentials.split_once(':').ok_or(FORMAT_HINT)?;
        if host_and_path.is_empty()
            || host_and_path.starts_with(['/', ':'])
            || host_and_path.contains(['@', '?', '#', ' '])
        {
            return Err(FORMAT_HINT.to_owned());
        }

        let (authority, path) = host_and_path.split_once('/').unwrap_or((host_and_path, ""));
        let port = authority
            .rsplit_once(':')
            .map(|(_, port)| port)
            .filter(|port| !port.ends_with(']'));
        if port.is_some_and(|port| port.parse::<u16>().is_err()) {
            return Err("its port is not a number up to 65535".to_owned());
        }
        if matches!(path.trim_end_matches('/'), "app" | "app/check-in") {
            return Err(
                "leave `/app` out; the address ends with the hub's host and port".to_owned(),
            );
        }

        if site.len() > SITE_BYTES_MAX || !is_plain_name(site) {
            return Err(format!(
                "the site's name has 1 to {SITE_BYTES_MAX} letters, digits and `-_.`"
            ));
        }
        if token.split('.').count() != 3 || !is_plain_name(token) {
            return Err("its token is not one of `ringfort fleet token`; check that you have copied all of it".into());
        }
        Ok(Self::Http { site, token })
    }
}

/// Whether a name can be used as one segment of a URL's path without escaping.
pub fn is_plain_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
