//! Binds each stored secret to the server, proxy and certificate authority that it was set with.
//! Otherwise an admin could read the secret by pointing those settings at their own server. The
//! owner of a machine (a person with local access to it) is mostly exempt, because the owner can
//! read the machine's disk anyway.

use ringfort_base::redact;
use ringfort_proto::control::settings::{
    self, MAIL_PASSWORD, MAIL_SERVER, SettingChanges, Settings,
};
use ringfort_proto::control::settings::{OIDC_SECRET, S3_SECRET, S3_URL};

/// The settings whose URL may contain a secret.
const URL_SETTINGS: [&str; 3] = ["update_url", "support_url", "hub_url"];
/// The settings that decide through which proxy, and with which certificate authority, those URLs
/// are reached.
pub(super) const ROUTE_SETTINGS: [&str; 2] = ["update_proxy", "update_ca"];

/// Whether whoever controls the setting `route_setting` could read a password or a signature in
/// `address`.
pub(super) fn could_reveal_secret(route_setting: &str, address: &str) -> bool {
    // A proxy can read only plain HTTP. Reading HTTPS takes a trusted certificate authority.
    redact::without_credentials(address) != address
        && (route_setting == "update_ca") == address.starts_with("https://")
}

fn gets_new_value(settings: &Settings, changes: &SettingChanges, key: &str) -> bool {
    changes
        .get(key)
        .and_then(Option::as_ref)
        .is_some_and(|new| settings.get(key) != Some(new))
}

/// If the changes would reveal the secret in a stored URL, returns the changed proxy or authority
/// setting, and the setting that holds the URL.
pub(super) fn find_revealing_change(
    settings: &Settings,
    changes: &SettingChanges,
) -> Option<(&'static str, &'static str)> {
    for route_setting in ROUTE_SETTINGS {
        if !gets_new_value(settings, changes, route_setting) {
            continue;
        }

        for key in URL_SETTINGS {
            if !changes.contains_key(key)
                && let Some(address) = settings.get(key)
                && could_reveal_secret(route_setting, address.reveal())
            {
                return Some((route_setting, key));
            }
        }
    }
    None
}

/// The stored passwords that must be removed along with these changes, because the changes would
/// send them to another server.
pub fn passwords_to_drop(
    settings: &Settings,
    changes: &SettingChanges,
    is_owner: bool,
) -> Vec<&'static str> {
    let mut dropped = Vec::new();
    if drops_mail_password(settings, changes, is_owner) {
        dropped.push(MAIL_PASSWORD);
    }

    for (server_setting, secret_setting) in [("oidc_issuer", OIDC_SECRET), (S3_URL, S3_SECRET)] {
        let changes_server = gets_new_value(settings, changes, server_setting)
            && (!is_owner || settings.contains_key(server_setting));
        if changes_server
            && settings.contains_key(secret_setting)
            && !changes.contains_key(secret_setting)
        {
            dropped.push(secret_setting);
        }
    }
    dropped
}

/// Whether these changes must also remove the mail password. Setting a relay for the first time
/// counts as a change too, because the password may have been set for a relay that only a machine's
/// file names.
fn drops_mail_password(settings: &Settings, changes: &SettingChanges, is_owner: bool) -> bool {
    let changes_server = !is_owner
        && [MAIL_SERVER, "mail_ca"]
            .into_iter()
            .any(|key| gets_new_value(settings, changes, key));
    let keeps_password =
        settings.contains_key(MAIL_PASSWORD) && !changes.contains_key(MAIL_PASSWORD);
    (changes_server && keeps_password) || settings::drops_mail_password(settings, changes)
}
