//! Parses the mail settings, and composes messages.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use lettre::Message;
use lettre::message::{Mailbox, MultiPart, SinglePart};

use crate::settings::support::SupportSettings;
use ringfort_base::address;
use ringfort_base::rng;
use ringfort_base::text;
use ringfort_config::Config;
use ringfort_proto::control::settings::MAIL_SERVER;
use ringfort_proto::secret::Secret;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MailOptions {
    /// The URL of the SMTP relay, such as `smtp://HOST:PORT`. Its scheme selects the
    /// [`SmtpSecurity`].
    pub relay_url: String,
    pub user: String,
    password: Option<Password>,
    pub from: String,
    pub to: Vec<String>,
    /// The recipients of the alarms that the deployed app raises, each as `ALARM=ADDRESS`.
    pub alarm_recipients: Vec<String>,
    /// The trusted certificate authorities, as PEM text or a file name. `None` uses the system's
    /// trust store.
    pub authorities: Option<String>,
    /// Whether this machine ignores the cluster's `mail_ca` because it has its own
    /// `mail_password_file`. An admin could otherwise set `mail_ca` to impersonate the relay and
    /// steal that password.
    ignores_cluster_ca: bool,
    /// Whether to send a mail each Monday even if nothing is wrong. A missing weekly mail then
    /// shows that sending is broken.
    pub sends_weekly_mail: bool,
    /// The host name that this machine sends in the SMTP greeting (`EHLO`).
    pub helo_name: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Password {
    /// The password is the file's first line.
    File(PathBuf),
    FromClusterSettings(Secret),
}

/// How the connection to a relay is protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SmtpSecurity {
    /// `smtps://`
    Tls,
    /// `smtp://`
    StartTls,
    /// `smtp+plain://`
    None,
}

/// Why a mail setting is unusable, or a message cannot be composed.
#[derive(Debug, thiserror::Error)]
pub enum MailError {
    #[error("write it as smtp://HOST or smtp://HOST:PORT")]
    MalformedRelay,
    #[error("{address:?} has a control character")]
    ControlCharacter { address: String },
    #[error("`{address}` is no mail address; separate several by commas")]
    MalformedAddress { address: String },
    #[error("{}: {source}", path.display())]
    PasswordFile { path: PathBuf, source: io::Error },
    /// The system could not supply random bytes for the `Message-ID`.
    #[error(transparent)]
    Random(io::Error),
    #[error(transparent)]
    Compose(#[from] lettre::error::Error),
}

/// Fails if the user's password would be sent to `relay_url` without TLS.
pub fn check_login_uses_tls(relay_url: &str, user: &str) -> Result<(), &'static str> {
    match parse_relay_url(relay_url) {
        Some((_, _, SmtpSecurity::None)) if !user.is_empty() => Err(
            "a password is never sent without TLS; unset `mail_user`, or use smtp:// in `mail_server`",
        ),
        _ => Ok(()),
    }
}

/// Parses a relay's URL into host, port and security.
pub fn parse_relay_url(relay_url: &str) -> Option<(String, u16, SmtpSecurity)> {
    let (_, path) = address::split_origin(relay_url)?;
    if !path.trim_end_matches('/').is_empty() || relay_url.contains('@') {
        return None;
    }

    let relay = address::Server::from_url(relay_url)?;
    let (security, default_port) = match relay.scheme.as_str() {
        "smtps" => (SmtpSecurity::Tls, 465),
        "smtp" => (SmtpSecurity::StartTls, 587),
        "smtp+plain" => (SmtpSecurity::None, 25),
        _ => return None,
    };
    Some((relay.host, relay.port.unwrap_or(default_port), security))
}

fn parse_mailbox(text: &str) -> Result<Mailbox, MailError> {
    if text.contains(char::is_control) {
        return Err(MailError::ControlCharacter {
            address: text.to_owned(),
        });
    }
    text.parse()
        .map_err(|_invalid| MailError::MalformedAddress {
            address: text.to_owned(),
        })
}

/// Validates the value of a setting that holds a relay or mail addresses. Other keys always pass.
pub fn check_setting(key: &str, value: &str) -> Result<(), MailError> {
    match key {
        MAIL_SERVER => parse_relay_url(value)
            .map(drop)
            .ok_or(MailError::MalformedRelay),
        "mail_from" => parse_mailbox(value).map(drop),
        "hub_url" => value
            .strip_prefix("mailto:")
            .map_or(Ok(()), |address| parse_mailbox(address).map(drop)),
        "mail_to" | "support_mail" => value
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .try_for_each(|item| parse_mailbox(item).map(drop)),
        "mail_alarms" => value
            .split(',')
            .filter_map(|item| item.split_once('='))
            .try_for_each(|(_, to)| parse_mailbox(to.trim()).map(drop)),
        _ => Ok(()),
    }
}

