//! `/settings`: shows which features are set up on this machine, each with a link to its form.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;

use crate::page;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::settings::labels;
use ringfort_config::shared::BACKUPS_OFF;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::settings::Settings;

/// A card on the settings page. It describes one optional feature, and shows whether the feature is
/// set up.
struct FeatureCard {
    title: &'static str,
    description: &'static str,
    path: &'static str,
    /// The permission needed to open the page at `path`.
    required_permission: Need,
    /// The settings from which `card_value` decides whether the feature is set up.
    setting_keys: &'static [&'static str],
}

static FEATURE_CARDS: [FeatureCard; 11] = [
    FeatureCard {
        title: "Automatic backups",
        description: "Saves the whole cluster by a schedule.",
        path: "/settings/backups",
        required_permission: Need::Admin,
        setting_keys: &["backup_dir", "backup_s3_url"],
    },
    FeatureCard {
        title: "Alarm mail",
        description: "Mails you each new alarm and crash.",
        path: labels::MAIL_PATH,
        required_permission: Need::Observe,
        setting_keys: &["mail_to"],
    },
    FeatureCard {
        title: "Single sign-on",
        description: "Lets people sign in with your site's accounts.",
        path: "/settings/sign-on",
        required_permission: Need::Admin,
        setting_keys: &["oidc_issuer"],
    },
    FeatureCard {
        title: "Your vendor's hub",
        description: "Tells your vendor how the site is, and brings new versions.",
        path: "/settings/vendor#hub",
        required_permission: Need::Observe,
        setting_keys: &["hub_url"],
    },
    FeatureCard {
        title: "Your vendor's support",
        description: "Where a file for support is sent.",
        path: "/settings/vendor#support",
        required_permission: Need::Observe,
        setting_keys: &["support_mail", "support_url"],
    },
    FeatureCard {
        title: "New releases",
        description: "Where the cluster asks for updates.",
        path: "/settings/vendor#updates",
        required_permission: Need::Observe,
        setting_keys: &["update_url"],
    },
    FeatureCard {
        title: "Allowed servers",
        description: "Other hosts that sinks, sources and tasks may call.",
        path: "/settings/connections#guards",
        required_permission: Need::Observe,
        setting_keys: &["may_call"],
    },
    FeatureCard {
        title: "Syslog",
        description: "Sends the audit and alarms to a log server.",
        path: "/settings/connections#syslog",
        required_permission: Need::Observe,
        setting_keys: &["syslog_url"],
    },
    FeatureCard {
        title: "SNMP",
        description: "Answers your monitoring, and sends it traps.",
        path: "/settings/connections#snmp",
        required_permission: Need::Observe,
        setting_keys: &["snmp_master"],
    },
    FeatureCard {
        title: "The app's pages",
        description: "The port on which staff and visitors open them.",
        path: "/settings/connections#web",
        required_permission: Need::Observe,
        setting_keys: &["web_port"],
    },
    FeatureCard {
        title: "Web pages (CORS)",
        description: "Pages on other hosts that may use the data.",
        path: "/settings/connections#cors",
        required_permission: Need::Observe,
        setting_keys: &["cors_origins"],
    },
];

/// The settings pages that are listed as plain links instead of cards, because they have no feature
/// to set up. Each tuple is (title, description, path, required permission).
static PAGES: [(&str, &str, &str, Need); 6] = [
    (
        "Updates",
        "Installs a new release of Ringfort.",
        "/settings/updates",
        Need::Observe,
    ),
    (
        "Certificates",
        "What devices and browsers must trust.",
        "/settings/certificates",
        Need::Observe,
    ),
    (
        "Audit",
        "Who changed what, and when.",
        "/settings/audit",
        Need::Admin,
    ),
    (
        "Outgoing",
        "Every address that the cluster contacts, for your firewall.",
        "/settings/contacts",
        Need::Observe,
    ),
    (
        "Configuration",
        "All values in force on this machine, and their origins.",
        "/settings/configuration",
        Need::Observe,
    ),
    (
        "About",
        "The release, its components and their licences.",
        "/settings/about",
        Need::Observe,
    ),
];

#[derive(Template)]
#[template(path = "settings/summary.html")]
struct SummaryPage {
    page: Page,
    cards: Vec<&'static FeatureCard>,
    settings: Arc<Settings>,
}

impl SummaryPage {
    /// Returns the value to show on a card, or `None` if its feature is not set up.
    fn card_value(&self, card: &FeatureCard) -> Option<&str> {
        // Mail counts as set up only if an SMTP relay is configured. Recipients alone are not
        // enough.
        if card.path == labels::MAIL_PATH && self.settings.configured().mail.is_none() {
            return None;
        }

        let entries = self
            .settings
            .config
            .iter()
            .filter(|entry| card.setting_keys.contains(&entry.key.as_str()));
        let value = entries
            .map(|entry| entry.value.as_str())
            .find(|value| !["", BACKUPS_OFF].contains(value));

        let has_default_backups =
            card.path == super::backups::PATH && self.settings.local_backups.is_some();
        value.or(has_default_backups.then_some("In the data directory"))
    }

    fn needs_restart(&self) -> bool {
        self.settings
            .config
            .iter()
            .any(|entry| entry.pending.is_some())
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext) -> HandlerResult {
    let page = Page::new(&node, &context, Section::Settings, "Settings");
    let cards = FEATURE_CARDS
        .iter()
        .filter(|card| context.caller.may(card.required_permission))
        .collect();
    page::render(&SummaryPage {
        page,
        cards,
        settings: node.configuration.current(),
    })
}
