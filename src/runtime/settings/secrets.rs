//! Binds each hidden secret to the relay, proxy and authority that it was set with. Otherwise an
//! admin could read it by naming one of their own. The owner of a machine can read its disk anyway.

use ringfort_base::redact;
use ringfort_proto::control::settings::{self, Changes, MAIL_PASSWORD, MAIL_SERVER, Settings};
use ringfort_proto::control::settings::{OIDC_SECRET, S3_SECRET, S3_URL};

/// The settings whose URL may contain a secret.
const ADDRESSES: [&str; 3] = ["update_url", "support_url", "hub_url"];
/// The settings that decide through which proxy, and with which authority, those URLs are reached.
pub(super) const ROUTE_SETTINGS: [&str; 2] = ["update_proxy", "update_ca"];

/// Whether whoever controls this setting could read a password or a signature in the address.
pub(super) fn reveals(route: &str, address: &str) -> bool {
    // A proxy sees nothing inside TLS, unless it also has an authority.
    redact::addresses(address) != address
        && (route == "update_ca") == address.starts_with("https://")
}

fn is_new(settings: &Settings, changes: &Changes, key: &str) -> bool {
    changes
        .get(key)
        .and_then(Option::as_ref)
        .is_some_and(|new| settings.get(key) != Some(new))
}

/// A setting that an admin changes, and the stored address whose secret it would reveal.
pub(super) fn revealed(
    settings: &Settings,
    changes: &Changes,
) -> Option<(&'static str, &'static str)> {
    for route in ROUTE_SETTINGS {
        if !is_new(settings, changes, route) {
            continue;
        }

        for key in ADDRESSES {
            if !changes.contains_key(key)
                && let Some(address) = settings.get(key)
                && reveals(route, address.reveal())
            {
                return Some((route, key));
            }
        }
    }
    None
}

/// The passwords that these changes must also remove.
pub fn dropped_passwords(
    settings: &Settings,
    changes: &Changes,
    is_owner: bool,
) -> Vec<&'static str> {
    let mut dropped = Vec::new();
    if drops_mail_password(settings, changes, is_owner) {
        dropped.push(MAIL_PASSWORD);
    }

    for (address, secret) in [("oidc_issuer", OIDC_SECRET), (S3_URL, S3_SECRET)] {
        let changes_server =
            is_new(settings, changes, address) && (!is_owner || settings.contains_key(address));
        if changes_server && settings.contains_key(secret) && !changes.contains_key(secret) {
            dropped.push(secret);
        }
    }
    dropped
}

/// Whether these changes must also remove the mail password. The relay that it was set for may be
/// in a machine's file.
fn drops_mail_password(settings: &Settings, changes: &Changes, is_owner: bool) -> bool {
    let changes_server = !is_owner
        && [MAIL_SERVER, "mail_ca"]
            .into_iter()
            .any(|key| is_new(settings, changes, key));
    let is_kept = settings.contains_key(MAIL_PASSWORD) && !changes.contains_key(MAIL_PASSWORD);
    (changes_server && is_kept) || settings::drops_password(settings, changes)
}
