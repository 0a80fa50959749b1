//! Defines the console's labels for the cluster-wide settings, and assigns each group of settings
//! to a page.

pub const MAIL_PATH: &str = "/settings/mail";
pub const VENDOR_PATH: &str = "/settings/vendor";
pub const CONNECTIONS_PATH: &str = "/settings/connections";
pub const SIGN_ON_PATH: &str = "/settings/sign-on";

/// Describes one group of settings: its display texts, and the page that shows it. Each group has
/// its own form.
pub struct GroupLabel {
    pub name: &'static str,
    /// The path of the page that contains the form.
    pub path: &'static str,
    /// The title of the page at `path`.
    pub page_title: &'static str,
    pub title: &'static str,
    pub description: &'static str,
}

pub static GROUPS: [GroupLabel; 14] = [
    GroupLabel {
        name: "backups",
        path: super::backups::PATH,
        page_title: "Backups",
        title: "Automatic backups",
        description: "Each machine saves the whole cluster in a file of its own. The test writes a small file.",
    },
    GroupLabel {
        name: "s3",
        path: super::backups::PATH,
        page_title: "Backups",
        title: "Backups to S3",
        description: "The cluster uploads one backup in each interval, with the settings of the automatic backups. Save the public keys there first. The test uploads, reads and deletes a small file, and sends one part of a backup's size.",
    },
    GroupLabel {
        name: "mail",
        path: MAIL_PATH,
        page_title: "Mail",
        title: "Alarm mail",
        description: "The cluster mails you each new alarm and crash. The test sends one mail from each machine.",
    },
    GroupLabel {
        name: "hub",
        path: VENDOR_PATH,
        page_title: "Vendor",
        title: "Your vendor's hub",
        description: "The site checks in there with a summary, and learns of new versions and of requests for bundles. The hub can run no command and change no setting. The test sends no summary.",
    },
    GroupLabel {
        name: "support",
        path: VENDOR_PATH,
        page_title: "Vendor",
        title: "Support",
        description: "Where the page Support sends its file, when you tell it to. The test sends no file and no mail.",
    },
    GroupLabel {
        name: "updates",
        path: VENDOR_PATH,
        page_title: "Vendor",
        title: "New releases",
        description: "Without a hub, the cluster reads this list once a day. The test reads the list and installs nothing.",
    },
    GroupLabel {
        name: "address",
        path: CONNECTIONS_PATH,
        page_title: "Connections",
        title: "One address for the cluster",
        description: "For a DNS name with several records, a floating address or a load balancer. The test checks each machine's certificate.",
    },
    GroupLabel {
        name: "snmp",
        path: CONNECTIONS_PATH,
        page_title: "Connections",
        title: "SNMP",
        description: "Each machine answers walks and sends traps through its own snmpd. The test opens a session there.",
    },
    GroupLabel {
        name: "web",
        path: CONNECTIONS_PATH,
        page_title: "Connections",
        title: "The app's pages",
        description: "Every machine serves the app's own web pages on a second port, with the console's addresses and certificate.",
    },
    GroupLabel {
        name: "cors",
        path: CONNECTIONS_PATH,
        page_title: "Connections",
        title: "Web pages (CORS)",
        description: "Web pages on other hosts that may read and write values with a token.",
    },
    GroupLabel {
        name: "calls",
        path: CONNECTIONS_PATH,
        page_title: "Connections",
        title: "Outgoing calls",
        description: "For sinks, sources, tasks, the app, the second site, single sign-on and S3. The test connects to each allowed server and sends no data.",
    },
    GroupLabel {
        name: "syslog",
        path: CONNECTIONS_PATH,
        page_title: "Connections",
        title: "Syslog",
        description: "Each machine sends the audit and its alarms. The test sends one message from each machine.",
    },
    GroupLabel {
        name: "oidc",
        path: SIGN_ON_PATH,
        page_title: "Single sign-on",
        title: "OpenID Connect",
        description: "At the provider, register each machine's address with the path /sign-in/oidc/callback as a redirect URI. Local users and one-time links keep working. The test reads the provider's keys and tries the client's secret.",
    },
    GroupLabel {
        name: "guards",
        path: CONNECTIONS_PATH,
        page_title: "Connections",
        title: "Set by the owner of the machines",
        description: "These settings guard the machines from whoever signs in here. To change one for the cluster, run its command on any machine. A new list replaces the old one.",
    },
];

