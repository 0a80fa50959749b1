//! The session cookie. Over TLS its name begins with `__Host-`, which makes browsers restrict it to
//! this host, this path and TLS. All ports of a host share their cookies, so the cookie's name
//! includes the cluster id.

use axum::http::{HeaderMap, HeaderValue, header};

use ringfort_admin::access::session::Session;
use ringfort_admin::access::session::sign_on::Flow;
use ringfort_base::id::ClusterId;
use ringfort_base::limits::SESSION_TTL;

const FLOW_SUFFIX: &str = "-sign-on";
/// Each browser tab that is signing in at the provider has its own cookie. A fixed number of names
/// bounds the browser's `Cookie` header.
const FLOW_SLOTS: [&str; 4] = ["-1", "-2", "-3", "-4"];
/// How long a user has to complete a single sign-on at the identity provider.
const FLOW_TTL_S: u64 = 600;

/// Returns the `Set-Cookie` for a session that has just begun. `secure` is whether the browser uses
/// HTTPS.
pub fn set(session: &Session, secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(
        &name(secure, cluster),
        secure,
        session.secret.reveal(),
        SESSION_TTL.as_secs(),
    )
}

/// Returns the `Set-Cookie` that removes the session cookie.
pub fn clear(secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(&name(secure, cluster), secure, "", 0)
}

/// Returns the `Set-Cookie` for a rescue console's session. The cookie has its own name, so the
/// normal session survives.
pub fn set_rescue(session: &Session, secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(
        &rescue_name(secure, cluster),
        secure,
        session.secret.reveal(),
        SESSION_TTL.as_secs(),
    )
}

pub fn clear_rescue(secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(&rescue_name(secure, cluster), secure, "", 0)
}

/// Returns the `Set-Cookie` that begins a single sign-on. It uses a cookie name that the browser
/// does not have yet, or overwrites the first if all are in use.
#[must_use]
pub fn begin_flow(
    flow: &Flow,
    headers: &HeaderMap,
    secure: bool,
    cluster: ClusterId,
) -> HeaderValue {
    let names = flow_names(secure, cluster);
    let name = names
        .iter()
        .find(|name| values(headers, name).next().is_none())
        .unwrap_or(&names[0]);
    header_value(name, secure, &flow.to_cookie(), FLOW_TTL_S)
}

/// Returns the single sign-on with this `state`, and the `Set-Cookie` that ends it.
pub fn find_flow(
    state: &str,
    headers: &HeaderMap,
    secure: bool,
    cluster: ClusterId,
) -> Option<(Flow, HeaderValue)> {
    flow_names(secure, cluster).iter().find_map(|name| {
        let flow =
            Flow::of_cookie(read_named(headers, name)?).filter(|flow| flow.state() == state)?;
        Some((flow, header_value(name, secure, "", 0)))
    })
}

fn flow_names(secure: bool, cluster: ClusterId) -> [String; FLOW_SLOTS.len()] {
    FLOW_SLOTS.map(|slot| name(secure, cluster) + slot + FLOW_SUFFIX)
}

fn header_value(name: &str, secure: bool, value: &str, max_age_s: u64) -> HeaderValue {
    let secure_attribute = if secure { "; Secure" } else { "" };
    // The browser returns from the provider's site, and would not send a `SameSite=Strict` cookie
    // with that request.
    let same_site = if name.ends_with(FLOW_SUFFIX) {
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

fn name(secure: bool, cluster: ClusterId) -> String {
    format!("{}ringfort-{cluster}", if secure { "__Host-" } else { "" })
}

fn rescue_name(secure: bool, cluster: ClusterId) -> String {
    format!("{}-rescue", name(secure, cluster))
}

/// Returns the session's secret in a request. Returns `None` if the cookie appears twice, because
/// this cluster cannot have set both.
pub(super) fn read(headers: &HeaderMap, secure: bool, cluster: ClusterId) -> Option<&str> {
    read_named(headers, &name(secure, cluster))
}

pub(super) fn read_rescue(headers: &HeaderMap, secure: bool, cluster: ClusterId) -> Option<&str> {
    read_named(headers, &rescue_name(secure, cluster))
}

fn read_named<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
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

    use super::{Flow, begin_flow, clear, find_flow, read, set};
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
        let secure_cookie = set(&session, true, CLUSTER);
        let expected = format!(
            "__Host-ringfort-{CLUSTER}=s-3_x; Max-Age=43200; Path=/; HttpOnly; SameSite=Strict; Secure"
        );
        assert_eq!(secure_cookie.to_str().unwrap(), expected);
        let plain_cookie = set(&session, false, CLUSTER);
        let text = plain_cookie.to_str().unwrap();
        assert!(
            text.starts_with(&format!("ringfort-{CLUSTER}=s-3_x; ")),
            "{text}"
        );
        assert!(text.ends_with("; SameSite=Strict"), "{text}");
        let cleared = format!("__Host-ringfort-{CLUSTER}=; Max-Age=0; Path=/; ");
        assert!(clear(true, CLUSTER).to_str().unwrap().starts_with(&cleared));
        assert!(!format!("{secure_cookie:?}").contains("s-3_x"));
    }

    #[test]
    fn two_tabs_sign_on_at_once() {
        let mut headers = HeaderMap::new();
        let flows = ["/first", "/second"].map(|next| Flow::new("https://console", next).unwrap());
        for flow in &flows {
            let set_cookie = begin_flow(flow, &headers, true, CLUSTER);
            let (pair, _) = set_cookie.to_str().unwrap().split_once(';').unwrap();
            headers.append(header::COOKIE, pair.parse().unwrap());
        }

        for flow in &flows {
            assert_eq!(
                find_flow(&flow.state(), &headers, true, CLUSTER)
                    .unwrap()
                    .0
                    .next,
                flow.next
            );
        }
        assert!(find_flow("other", &headers, true, CLUSTER).is_none());
    }

    #[test]
    fn session_cookie_is_read_only_if_it_appears_exactly_once() {
        let read = |lines: &[&str], secure| {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(
                    header::COOKIE,
                    HeaderValue::from_bytes(line.as_bytes()).unwrap(),
                );
            }
            read(&headers, secure, CLUSTER).map(str::to_owned)
        };
        let plain_cookie = format!("ringfort-{CLUSTER}=b");
        let secure = format!("__Host-ringfort-{CLUSTER}=x=y");
        let of_another_cluster = format!("__Host-ringfort-{}=z", ClusterId(8));
        assert_eq!(
            read(
                &[&format!("city=Köln; {secure} ; c; {of_another_cluster}")],
                true
            ),
            Some("x=y".to_owned())
        );
        assert_eq!(read(&["a=1", &plain_cookie], false), Some("b".to_owned()));
        assert_eq!(read(&[&plain_cookie, &of_another_cluster], true), None);
        assert_eq!(
            read(&[&secure], false),
            None,
            "it would not have come over plain HTTP"
        );
        assert_eq!(read(&[&format!("{secure}; {secure}")], true), None);
        assert_eq!(read(&[&secure, &secure], true), None);
        assert_eq!(read(&[], true), None);
    }
}
