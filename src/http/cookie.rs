//! The session cookie. Over TLS its name begins with `__Host-`, which makes browsers restrict it to this host, this
//! path and TLS. On plain loopback, where all ports of a machine share cookies, its name includes the cluster id.

use axum::http::{HeaderMap, HeaderValue, header};

use ringfort_admin::access::session::Session;
use ringfort_admin::access::session::sign_on::Flow;
use ringfort_base::id::ClusterId;
use ringfort_base::limits::SESSION_TTL;

const FLOW_SUFFIX: &str = "-sign-on";
/// The time for signing in at a provider.
const FLOW_SECONDS: u64 = 600;

/// `Set-Cookie` for a session that has just begun; `secure` is whether the browser uses HTTPS.
#[must_use]
pub fn set(session: &Session, secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(&name(secure, cluster), secure, session.secret.reveal(), SESSION_TTL.as_secs())
}

/// `Set-Cookie` that removes the session cookie.
#[must_use]
pub fn clear(secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(&name(secure, cluster), secure, "", 0)
}

/// `Set-Cookie` for a rescue console's session. It has its own name, so the normal session survives.
#[must_use]
pub fn set_rescue(session: &Session, secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(&rescue_name(secure, cluster), secure, session.secret.reveal(), SESSION_TTL.as_secs())
}

#[must_use]
pub fn clear_rescue(secure: bool, cluster: ClusterId) -> HeaderValue {
    header_value(&rescue_name(secure, cluster), secure, "", 0)
}

/// `Set-Cookie` for a single sign-on that begins, or with `None` for its end.
#[must_use]
pub fn set_flow(flow: Option<&Flow>, secure: bool, cluster: ClusterId) -> HeaderValue {
    let (value, max_age_s) = flow.map(|flow| (flow.to_cookie(), FLOW_SECONDS)).unwrap_or_default();
    header_value(&(name(secure, cluster) + FLOW_SUFFIX), secure, &value, max_age_s)
}

#[must_use]
pub fn read_flow(headers: &HeaderMap, secure: bool, cluster: ClusterId) -> Option<Flow> {
    Flow::of_cookie(read_named(headers, &(name(secure, cluster) + FLOW_SUFFIX))?)
}

fn header_value(name: &str, secure: bool, value: &str, max_age_s: u64) -> HeaderValue {
    let end = if secure { "; Secure" } else { "" };
    // The browser returns from the provider's site, and would not send a strict cookie then.
    let sites = if name.ends_with(FLOW_SUFFIX) { "Lax" } else { "Strict" };
    let text = format!("{name}={value}; Max-Age={max_age_s}; Path=/; HttpOnly; SameSite={sites}{end}");
    // Base64url and these constants are always a valid header value.
    let mut value = HeaderValue::from_str(&text).unwrap_or_else(|_never| HeaderValue::from_static(""));
    value.set_sensitive(true);
    value
}

fn name(secure: bool, cluster: ClusterId) -> String {
    if secure { "__Host-ringfort".to_owned() } else { format!("ringfort-{cluster}") }
}

fn rescue_name(secure: bool, cluster: ClusterId) -> String {
    format!("{}-rescue", name(secure, cluster))
}

/// The session's secret in a request. `None` if the cookie appears twice, because one of the two is not ours.
pub(super) fn read(headers: &HeaderMap, secure: bool, cluster: ClusterId) -> Option<&str> {
    read_named(headers, &name(secure, cluster))
}

pub(super) fn read_rescue(headers: &HeaderMap, secure: bool, cluster: ClusterId) -> Option<&str> {
    read_named(headers, &rescue_name(secure, cluster))
}

fn read_named<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let texts = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let pairs = texts.flat_map(|text| text.split(';')).filter_map(|pair| pair.trim().split_once('='));
    let mut mine = pairs.filter(|(given, _)| *given == name).map(|(_, value)| value);
    let secret = mine.next()?;
    mine.next().is_none().then_some(secret)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, HeaderValue, header};

    use super::{clear, read, set};
    use ringfort_admin::access::session::Session;
    use ringfort_base::id::ClusterId;
    use ringfort_base::redact::Redacted;
    use ringfort_base::time::WallTime;

    const CLUSTER: ClusterId = ClusterId(7);

    #[test]
    fn a_cookie_is_kept_to_its_host_and_away_from_scripts_and_other_sites() {
        let session = Session {
            secret: Redacted::new("s-3_x".to_owned()),
            user: "ann".to_owned(),
            expires: WallTime::from_millis(1),
        };
        let secure = set(&session, true, CLUSTER);
        let expected = "__Host-ringfort=s-3_x; Max-Age=43200; Path=/; HttpOnly; SameSite=Strict; Secure";
        assert_eq!(secure.to_str().unwrap(), expected);
        let plain = set(&session, false, CLUSTER);
        let text = plain.to_str().unwrap();
        assert!(
            text.starts_with(&format!("ringfort-{CLUSTER}=s-3_x; ")) && text.ends_with("; SameSite=Strict"),
            "{text}"
        );
        assert!(clear(true, CLUSTER).to_str().unwrap().starts_with("__Host-ringfort=; Max-Age=0; Path=/; "));
        assert!(!format!("{secure:?}").contains("s-3_x"));
    }

    #[test]
    fn only_one_cookie_of_our_name_is_read() {
        let read = |lines: &[&str], secure| {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(header::COOKIE, HeaderValue::from_str(line).unwrap());
            }
            read(&headers, secure, CLUSTER).map(str::to_owned)
        };
        let mine = format!("ringfort-{CLUSTER}=b");
        assert_eq!(read(&["a=1; __Host-ringfort=x=y ; c"], true), Some("x=y".to_owned()));
        assert_eq!(read(&["a=1", &mine], false), Some("b".to_owned()));
        assert_eq!(read(&[&mine], true), None);
        assert_eq!(read(&["__Host-ringfort=x"], false), None, "it would not have come over plain HTTP");
        assert_eq!(read(&["__Host-ringfort=x; __Host-ringfort=y"], true), None);
        assert_eq!(read(&["__Host-ringfort=x", "__Host-ringfort=y"], true), None);
        assert_eq!(read(&[], true), None);
    }
}
