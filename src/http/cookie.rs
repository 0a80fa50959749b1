//! Sets and reads the session and single sign-on cookies.
//!
//! Over TLS, a cookie's name starts with `__Host-`, so browsers send it only to this exact host,
//! and only over TLS.
//!
//! The name includes the cluster id, because browsers share cookies among all ports of a host. Two
//! clusters on one host would otherwise overwrite each other's cookies.

use axum::http::{HeaderMap, HeaderValue, header};

use ringfort_admin::access::session::BrowserSession;
use ringfort_admin::access::session::sign_on::SignOnFlow;
use ringfort_base::id::ClusterId;
use ringfort_base::limits::SESSION_TTL;

const SIGN_ON_SUFFIX: &str = "-sign-on";
/// Suffixes for the names of the sign-on cookies. They let several browser tabs sign on at the same
/// time, each with its own cookie. There are only four, to limit the size of the `Cookie` header.
const TAB_SUFFIXES: [&str; 4] = ["-1", "-2", "-3", "-4"];
/// How long a user has to complete a single sign-on at the identity provider.
const SIGN_ON_TTL_S: u64 = 600;

/// Returns the `Set-Cookie` header for a new session. `is_https` is whether the browser uses HTTPS.
pub fn set_session(session: &BrowserSession, is_https: bool, cluster_id: ClusterId) -> HeaderValue {
    set_cookie_header(
        &session_cookie_name(is_https, cluster_id),
        is_https,
        session.secret.reveal(),
        SESSION_TTL.as_secs(),
    )
}

/// Returns the `Set-Cookie` that removes the session cookie.
pub fn clear_session(is_https: bool, cluster_id: ClusterId) -> HeaderValue {
    set_cookie_header(&session_cookie_name(is_https, cluster_id), is_https, "", 0)
}

/// Returns the `Set-Cookie` header for a session of the rescue console. A node serves that console
/// when it cannot start normally. The cookie has a separate name, so it does not overwrite the
/// normal session cookie.
pub fn set_rescue_session(
    session: &BrowserSession,
    is_https: bool,
    cluster_id: ClusterId,
) -> HeaderValue {
    set_cookie_header(
        &rescue_cookie_name(is_https, cluster_id),
        is_https,
        session.secret.reveal(),
        SESSION_TTL.as_secs(),
    )
}

pub fn clear_rescue_session(is_https: bool, cluster_id: ClusterId) -> HeaderValue {
    set_cookie_header(&rescue_cookie_name(is_https, cluster_id), is_https, "", 0)
}

/// Returns the `Set-Cookie` header that starts a single sign-on. Chooses a cookie name that the
/// browser does not use yet. If all names are in use, overwrites the first cookie.
#[must_use]
pub fn begin_sign_on(
    flow: &SignOnFlow,
    headers: &HeaderMap,
    is_https: bool,
    cluster_id: ClusterId,
) -> HeaderValue {
    let names = sign_on_cookie_names(is_https, cluster_id);
    let name = names
        .iter()
        .find(|name| values(headers, name).next().is_none())
        .unwrap_or(&names[0]);
    set_cookie_header(name, is_https, &flow.to_cookie(), SIGN_ON_TTL_S)
}

/// Finds the pending single sign-on that has this OAuth `state` parameter. Returns it with the
/// `Set-Cookie` header that removes its cookie.
pub fn find_sign_on(
    state: &str,
    headers: &HeaderMap,
    is_https: bool,
    cluster_id: ClusterId,
) -> Option<(SignOnFlow, HeaderValue)> {
    sign_on_cookie_names(is_https, cluster_id)
        .iter()
        .find_map(|name| {
            let flow = SignOnFlow::from_cookie(read_unique_cookie(headers, name)?)
                .filter(|flow| flow.state() == state)?;
            Some((flow, set_cookie_header(name, is_https, "", 0)))
        })
}

fn sign_on_cookie_names(is_https: bool, cluster_id: ClusterId) -> [String; TAB_SUFFIXES.len()] {
    TAB_SUFFIXES
        .map(|tab_suffix| session_cookie_name(is_https, cluster_id) + tab_suffix + SIGN_ON_SUFFIX)
}

fn set_cookie_header(name: &str, is_https: bool, value: &str, max_age_s: u64) -> HeaderValue {
    let secure_attribute = if is_https { "; Secure" } else { "" };
    // During a single sign-on the browser returns from the identity provider's site, and would not
    // send a `SameSite=Strict` cookie with that request.
    let same_site = if name.ends_with(SIGN_ON_SUFFIX) {
        "Lax"
    } else {
        "Strict"
    };

    let text = format!(
        "{name}={value}; Max-Age={max_age_s}; Path=/; HttpOnly; SameSite={same_site}{secure_attribute}"
    );
    // The conversion cannot fail: the text holds only Base64url and ASCII constants.
    let mut value =
        HeaderValue::from_str(&text).unwrap_or_else(|_never| HeaderValue::from_static(""));
    value.set_sensitive(true);
    value
}

fn session_cookie_name(is_https: bool, cluster_id: ClusterId) -> String {
    format!(
        "{}ringfort-{cluster_id}",
        if is_https { "__Host-" } else { "" }
    )
}

fn rescue_cookie_name(is_https: bool, cluster_id: ClusterId) -> String {
    format!("{}-rescue", session_cookie_name(is_https, cluster_id))
}