impl MailOptions {
    pub fn from_config(
        config: &Config,
        cluster_password: Option<&Secret>,
        node_name: &str,
    ) -> Option<Self> {
        // Use the machine's `mail_password_file` only if the relay is also set in the machine's own
        // configuration. If the relay comes from the cluster's settings, an admin could steal the
        // password by changing the relay.
        let password_file = if config.is_set_by_cluster(MAIL_SERVER) {
            None
        } else {
            config.non_empty_value("mail_password_file")
        };
        // With a password file, also ignore a cluster-wide certificate authority, which would let
        // an admin impersonate the relay.
        let ignores_cluster_ca = password_file.is_some() && config.is_set_by_cluster("mail_ca");
        let password = match password_file {
            Some(password_file) => Some(Password::File(password_file.into())),
            None => cluster_password.cloned().map(Password::FromClusterSettings),
        };

        // RFC 5321 §4.1.4 asks for a fully qualified host name in the greeting. The kernel's host
        // name is often not qualified, so prefer a configured name.
        let qualified_name = config
            .certificate_names()
            .into_iter()
            .find(|name| name.contains('.') && name.parse::<IpAddr>().is_err());

        Some(Self {
            relay_url: config.non_empty_value(MAIL_SERVER)?,
            user: config.non_empty_value("mail_user").unwrap_or_default(),
            password,
            from: config
                .non_empty_value("mail_from")
                .unwrap_or_else(|| format!("ringfort@{node_name}")),
            to: config.list("mail_to"),
            alarm_recipients: config.list("mail_alarms"),
            authorities: if ignores_cluster_ca {
                None
            } else {
                config.non_empty_value("mail_ca")
            },
            ignores_cluster_ca,
            sends_weekly_mail: config
                .non_empty_value("mail_weekly")
                .is_some_and(|value| value == "true"),
            helo_name: qualified_name.unwrap_or_else(|| {
                rustix::system::uname()
                    .nodename()
                    .to_string_lossy()
                    .into_owned()
            }),
        })
    }

    /// The advice for a relay whose certificate is not trusted.
    pub fn certificate_advice(&self) -> &'static str {
        if self.ignores_cluster_ca {
            "this machine has its own `mail_password_file`, so it ignores the cluster's `mail_ca`; set `mail_ca` in its file"
        } else {
            "give its authority, or its own certificate, in `mail_ca`"
        }
    }

    /// These options, addressed to the recipients of support bundles. Falls back to `mail_to` if no
    /// support address is configured. `None` if there is no recipient at all.
    pub fn for_bundles(&self, support: &SupportSettings) -> Option<Self> {
        let to = if support.mail_recipients.is_empty() {
            &self.to
        } else {
            &support.mail_recipients
        };
        (!to.is_empty()).then(|| Self {
            to: to.clone(),
            ..self.clone()
        })
    }

    /// A copy of these options with other recipients.
    pub fn addressed_to(&self, to: Vec<String>) -> Self {
        Self { to, ..self.clone() }
    }

    /// The recipients that are configured for one alarm of the app. If `alarm` is `None`, returns
    /// the recipients of all the app's alarms.
    pub fn recipients_of(&self, alarm: Option<&str>) -> Vec<String> {
        let rules = self
            .alarm_recipients
            .iter()
            .filter_map(|item| item.split_once('='));
        let matching_rules =
            rules.filter(|(name, _)| alarm.is_none_or(|alarm| [alarm, "*"].contains(&name.trim())));
        BTreeSet::from_iter(matching_rules.map(|(_, to)| to.trim().to_owned()))
            .into_iter()
            .collect()
    }

    /// The relay's password, if there is one. May do blocking I/O, to read the password file.
    pub fn password(&self) -> Result<Option<String>, MailError> {
        Ok(match &self.password {
            None => None,
            Some(Password::FromClusterSettings(secret)) => Some(secret.reveal().to_owned()),
            Some(Password::File(file)) => {
                let to_file_error = |source| MailError::PasswordFile {
                    path: file.clone(),
                    source,
                };
                let bytes = std::fs::read(file).map_err(to_file_error)?;
                let text = text::decode(&bytes)
                    .map_err(|error| to_file_error(std::io::Error::other(error)))?;
                Some(text.lines().next().unwrap_or_default().to_owned())
            }
        })
    }

    pub fn compose(&self, subject: &str, parts: MultiPart) -> Result<Vec<u8>, MailError> {
        let message_id = format!(
            "<{:032x}@ringfort>",
            rng::u128().map_err(MailError::Random)?
        );

        let mut message = Message::builder()
            .from(parse_mailbox(&self.from)?)
            .subject(sanitize_header(subject))
            .message_id(Some(message_id));
        for to in &self.to {
            message = message.to(parse_mailbox(to)?);
        }

        Ok(message.multipart(parts)?.formatted())
    }

    pub fn compose_text(&self, subject: &str, text: String) -> Result<Vec<u8>, MailError> {
        self.compose(
            subject,
            MultiPart::mixed().singlepart(SinglePart::plain(text)),
        )
    }
}