/// The key, label and hint of each setting.
const SETTING_LABELS: [(&str, &str, &str); 58] = [
    (
        "backup_dir",
        "Directory",
        "A path on another disk, such as /mnt/backup, or off for no backups on the machines. Empty: beside the data, which a disk failure takes too, unless S3 is set up.",
    ),
    (
        "backup_space",
        "Space beside the data",
        "The limit while no directory is set. Such as 20% or 50GiB.",
    ),
    ("backup_every", "A full backup every", "Such as 6h or 1d."),
    (
        "backup_increments",
        "The changes every",
        "Such as 1m, or off. This is the most that a restore can lose.",
    ),
    (
        "backup_keep",
        "Keep",
        "How far back, such as 30d. Or a number of full backups, on each machine and in S3.",
    ),
    (
        "backup_without",
        "Buckets to leave out",
        "Names with commas. A restore brings them back empty. Empty: none.",
    ),
    (
        "backup_s3_url",
        "Address of the bucket",
        "Such as https://s3.example.com/backups or https://backups.s3.eu-central-1.amazonaws.com. Empty: no uploads.",
    ),
    (
        "backup_s3_folder",
        "Folder",
        "Such as sites/north. Empty: the top of the bucket.",
    ),
    ("backup_s3_region", "Region", "As the provider names it."),
    ("backup_s3_access_key", "Access key", "Its id."),
    (
        "backup_s3_secret",
        "Secret key",
        "It is never shown again. Another address needs it again.",
    ),
    (
        "backup_s3_encryption",
        "Server-side encryption",
        "AES256, aws:kms or aws:kms:dsse, if the bucket's policy demands it. Empty: the bucket's default.",
    ),
    (
        "backup_s3_kms_key",
        "KMS key",
        "Its id or ARN, for aws:kms. Empty: the provider's key.",
    ),
    (
        "mail_server",
        "Relay",
        "Such as smtp://mail.example.com:25. Without a port, smtp:// uses 587 and smtps:// uses 465. For a relay without TLS and login, write smtp+plain://. Empty: no mail.",
    ),
    ("mail_to", "Recipients", "Mail addresses, with commas."),
    (
        "mail_alarms",
        "Recipients of the app's alarms",
        "Such as faulted=service@example.com, with commas; * means all alarms. They get the ids of the objects.",
    ),
    (
        "mail_from",
        "Sender",
        "An address that the relay accepts. Empty: ringfort@ and the machine's name.",
    ),
    ("mail_user", "User", "Empty: the relay needs no login."),
    (
        "mail_password",
        "Password",
        "It is never shown again. Another relay needs it again.",
    ),
    (
        "mail_weekly",
        "Weekly summary",
        "A mail each Monday with the availability. If it does not come, mail is broken.",
    ),
    (
        "mail_ca",
        "Certificate of the relay",
        "PEM text of the relay's certificate or its authority. Empty: the authorities of the system.",
    ),
    (
        "hub_url",
        "Address of the hub",
        "As your vendor gave it to you: https://SITE:TOKEN@HOST, or mailto:ADDRESS. Save a proxy or an authority below first. Empty: no check-ins.",
    ),
    (
        "hub_bundles",
        "When the hub requests a bundle",
        "ask: an admin decides. always: it is sent, encrypted to the public key below. never: it is declined.",
    ),
    (
        "check_in_every",
        "Time between check-ins",
        "Empty: 15m, or 1d for mail and the list of releases.",
    ),
    (
        "support_mail",
        "Mail address of support",
        "It gets the file through your relay.",
    ),
    (
        "support_url",
        "Upload address",
        "Used instead of mail. The file's name is added if the path ends in a slash.",
    ),
    (
        "support_key",
        "Public key of support",
        "It begins with age1. Then only your vendor can open the file.",
    ),
    (
        "update_url",
        "List of releases",
        "The address that your vendor gave you.",
    ),
    (
        "update_proxy",
        "Proxy",
        "Such as http://proxy.example.com:3128. The hub and uploads to support use it too.",
    ),
    (
        "update_ca",
        "Certificate authority",
        "PEM text, if the vendor's server or your proxy has its own. Empty: those of the system.",
    ),
    (
        "update_window",
        "Hours for automatic updates",
        "Such as Sun 02:00-04:00 Europe/Berlin. Newer signed versions then install by themselves, unless they need new rights. Empty: never.",
    ),
    (
        "snmp_master",
        "AgentX socket of snmpd",
        "Such as /var/agentx/master. Empty: no SNMP.",
    ),
    (
        "cluster_names",
        "Shared names and addresses",
        "Such as ringfort.example.com, 192.0.2.10. List a floating address even if it has a name.",
    ),
    (
        "site_name",
        "Name of this site",
        "For device tokens that are bound to one site. Ask your vendor.",
    ),
    ("web_port", "Port", "Such as 7443. Empty: no pages."),
    (
        "web_url",
        "Address of the pages",
        "Only if a proxy changes the port. Such as https://site.example.",
    ),
    (
        "web_console_url",
        "Address of the console",
        "Only if a proxy changes the port. The same host with another port, such as https://site.example:8443.",
    ),
    (
        "web_proxies",
        "Proxies",
        "Their IP addresses, with commas. They must set X-Forwarded-For.",
    ),
    (
        "cors_origins",
        "Origins",
        "Such as https://app.example.com, with commas. Empty: none.",
    ),
    (
        "may_call",
        "Servers that jobs may call",
        "HOST:PORT,HOST:PORT",
    ),
    (
        "call_proxy",
        "Proxy for these servers",
        "http://USER:PASSWORD@HOST:PORT",
    ),
    (
        "call_direct",
        "Servers that are called without the proxy",
        "HOST,.DOMAIN",
    ),
    (
        "call_ca",
        "Authorities of the site",
        "PEM text, if your servers or your proxy have their own. Those of the system count too.",
    ),
    (
        "backup_key",
        "Public keys",
        "From age-keygen, with commas. Each begins with age1. Without one of their private keys nobody can restore a backup. Empty: no encryption.",
    ),
    (
        "syslog_url",
        "Server",
        "Such as tls://logs.example.com:6514, or tcp://logs.example.com:514 without encryption. Empty: no syslog.",
    ),
    (
        "syslog_ca",
        "Authority of the server",
        "PEM text. Empty: the authorities of the system.",
    ),
    (
        "syslog_framing",
        "Framing",
        "length, or lines for a server that splits at line ends.",
    ),
    (
        "syslog_resend_from",
        "Send again from number",
        "Changing it sends the audit again from that entry.",
    ),
    (
        "oidc_issuer",
        "Issuer",
        "Such as https://login.example.com/realms/site. The owner of a machine must add its host to may_call first. Empty: no single sign-on.",
    ),
    ("oidc_client", "Client id", "As the provider shows it."),
    (
        "oidc_secret",
        "Client secret",
        "It is never shown again. Another issuer needs it again. A public client has none.",
    ),
    (
        "oidc_scopes",
        "Groups and their scopes",
        "Such as it-admins=admin, helpdesk=support. A person in none of them cannot sign in.",
    ),
    (
        "oidc_claim",
        "Claim with the groups",
        "Such as roles or realm_access.roles.",
    ),
    (
        "oidc_request_scopes",
        "Scopes to request",
        "Such as profile, allatclaims. Empty: profile, email and the claim, if the provider offers them.",
    ),
    (
        "oidc_audiences",
        "Further audiences",
        "Those that an ID token may name beside the client, with commas. Empty: none.",
    ),
    ("import_dir", "Directory that sources may read", "DIRECTORY"),
    (
        "update_keys",
        "More keys that may sign releases and apps",
        "KEY_FILE",
    ),
    (
        "app_unsigned",
        "Run apps without a trusted signature",
        "true",
    ),
];

/// Returns the label and the hint of a setting, or empty strings for an unknown key. For a setting
/// that can be changed only on the command line, the hint is the value's syntax, such as
/// `HOST:PORT`.
pub fn field(key: &str) -> (&'static str, &'static str) {
    SETTING_LABELS
        .iter()
        .find(|(setting_key, ..)| *setting_key == key)
        .map_or(("", ""), |(_, label, hint)| (label, hint))
}

/// Turns a message of the form `key: text` into `label: text`, if `key` names a setting.
pub fn replace_key_with_label(message: &str) -> String {
    let Some((key, rest)) = message.split_once(": ") else {
        return message.to_owned();
    };

    let (label, _) = field(key);
    if label.is_empty() {
        message.to_owned()
    } else {
        format!("{label}: {rest}")
    }
}

#[cfg(test)]
mod tests {
    use super::{GROUPS, field};

    #[test]
    fn every_setting_has_a_label_and_a_page() {
        for (key, group) in ringfort_config::shared::keys() {
            assert!(!field(key).0.is_empty(), "{key}");
            assert!(GROUPS.iter().any(|label| label.name == group.name), "{key}");
        }
    }
}