/// Returns the secret in the request's session cookie. Returns `None` if the cookie appears twice,
/// because this cluster cannot have set both.
pub(super) fn read_session(
    headers: &HeaderMap,
    is_https: bool,
    cluster_id: ClusterId,
) -> Option<&str> {
    read_unique_cookie(headers, &session_cookie_name(is_https, cluster_id))
}

pub(super) fn read_rescue_session(
    headers: &HeaderMap,
    is_https: bool,
    cluster_id: ClusterId,
) -> Option<&str> {
    read_unique_cookie(headers, &rescue_cookie_name(is_https, cluster_id))
}

fn read_unique_cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let mut cookie_values = values(headers, name);
    let value = cookie_values.next()?;
    cookie_values.next().is_none().then_some(value)
}

/// Returns the values of the cookies with this name. Splits the header as bytes, because other
/// programs' cookies in it may not be UTF-8.
pub fn values<'h>(headers: &'h HeaderMap, name: &str) -> impl Iterator<Item = &'h str> {
    let pairs = headers
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(move |pair| {
        str::from_utf8(pair.trim_ascii())
            .ok()?
            .strip_prefix(name)?
            .strip_prefix('=')
    })
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, HeaderValue, header};

    use super::{
        SignOnFlow, begin_sign_on, clear_session, find_sign_on, read_session, set_session,
    };
    use ringfort_admin::access::session::BrowserSession;
    use ringfort_base::id::ClusterId;
    use ringfort_base::redact::Redacted;
    use ringfort_base::time::WallTime;

    const CLUSTER_ID: ClusterId = ClusterId(7);

    #[test]
    fn session_cookie_is_host_only_http_only_and_same_site() {
        let session = BrowserSession {
            secret: Redacted::new("s-3_x".to_owned()),
            user: "ann".to_owned(),
            expires_at: WallTime::from_millis(1),
        };
        let secure_cookie = set_session(&session, true, CLUSTER_ID);
        let expected = format!(
            "__Host-ringfort-{CLUSTER_ID}=s-3_x; Max-Age=43200; Path=/; HttpOnly; SameSite=Strict; Secure"
        );
        assert_eq!(secure_cookie.to_str().unwrap(), expected);
        let plain_cookie = set_session(&session, false, CLUSTER_ID);
        let text = plain_cookie.to_str().unwrap();
        assert!(
            text.starts_with(&format!("ringfort-{CLUSTER_ID}=s-3_x; ")),
            "{text}"
        );
        assert!(text.ends_with("; SameSite=Strict"), "{text}");
        let cleared_prefix = format!("__Host-ringfort-{CLUSTER_ID}=; Max-Age=0; Path=/; ");
        assert!(
            clear_session(true, CLUSTER_ID)
                .to_str()
                .unwrap()
                .starts_with(&cleared_prefix)
        );
        assert!(!format!("{secure_cookie:?}").contains("s-3_x"));
    }

    #[test]
    fn concurrent_sign_ons_use_separate_cookies() {
        let mut headers = HeaderMap::new();
        let flows =
            ["/first", "/second"].map(|next| SignOnFlow::new("https://console", next).unwrap());
        for flow in &flows {
            let set_cookie = begin_sign_on(flow, &headers, true, CLUSTER_ID);
            let (pair, _) = set_cookie.to_str().unwrap().split_once(';').unwrap();
            headers.append(header::COOKIE, pair.parse().unwrap());
        }

        for flow in &flows {
            assert_eq!(
                find_sign_on(&flow.state(), &headers, true, CLUSTER_ID)
                    .unwrap()
                    .0
                    .next_page,
                flow.next_page
            );
        }
        assert!(find_sign_on("other", &headers, true, CLUSTER_ID).is_none());
    }

    #[test]
    fn duplicate_and_foreign_session_cookies_are_ignored() {
        let read_from_lines = |lines: &[&str], is_https| {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(
                    header::COOKIE,
                    HeaderValue::from_bytes(line.as_bytes()).unwrap(),
                );
            }
            read_session(&headers, is_https, CLUSTER_ID).map(str::to_owned)
        };
        let plain_cookie = format!("ringfort-{CLUSTER_ID}=b");
        let secure_cookie = format!("__Host-ringfort-{CLUSTER_ID}=x=y");
        let other_cluster_cookie = format!("__Host-ringfort-{}=z", ClusterId(8));
        assert_eq!(
            read_from_lines(
                &[&format!(
                    "city=Köln; {secure_cookie} ; c; {other_cluster_cookie}"
                )],
                true
            ),
            Some("x=y".to_owned())
        );
        assert_eq!(
            read_from_lines(&["a=1", &plain_cookie], false),
            Some("b".to_owned())
        );
        assert_eq!(
            read_from_lines(&[&plain_cookie, &other_cluster_cookie], true),
            None
        );
        assert_eq!(
            read_from_lines(&[&secure_cookie], false),
            None,
            "it would not have come over plain HTTP"
        );
        assert_eq!(
            read_from_lines(&[&format!("{secure_cookie}; {secure_cookie}")], true),
            None
        );
        assert_eq!(
            read_from_lines(&[&secure_cookie, &secure_cookie], true),
            None
        );
        assert_eq!(read_from_lines(&[], true), None);
    }
}
