//! Defines the shared keys: configuration keys that can be set once for the whole cluster. A
//! machine's own configuration overrides the cluster's value.

use std::path::Path;

use crate::keys::KEYS;
use crate::{Config, ConfigError, Source};
use ringfort_base::redact;
use ringfort_base::{checksum, codec};
use ringfort_proto::control::settings::OIDC_SECRET;
use ringfort_proto::control::settings::{MAIL_PASSWORD, S3_SECRET, S3_URL, Settings};
use ringfort_proto::level::FormatLevel;
use ringfort_proto::privacy;

/// The value of `backup_dir` that selects the directory `backups` inside each machine's data
/// directory.
pub const BACKUPS_IN_DATA_DIR: &str = "backups";
/// The value of `backup_dir` that turns backups off. It has the same effect on release 0.5.0, which
/// does not know the keyword: that release reads it as a relative path, and so makes no backups.
pub const BACKUPS_OFF: &str = "off";
/// The directory inside the data directory that holds the backups while `backup_dir` is not set.
pub const DEFAULT_BACKUP_DIR: &str = "default-backups";
const PEM_START: &str = "-----BEGIN";

/// Related keys, such as all keys for mail, that an operator sets and tests together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyGroup {
    pub name: &'static str,
    pub keys: &'static [&'static str],
}

/// Security settings. Only the operating system user who owns a node may change them. They limit
/// what the cluster's admins can make a machine do: which servers it calls, which files it reads
/// and which code it runs.
pub const GUARDS: KeyGroup = KeyGroup {
    name: "guards",
    keys: &[
        "may_call",
        "call_proxy",
        "call_direct",
        "import_dir",
        "update_keys",
        "app_unsigned",
    ],
};

pub const KEY_GROUPS: [KeyGroup; 14] = [
    KeyGroup {
        name: "backups",
        keys: &[
            "backup_dir",
            "backup_space",
            "backup_every",
            "backup_keep",
            "backup_increments",
            "backup_key",
            "backup_without",
        ],
    },
    KeyGroup {
        name: "s3",
        keys: &[
            S3_URL,
            "backup_s3_folder",
            "backup_s3_region",
            "backup_s3_access_key",
            S3_SECRET,
            "backup_s3_encryption",
            "backup_s3_kms_key",
        ],
    },
    KeyGroup {
        name: "mail",
        keys: &[
            "mail_server",
            "mail_to",
            "mail_alarms",
            "mail_from",
            "mail_user",
            MAIL_PASSWORD,
            "mail_weekly",
            "mail_ca",
        ],
    },
    KeyGroup {
        name: "hub",
        keys: &["hub_url", "hub_bundles", "check_in_every"],
    },
    KeyGroup {
        name: "support",
        keys: &["support_mail", "support_url", "support_key"],
    },
    KeyGroup {
        name: "updates",
        keys: &["update_url", "update_proxy", "update_ca", "update_window"],
    },
    KeyGroup {
        name: "snmp",
        keys: &["snmp_master"],
    },
    KeyGroup {
        name: "address",
        keys: &["cluster_names", "site_name"],
    },
    KeyGroup {
        name: "web",
        keys: &["web_port", "web_url", "web_console_url", "web_proxies"],
    },
    KeyGroup {
        name: "cors",
        keys: &["cors_origins"],
    },
    KeyGroup {
        name: "calls",
        keys: &["call_ca"],
    },
    KeyGroup {
        name: "syslog",
        keys: &[
            "syslog_url",
            "syslog_ca",
            "syslog_framing",
            "syslog_resend_from",
        ],
    },
    KeyGroup {
        name: "oidc",
        keys: &[
            "oidc_issuer",
            "oidc_client",
            OIDC_SECRET,
            "oidc_scopes",
            "oidc_claim",
            "oidc_request_scopes",
            "oidc_audiences",
        ],
    },
    GUARDS,
];