/// Replaces control characters with spaces, so that untrusted text is safe in a header. A line
/// break would start another header.
pub fn sanitize_header(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::{MailOptions, SmtpSecurity, parse_relay_url};
    use ringfort_config::Config;
    use ringfort_proto::secret::Secret;

    #[test]
    fn a_local_password_file_is_not_used_for_a_relay_from_the_cluster_settings() {
        let machine_config =
            Config::from_text("mail_user = \"u\"\nmail_password_file = \"/etc/passwd\"").unwrap();
        let config = machine_config.with_cluster_settings(
            &[(
                "mail_server".to_owned(),
                Secret::new("smtp://other".to_owned()),
            )]
            .into(),
        );
        assert_eq!(
            MailOptions::from_config(&config, None, "n1")
                .unwrap()
                .password()
                .unwrap(),
            None
        );
    }

    #[test]
    fn a_machine_that_ignores_the_clusters_authority_reports_it() {
        let machine_config =
            Config::from_text("mail_server = \"smtp://relay\"\nmail_password_file = \"/p\"")
                .unwrap();
        let config = machine_config.with_cluster_settings(
            &[("mail_ca".to_owned(), Secret::new("/ca.pem".to_owned()))].into(),
        );
        let options_without_ca = MailOptions::from_config(&config, None, "n1").unwrap();
        assert_eq!(options_without_ca.authorities, None);
        assert!(
            options_without_ca
                .certificate_advice()
                .contains("ignores the cluster's `mail_ca`")
        );
        assert!(!options().certificate_advice().contains("ignores"));
    }

    fn options() -> MailOptions {
        let config = Config::from_text(
            "mail_server = \"smtp://relay\"\nmail_to = \"Support <help@vendor.example>\"",
        )
        .unwrap();
        MailOptions::from_config(&config, None, "n1").unwrap()
    }

    #[test]
    fn a_line_break_in_a_subject_cannot_inject_a_header() {
        let mail = String::from_utf8(
            options()
                .compose_text("n1\r\nBcc: all@site.example", "x".to_owned())
                .unwrap(),
        )
        .unwrap();
        let (head, _) = mail.split_once("\r\n\r\n").unwrap();
        assert!(!head.lines().any(|line| line.starts_with("Bcc")), "{head}");
    }

    #[test]
    fn a_line_break_in_an_address_is_refused() {
        for text in [
            "a@site.example\r\nBcc: all@site.example",
            "\"A\r\nBcc: all@site.example\" <a@site.example>",
            "A\r\n B <a@site.example>",
        ] {
            for options in [
                MailOptions {
                    from: text.to_owned(),
                    ..options()
                },
                MailOptions {
                    to: vec![text.to_owned()],
                    ..options()
                },
            ] {
                assert!(
                    options.compose_text("s", "x".to_owned()).is_err(),
                    "{options:?}"
                );
            }
        }
    }

    #[test]
    fn a_relay_url_is_parsed_into_host_port_and_security() {
        assert_eq!(
            parse_relay_url("smtp://a.example/"),
            Some(("a.example".to_owned(), 587, SmtpSecurity::StartTls))
        );
        assert_eq!(
            parse_relay_url("smtps://[::1]"),
            Some(("::1".to_owned(), 465, SmtpSecurity::Tls))
        );
        assert_eq!(
            parse_relay_url("smtp://[::1]:25"),
            Some(("::1".to_owned(), 25, SmtpSecurity::StartTls))
        );
        assert_eq!(
            parse_relay_url("smtp+plain://relay"),
            Some(("relay".to_owned(), 25, SmtpSecurity::None))
        );
        assert_eq!(
            (parse_relay_url("smtp://a:b"), parse_relay_url("smtp://:25")),
            (None, None)
        );
    }
}
