//! Keeps secrets out of printed output, including secrets inside text that a user typed.

use std::fmt;

/// Wraps a secret, so that `Debug` and `Display` print only `[redacted]`. [`Redacted::reveal`] is
/// the only way to read it, which makes every use easy to find.
#[derive(Clone, PartialEq, Eq)]
pub struct Redacted<T>(T);

impl<T> Redacted<T> {
    pub fn new(secret: T) -> Self {
        Self(secret)
    }

    pub fn reveal(&self) -> &T {
        &self.0
    }
}

impl<T> fmt::Debug for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

impl<T> fmt::Display for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// Redacts the credentials of every URL or address in a text: `user:password@host` becomes
/// `…@host`. Also redacts URL queries, because a signed URL has its signature there.
pub fn without_credentials(text: &str) -> String {
    let text = &redact_urls(text);
    let is_delimiter =
        |c: char| c.is_whitespace() || matches!(c, '`' | '"' | '\'' | '/' | ',' | '(' | '=' | '“');

    let mut parts = text.split('@').peekable();
    let mut redacted = String::with_capacity(text.len());
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            redacted.push_str(part);
            break;
        }

        let user_start = part.rfind(is_delimiter).map_or(0, |delimiter_index| {
            delimiter_index
                + part
                    .get(delimiter_index..)
                    .and_then(|tail| tail.chars().next())
                    .map_or(1, char::len_utf8)
        });
        let (before, userinfo) = part.split_at(user_start);
        redacted.push_str(before);
        let has_password = userinfo
            .strip_prefix("mailto:")
            .unwrap_or(userinfo)
            .contains(':');
        redacted.push_str(if has_password { "…" } else { userinfo });
        redacted.push('@');
    }
    redacted
}

/// The placeholder for the value of a secret query parameter in a stored URL.
const REMOVED_PLACEHOLDER: &str = "REMOVED";
/// A parameter counts as a secret if its name, without dashes and underscores, ends with one of
/// these.
const SECRET_SUFFIXES: [&str; 10] = [
    "sig",
    "signature",
    "token",
    "secret",
    "password",
    "credential",
    "apikey",
    "accesskey",
    "secretkey",
    "subscriptionkey",
];
/// A parameter also counts as a secret if its whole name is one of these. As suffixes they would
/// wrongly match `zipcode` and `sortkey`.
const SECRET_NAMES: [&str; 5] = ["key", "code", "pwd", "pass", "auth"];

/// A parameter in [`SECRET_NAMES`] is a secret only if its value has at least this size. So
/// `code=SE` is not a secret.
const SECRET_BYTES_MIN: usize = 6;

fn is_secret(parameter: &str, value: &str) -> bool {
    let name = parameter.to_ascii_lowercase().replace(['-', '_'], "");
    SECRET_NAMES.contains(&name.as_str()) && value.len() >= SECRET_BYTES_MIN
        || SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Replaces the values of a URL's secret query parameters, which are recognised by name. The other
/// parameters stay, because they may select what to fetch.
pub fn without_secret_parameters(url: &str) -> String {
    let Some((base_url, query)) = url
        .split_once('?')
        .filter(|(base_url, _)| base_url.contains("://"))
    else {
        return url.to_owned();
    };

    let parameters = query
        .split('&')
        .map(|parameter| match parameter.split_once('=') {
            Some((name, value)) if is_secret(name, value) => {
                format!("{name}={REMOVED_PLACEHOLDER}")
            }
            _ => parameter.to_owned(),
        });
    format!("{base_url}?{}", parameters.collect::<Vec<_>>().join("&"))
}

/// The names of the parameters whose values [`without_secret_parameters`] removed.
pub fn removed_parameters(url: &str) -> Vec<&str> {
    let parameters = url
        .split(['?', '&'])
        .skip(1)
        .filter_map(|parameter| parameter.split_once('='));
    parameters
        .filter(|(_, value)| *value == REMOVED_PLACEHOLDER)
        .map(|(name, _)| name)
        .collect()
}

/// Redacts the login and the query of each URL that has a scheme. Unlike the scan for a bare
/// `user:password@host` in `without_credentials`, this handles passwords that contain delimiters.
fn redact_urls(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        redacted.push_str(before);
        redacted.push_str("://");
        rest = after;

        if let Some(at_sign_index) = login_end(after) {
            redacted.push('…');
            rest = after.get(at_sign_index..).unwrap_or_default();
        }

        let url_end = rest
            .find(|c: char| c.is_whitespace() || matches!(c, '`' | '"'))
            .unwrap_or(rest.len());
        let (url_rest, after) = rest.split_at(url_end);
        if let Some((path, _query)) = url_rest.split_once('?') {
            redacted.push_str(path);
            redacted.push_str("?…");
            rest = after;
        }
    }
    redacted + rest
}

/// Returns the position of the `@` that ends a URL's login. `text` starts after the URL's `://`.
fn login_end(text: &str) -> Option<usize> {
    let url = text
        .split(|c: char| c.is_whitespace() || matches!(c, '`' | '"'))
        .next()?;
    let authority = url.split('/').next()?;

    // A colon in the authority normally starts a port. If no port number follows, the colon starts
    // a password that contains an unescaped slash, as in `user:a/b@host`. That slash has cut
    // `authority` short, so search the whole URL for the `@`.
    let after_ipv6 = authority.rsplit([']', '@']).next()?;
    let has_slash_in_password = after_ipv6
        .split_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_err());
    if has_slash_in_password {
        url.rfind('@')
    } else {
        authority.rfind('@')
    }
}

#[cfg(test)]
mod tests {
    use super::without_credentials;

    #[test]
    fn credentials_and_queries_are_redacted_but_hosts_remain() {
        for (input, expected) in [
            (
                "`http://ann:secret@host:1/x` is not",
                "`http://…@host:1/x` is not",
            ),
            ("ann:se:cret@host:1", "…@host:1"),
            ("a, https://b:c@d, e:f@g", "a, https://…@d, …@g"),
            ("http://site:pa=s,s(@proxy:3128", "http://…@proxy:3128"),
            ("http://site:a/b#c@proxy:3128", "http://…@proxy:3128"),
            ("http://[::1]:80/a@b", "http://[::1]:80/a@b"),
            ("https://token@host/x", "https://…@host/x"),
            (
                "`https://host/x?sig=a://b@c` or http://d?e f",
                "`https://host/x?…` or http://d?… f",
            ),
            ("ann@host and 12:30 @ noon", "ann@host and 12:30 @ noon"),
            (
                "to “ask:ann@host”, “mailto:ann@host”",
                "to “…@host”, “mailto:ann@host”",
            ),
            ("no address, 10:20", "no address, 10:20"),
            ("", ""),
        ] {
            assert_eq!(without_credentials(input), expected);
        }
    }
}