/// Every shared key with its group.
pub fn keys() -> impl Iterator<Item = (&'static str, KeyGroup)> {
    KEY_GROUPS
        .into_iter()
        .flat_map(|group| group.keys.iter().map(move |key| (*key, group)))
}

/// The group that is called `name`, or that contains the key `name`.
pub fn find_group(name: &str) -> Option<KeyGroup> {
    KEY_GROUPS
        .into_iter()
        .find(|group| group.name == name || group.keys.contains(&name))
}

/// The default value and the help text of a shared key.
pub fn default_and_help(name: &str) -> (&'static str, &'static str) {
    let key = KEYS.iter().find(|key| key.name == name);
    let password_help = if name == OIDC_SECRET {
        "the client's secret; it can be set and never read"
    } else if name == S3_SECRET {
        "the secret of that access key; it can be set and never read"
    } else {
        "the password at the relay; it can be set and never read"
    };
    key.map_or(("", password_help), |key| (key.default, key.help))
}

/// The error message for a key that cannot be set for the whole cluster.
pub fn not_shared_message(name: &str) -> String {
    if KEYS.iter().any(|key| key.name == name) {
        return format!(
            "`{name}` belongs to one machine; set it in that machine's `ringfort.toml`"
        );
    }
    let most_similar_key = keys()
        .map(|(key, _)| key)
        .min_by_key(|key| crate::edit_distance(name, key))
        .unwrap_or_default();
    format!("there is no such setting; the most similar one is `{most_similar_key}`")
}

/// The lowest format level at which this setting may be stored. A format level is a version of the
/// stored data formats. The cluster uses a level only once every machine's release supports it.
pub fn required_level(key: &str, value: &str) -> FormatLevel {
    let is_plaintext_mail_relay =
        key == "mail_server" && value.starts_with(crate::check::PLAIN_RELAY_SCHEME);
    let is_retention_duration = key == "backup_keep" && value.parse::<usize>().is_err();
    let level_four_keys = [
        "backup_increments",
        "backup_s3_encryption",
        "backup_s3_kms_key",
    ];
    if is_plaintext_mail_relay || is_retention_duration || level_four_keys.contains(&key) {
        FormatLevel::FOUR
    } else {
        FormatLevel::OLDEST
    }
}

/// Whether a key holds a password or a similar secret. Its value can be set, but is never shown.
pub fn is_password(key: &str) -> bool {
    [MAIL_PASSWORD, OIDC_SECRET, S3_SECRET].contains(&key)
}

pub fn is_pem(value: &str) -> bool {
    value.contains(PEM_START)
}

/// Removes passwords and query strings (which may hold a signature) from the URLs in `value`.
/// Returns `None` if the whole value is secret, as for `mail_password`.
pub fn redacted_value(key: &str, value: &str) -> Option<String> {
    if is_password(key) {
        None
    } else if is_pem(value) {
        Some(value.to_owned())
    } else {
        Some(redact::without_credentials(value))
    }
}

/// Formats a value as one line for display. Passwords and query strings are removed from its URLs.
/// PEM text is replaced by its size and fingerprints.
pub fn format_for_display(value: &str) -> String {
    if !is_pem(value) {
        return redact::without_credentials(value);
    }

    let der_bodies = value
        .split("-----")
        .skip(2)
        .step_by(4)
        .filter_map(|base64_body| {
            codec::from_base64(&base64_body.replace(char::is_whitespace, ""))
        });
    let fingerprints: Vec<_> = der_bodies
        .map(|der| format!("{:.16}", codec::hex(&checksum::sha256(&[&der]))))
        .collect();
    format!(
        "PEM text of {} bytes, SHA-256 {}",
        value.len(),
        fingerprints.join(", ")
    )
}

