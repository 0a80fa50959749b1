//! Keeps admins from stealing the secrets in the cluster's settings. Without these checks, an admin
//! could change a server, proxy or certificate authority (CA) setting so that a secret is sent to
//! their own server. Such a change is therefore refused, or removes the secret.
//!
//! A machine's owner (a person with local access to it) is mostly exempt, because the owner can
//! read the machine's disk anyway.

use ringfort_base::redact;
use ringfort_proto::control::settings::{
    self, MAIL_PASSWORD, MAIL_SERVER, SettingChanges, Settings,
};
use ringfort_proto::control::settings::{OIDC_SECRET, S3_SECRET, S3_URL};

/// The settings that hold a URL, which may contain a secret.
const URL_SETTINGS: [&str; 3] = ["update_url", "support_url", "hub_url"];
/// The proxy setting and the CA setting for connections to the URLs in [`URL_SETTINGS`].
pub(super) const CONNECTION_SETTINGS: [&str; 2] = ["update_proxy", "update_ca"];

/// Whether `url` holds a password or signature that could be intercepted by changing
/// `connection_setting`, which is one of [`CONNECTION_SETTINGS`].
pub(super) fn could_reveal_secret(connection_setting: &str, url: &str) -> bool {
    // For an HTTP URL, the dangerous setting is the proxy, which can read plain requests. For an
    // HTTPS URL it is the CA, because interception requires a trusted certificate.
    redact::without_credentials(url) != url
        && (connection_setting == "update_ca") == url.starts_with("https://")
}

fn gets_new_value(settings: &Settings, changes: &SettingChanges, key: &str) -> bool {
    changes
        .get(key)
        .and_then(Option::as_ref)
        .is_some_and(|new_value| settings.get(key) != Some(new_value))
}

/// Finds a proxy or CA change that would expose the secret in a stored URL. Returns the name of the
/// changed setting, and the name of the URL's setting.
pub(super) fn find_revealing_change(
    settings: &Settings,
    changes: &SettingChanges,
) -> Option<(&'static str, &'static str)> {
    for connection_setting in CONNECTION_SETTINGS {
        if !gets_new_value(settings, changes, connection_setting) {
            continue;
        }

        for url_setting in URL_SETTINGS {
            if !changes.contains_key(url_setting)
                && let Some(url) = settings.get(url_setting)
                && could_reveal_secret(connection_setting, url.reveal())
            {
                return Some((connection_setting, url_setting));
            }
        }
    }
    None
}

/// Returns the names of the password settings that must be removed along with `changes`. These
/// passwords would otherwise be sent to a different server.
pub fn passwords_to_drop(
    settings: &Settings,
    changes: &SettingChanges,
    is_machine_owner: bool,
) -> Vec<&'static str> {
    let mut dropped_settings = Vec::new();
    if drops_mail_password(settings, changes, is_machine_owner) {
        dropped_settings.push(MAIL_PASSWORD);
    }

    for (server_setting, secret_setting) in [("oidc_issuer", OIDC_SECRET), (S3_URL, S3_SECRET)] {
        let is_server_changed = gets_new_value(settings, changes, server_setting)
            && (!is_machine_owner || settings.contains_key(server_setting));
        if is_server_changed
            && settings.contains_key(secret_setting)
            && !changes.contains_key(secret_setting)
        {
            dropped_settings.push(secret_setting);
        }
    }
    dropped_settings
}

/// Whether the mail password must be removed along with `changes`. It is kept if `changes` includes
/// the password. Otherwise it is removed in these cases:
/// - The stored mail server is replaced or unset.
/// - Anyone but the machine's owner gives `mail_ca` a new value.
/// - Anyone but the machine's owner stores the first mail server. The password may be meant for a
///   server in a machine's configuration file.
fn drops_mail_password(
    settings: &Settings,
    changes: &SettingChanges,
    is_machine_owner: bool,
) -> bool {
    let is_redirected_by_non_owner = !is_machine_owner
        && [MAIL_SERVER, "mail_ca"]
            .into_iter()
            .any(|key| gets_new_value(settings, changes, key));
    let has_untouched_password =
        settings.contains_key(MAIL_PASSWORD) && !changes.contains_key(MAIL_PASSWORD);
    (is_redirected_by_non_owner && has_untouched_password)
        || settings::drops_mail_password(settings, changes)
}
