//! Defines the errors of an outgoing HTTP proxy, and distinguishes a proxy's error page from the
//! target server's response. The distinction matters because an error page may quote the request,
//! including its secrets.

use std::io;

use hyper::HeaderMap;

use super::RequestError;
use crate::resolve::ResolveError;

/// Why connecting through a proxy failed. Each message is worded to follow "the proxy HOST:PORT".
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("is not reached: {0}")]
    Resolve(#[source] ResolveError),
    #[error("is not reached: {}", describe_io_error(.0))]
    Unreachable(#[source] io::Error),
    #[error("does not answer")]
    Timeout,
    #[error("closed the connection")]
    Closed,
    #[error("sends no valid HTTP response")]
    NotHttp,
    #[error(
        "answers 407; check the login in `call_proxy` or `update_proxy`, and that the proxy offers Basic authentication"
    )]
    LoginRequired,
    #[error("answers 403; its rules must allow CONNECT to this host and port")]
    Forbidden,
    #[error("answers {status}, so it does not reach the server")]
    UnexpectedStatus { status: u16 },
}

fn describe_io_error(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::TimedOut {
        "no answer".to_owned()
    } else {
        error.to_string()
    }
}

/// Error codes from the Squid proxy and RFC 9209. Each of them guarantees that the request never
/// reached the server.
pub(super) const NOT_SENT_CODES: [&str; 15] = [
    "ERR_ACCESS_DENIED",
    "ERR_CACHE_ACCESS_DENIED",
    "ERR_CONNECT_FAIL",
    "ERR_DNS_FAIL",
    "ERR_FORWARDING_DENIED",
    "ERR_SECURE_CONNECT_FAIL",
    "connection_refused",
    "connection_timeout",
    "destination_ip_prohibited",
    "destination_ip_unroutable",
    "destination_not_found",
    "destination_unavailable",
    "dns_error",
    "dns_timeout",
    "http_request_denied",
];

/// The error that a proxy reports in these response headers, if any.
pub fn from_headers(status: u16, headers: &HeaderMap) -> Option<RequestError> {
    let header_values = |name| {
        headers
            .get_all(name)
            .iter()
            .map(|line| line.to_str().unwrap_or_default())
    };
    let mut parameters = header_values("proxy-status").flat_map(|line| line.split(';').skip(1));
    let error_text = header_values("x-squid-error")
        .next()
        .or_else(|| parameters.find_map(|parameter| parameter.trim().strip_prefix("error=")))?;

    let code = error_text
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .next()
        .unwrap_or_default();
    Some(RequestError::ProxyErrorPage {
        status,
        code: code.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_known_error_codes_guarantee_that_the_request_was_not_sent() {
        for (name, value, may_have_arrived) in [
            ("x-squid-error", "ERR_CONNECT_FAIL 111", Some(false)),
            ("x-squid-error", "ERR_READ_TIMEOUT 0", Some(true)),
            ("proxy-status", "a, b; error=dns_error, c", Some(false)),
            ("proxy-status", "a; received-status=503", None),
        ] {
            let headers = [(name.parse().unwrap(), value.parse().unwrap())]
                .into_iter()
                .collect();
            assert_eq!(
                super::from_headers(503, &headers).map(|error| error.may_have_arrived()),
                may_have_arrived,
                "{value}"
            );
        }
    }
}