/// Describes the change of a key for the audit log, without secrets.
pub fn describe_change(key: &str, old_value: &str, new_value: &str) -> String {
    if is_password(key) {
        return format!(
            "`{key}` is {}",
            if new_value.is_empty() {
                "removed"
            } else {
                "set"
            }
        );
    }

    let describe = |value: &str| match value {
        "" => "nothing".to_owned(),
        _ if [
            "backup_every",
            "backup_keep",
            "backup_increments",
            "backup_key",
            "backup_space",
            "mail_weekly",
            "app_unsigned",
            "hub_bundles",
            "check_in_every",
        ]
        .contains(&key) =>
        {
            value.to_owned()
        }
        _ => privacy::mark_private(&format_for_display(value)),
    };
    format!(
        "`{key}` from {} to {}",
        describe(old_value),
        describe(new_value)
    )
}

/// Why a value cannot be set for the cluster. No message contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SharedValueError {
    #[error("has a private key; give certificates only")]
    PrivatePemKey,
    #[error("is a private key; give its public one, which `age-keygen -y FILE` prints")]
    PrivateAgeKey,
    #[error("must be one line of text")]
    ControlCharacter,
    #[error(
        "a part of this address is hidden; type all of it again, with its password or signature"
    )]
    RedactedAddress,
    #[error("percent-encode the signs of its login, such as %2F for a slash")]
    UnescapedLogin,
    #[error("must be a path that begins with /{alternatives}")]
    RelativePath { alternatives: &'static str },
    #[error(
        "the service has a /tmp and a /var/tmp of its own, which systemd deletes at each stop; \
         choose another directory, such as /var/backups/ringfort"
    )]
    PrivateTmp,
    /// The value fails the key's normal validation.
    #[error("{}", .0.reason)]
    Invalid(#[from] ConfigError),
}

impl Config {
    /// Checks a value for a shared key.
    pub fn check_shared_value(&self, key: &str, value: &str) -> Result<(), SharedValueError> {
        let is_inline_pem = key.ends_with("_ca") && is_pem(value);
        if is_inline_pem && value.contains("PRIVATE KEY") {
            return Err(SharedValueError::PrivatePemKey);
        }
        if value.contains("AGE-SECRET-KEY-") {
            return Err(SharedValueError::PrivateAgeKey);
        }
        if !is_inline_pem && value.contains(char::is_control) {
            return Err(SharedValueError::ControlCharacter);
        }

        if is_password(key) {
            return Ok(());
        }
        if value.contains('…') {
            return Err(SharedValueError::RedactedAddress);
        }
        if key == "update_proxy" && has_unescaped_login(value) {
            return Err(SharedValueError::UnescapedLogin);
        }

        let is_path = ["backup_dir", "import_dir", "snmp_master"].contains(&key)
            || key.ends_with("_ca") && !is_inline_pem;
        let is_keyword = key == "backup_dir" && [BACKUPS_IN_DATA_DIR, BACKUPS_OFF].contains(&value);
        if is_path && !Path::new(value).is_absolute() && !is_keyword {
            let alternatives = match key {
                "backup_dir" => {
                    ", or `backups` for a directory inside each machine's data directory, or `off`"
                }
                _ if key.ends_with("_ca") => ", or PEM text",
                _ => "",
            };
            return Err(SharedValueError::RelativePath { alternatives });
        }

        let mut candidate_config = self.clone();
        candidate_config.set(key, value.to_owned(), Source::Cluster)?;
        if candidate_config.has_backups_in_private_tmp() {
            return Err(SharedValueError::PrivateTmp);
        }
        Ok(())
    }

    /// Returns a copy in which the cluster's settings fill in the keys that this machine does not
    /// set. Values that are invalid for this release are skipped.
    pub fn with_cluster_settings(&self, settings: &Settings) -> Self {
        let mut merged = self.clone();
        for (key, _) in keys().filter(|(key, _)| self.explicit_value(key).is_none()) {
            if let Some(value) = settings
                .get(key)
                .map(|value| value.reveal())
                .filter(|value| self.check_shared_value(key, value).is_ok())
            {
                // The value is already validated, so `set` fails only for a password key. Ignore
                // that error, because `Config` does not store passwords.
                let _set_result = merged.set(key, value.to_owned(), Source::Cluster);
            }
        }
        merged
    }

