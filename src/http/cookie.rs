//! The session cookie. Over TLS its name begins with `__Host-`, which makes browsers send it only
//! to this exact host, and only over TLS. All ports of a host share their cookies, so the cookie's
//! name includes the cluster id.

use axum::http::{HeaderMap, HeaderValue, header};

use ringfort_admin::access::session::Session;
use ringfort_admin::access::session::sign_on::SignOnFlow;
use ringfort_base::id::ClusterId;
use ringfort_base::limits::SESSION_TTL;

const SIGN_ON_SUFFIX: &str = "-sign-on";
/// Each browser tab with a single sign-on in progress has its own cookie. There are only four
/// cookie names, which limits the size of the `Cookie` header.
const SIGN_ON_SLOTS: [&str; 4] = ["-1", "-2", "-3", "-4"];
/// How long a user has to complete a single sign-on at the identity provider.
const SIGN_ON_TTL_S: u64 = 600;

/// Returns the `Set-Cookie` for a session that has just begun. `is_https` is whether the browser
/// uses HTTPS.
pub fn set_session(session: &Session, is_https: bool, cluster: ClusterId) -> HeaderValue {
    set_cookie_header(
        &session_cookie_name(is_https, cluster),
        is_https,
        session.secret.reveal(),
        SESSION_TTL.as_secs(),
    )
}

/// Returns the `Set-Cookie` that removes the session cookie.
pub fn clear_session(is_https: bool, cluster: ClusterId) -> HeaderValue {
    set_cookie_header(&session_cookie_name(is_https, cluster), is_https, "", 0)
}

/// Returns the `Set-Cookie` for a session of the rescue console, which a node serves when it cannot
/// start. The cookie has its own name, so the normal session survives.
pub fn set_rescue_session(session: &Session, is_https: bool, cluster: ClusterId) -> HeaderValue {
    set_cookie_header(
        &rescue_name(is_https, cluster),
        is_https,
        session.secret.reveal(),
        SESSION_TTL.as_secs(),
    )
}

pub fn clear_rescue_session(is_https: bool, cluster: ClusterId) -> HeaderValue {
    set_cookie_header(&rescue_name(is_https, cluster), is_https, "", 0)
}

/// Returns the `Set-Cookie` that begins a single sign-on. It uses a cookie name that the browser
/// does not have yet, or overwrites the first if all are in use.
#[must_use]
pub fn begin_sign_on(
    flow: &SignOnFlow,
    headers: &HeaderMap,
    is_https: bool,
    cluster: ClusterId,
) -> HeaderValue {
    let names = sign_on_cookie_names(is_https, cluster);
    let name = names
        .iter()
        .find(|name| values(headers, name).next().is_none())
        .unwrap_or(&names[0]);
    set_cookie_header(name, is_https, &flow.to_cookie(), SIGN_ON_TTL_S)
}

/// Returns the pending single sign-on with this OAuth `state` parameter, and the `Set-Cookie` that
/// removes its cookie.
pub fn find_sign_on(
    state: &str,
    headers: &HeaderMap,
    is_https: bool,
    cluster: ClusterId,
) -> Option<(SignOnFlow, HeaderValue)> {
    sign_on_cookie_names(is_https, cluster)
        .iter()
        .find_map(|name| {
            let flow = SignOnFlow::from_cookie(read_unique_cookie(headers, name)?)
                .filter(|flow| flow.state() == state)?;
            Some((flow, set_cookie_header(name, is_https, "", 0)))
        })
}

fn sign_on_cookie_names(is_https: bool, cluster: ClusterId) -> [String; SIGN_ON_SLOTS.len()] {
    SIGN_ON_SLOTS.map(|slot| session_cookie_name(is_https, cluster) + slot + SIGN_ON_SUFFIX)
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
    // Base64url and these constants are always a valid header value.
    let mut value =
        HeaderValue::from_str(&text).unwrap_or_else(|_never| HeaderValue::from_static(""));
    value.set_sensitive(true);
    value
}

fn session_cookie_name(is_https: bool, cluster: ClusterId) -> String {
    format!(
        "{}ringfort-{cluster}",
        if is_https { "__Host-" } else { "" }
    )
}

fn rescue_name(is_https: bool, cluster: ClusterId) -> String {
    format!("{}-rescue", session_cookie_name(is_https, cluster))
}

/// Returns the session's secret in a request. Returns `None` if the cookie appears twice, because
/// this cluster cannot have set both.
pub(super) fn read_session(
    headers: &HeaderMap,
    is_https: bool,
    cluster: ClusterId,
) -> Option<&str> {
    read_unique_cookie(headers, &session_cookie_name(is_https, cluster))
}

pub(super) fn read_rescue_session(
    headers: &HeaderMap,
    is_https: bool,
    cluster: ClusterId,
) -> Option<&str> {
    read_unique_cookie(headers, &rescue_name(is_https, cluster))
}

fn read_unique_cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let mut cookie_values = values(headers, name);
    let secret = cookie_values.next()?;
    cookie_values.next().is_none().then_some(secret)
}

/// The values of the cookies with this name. Other programs' cookies in the same header may contain
/// bytes that are not UTF-8.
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
    use ringfort_admin::access::session::Session;
    use ringfort_base::id::ClusterId;
    use ringfort_base::redact::Redacted;
    use ringfort_base::time::WallTime;

    const CLUSTER: ClusterId = ClusterId(7);

    #[test]
    fn session_cookie_is_host_only_http_only_and_same_site() {
        let session = Session {
            secret: Redacted::new("s-3_x".to_owned()),
            user: "ann".to_owned(),
            expires: WallTime::from_millis(1),
        };
        let secure_cookie = set_session(&session, true, CLUSTER);
        let expected = format!(
            "__Host-ringfort-{CLUSTER}=s-3_x; Max-Age=43200; Path=/; HttpOnly; SameSite=Strict; Secure"
        );
        assert_eq!(secure_cookie.to_str().unwrap(), expected);
        let plain_cookie = set_session(&session, false, CLUSTER);
        let text = plain_cookie.to_str().unwrap();
        assert!(
            text.starts_with(&format!("ringfort-{CLUSTER}=s-3_x; ")),
            "{text}"
        );
        assert!(text.ends_with("; SameSite=Strict"), "{text}");
        let cleared = format!("__Host-ringfort-{CLUSTER}=; Max-Age=0; Path=/; ");
        assert!(
            clear_session(true, CLUSTER)
                .to_str()
                .unwrap()
                .starts_with(&cleared)
        );
        assert!(!format!("{secure_cookie:?}").contains("s-3_x"));
    }

    #[test]
    fn two_tabs_sign_on_at_once() {
        let mut headers = HeaderMap::new();
        let flows =
            ["/first", "/second"].map(|next| SignOnFlow::new("https://console", next).unwrap());
        for flow in &flows {
            let set_cookie = begin_sign_on(flow, &headers, true, CLUSTER);
            let (pair, _) = set_cookie.to_str().unwrap().split_once(';').unwrap();
            headers.append(header::COOKIE, pair.parse().unwrap());
        }

        for flow in &flows {
            assert_eq!(
                find_sign_on(&flow.state(), &headers, true, CLUSTER)
                    .unwrap()
                    .0
                    .next,
                flow.next
            );
        }
        assert!(find_sign_on("other", &headers, true, CLUSTER).is_none());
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
            read_session(&headers, is_https, CLUSTER).map(str::to_owned)
        };
        let plain_cookie = format!("ringfort-{CLUSTER}=b");
        let secure_cookie = format!("__Host-ringfort-{CLUSTER}=x=y");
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