    /// Describes each value that differs in `new_config`, for the audit log.
    pub fn describe_changes_to(&self, new_config: &Self) -> Vec<String> {
        self.differing_keys(new_config)
            .into_iter()
            .map(|key| describe_change(key, self.value(key), new_config.value(key)))
            .collect()
    }

    /// Whether the effective value of `key` comes from the cluster's settings.
    pub fn is_set_by_cluster(&self, key: &str) -> bool {
        self.values
            .get(key)
            .is_some_and(|(_, source)| *source == Source::Cluster)
    }
}

/// Whether the login (`user:password`) of a proxy URL contains a character that must be
/// percent-encoded. URL parsing and redaction would mistake that character for the end of the
/// login.
fn has_unescaped_login(url: &str) -> bool {
    let login = url
        .split_once("://")
        .and_then(|(_, rest)| rest.rsplit_once('@'));
    login.is_some_and(|(login, _)| login.contains(['/', '?', '#', ' ', '"', '`']))
}

#[cfg(test)]
mod tests {
    use super::{keys, redacted_value};
    use crate::Config;
    use ringfort_proto::control::settings::MAIL_PASSWORD;
    use ringfort_proto::secret::Secret;

    #[test]
    fn cluster_settings_apply_only_to_shared_keys_that_the_machine_does_not_set() {
        let machine_config = Config::from_text("backup_keep = 3\nmail_to = \"\"").unwrap();
        let cluster_settings = [
            ("backup_keep", "9"),
            ("mail_to", "a@b"),
            ("backup_every", "2h"),
            ("data", "/x"),
            ("mail_weekly", "maybe"),
        ];
        let merged = machine_config.with_cluster_settings(
            &cluster_settings
                .map(|(key, value)| (key.to_owned(), Secret::new(value.to_owned())))
                .into(),
        );
        assert_eq!(machine_config.differing_keys(&merged), ["backup_every"]);
    }

    #[test]
    fn backups_go_to_the_default_directory_unless_a_setting_overrides_it() {
        let uses_default_dir = |text| Config::from_text(text).unwrap().uses_default_backup_dir();
        assert!(uses_default_dir(""));
        assert!(uses_default_dir("backup_keep = 2"));

        let disabling_configs = [
            "backup_dir = 'off'",
            "backup_dir = ''",
            "backup_space = '0'",
            "backup_s3_url = 'https://s3.example/b'",
        ];
        for text in disabling_configs {
            assert!(!uses_default_dir(text), "{text}");
            assert!(
                Config::from_text(text)
                    .unwrap()
                    .explicit_backup_schedule()
                    .is_none(),
                "{text}"
            );
        }
        assert!(!uses_default_dir("backup_dir = '/mnt'"));
    }

    #[test]
    fn every_shared_key_changes_without_a_restart() {
        let config = Config::default();
        for (key, _) in keys().filter(|(key, _)| !super::is_password(key)) {
            assert!(
                config.rows().any(|row| row.key == key && row.is_reloadable),
                "{key}"
            );
        }
    }

    #[test]
    fn error_messages_and_redacted_values_contain_no_secret() {
        for (key, value) in [
            ("update_proxy", "ftp://ann:s3cret@proxy"),
            ("update_proxy", "http://plant:a/s3cret@proxy"),
            ("support_url", "htps://in.example/x?sig=s3cret"),
            ("support_key", "AGE-SECRET-KEY-1s3cret"),
            ("mail_ca", "-----BEGIN PRIVATE KEY-----s3cret"),
            (MAIL_PASSWORD, "s3cret\nmore"),
        ] {
            let error = Config::default()
                .check_shared_value(key, value)
                .unwrap_err();
            assert!(!error.to_string().contains("s3cret"), "{error}");
        }
        assert_eq!(
            redacted_value("support_url", "https://a/b?sig=s3cret").unwrap(),
            "https://a/b?…"
        );
        assert_eq!(redacted_value(MAIL_PASSWORD, "s3cret"), None);
    }
}
