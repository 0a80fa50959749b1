//! The settings for check-ins with the vendor, and for the update window.

use std::time::Duration;

use crate::hub::HubClient;
use crate::vendor::Vendor;
use ringfort_base::units;
use ringfort_config::Config;
use ringfort_proto::hub::Consent;
use ringfort_proto::hub::address::HubAddress;
use ringfort_proto::hub::window::Window;

const HUB_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// For a summary by mail, and for the list of releases.
const DAILY_INTERVAL: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Default)]
pub struct HubSettings {
    /// Set if `hub_url` names a server.
    pub client: Option<HubClient>,
    /// Set if `hub_url` is a mail address.
    pub mail_to: Option<String>,
    pub consent: Consent,
    pub every: Duration,
    /// The window, and its text as the admin wrote it.
    pub window: Option<(Window, String)>,
}

impl HubSettings {
    pub(super) fn of(config: &Config, server_at: impl Fn(String) -> Vendor) -> Self {
        let url = config.named("hub_url").unwrap_or_default();
        let (client, mail_to) = match HubAddress::parse(&url) {
            Ok(HubAddress::Http { site, token }) => (
                Some(HubClient::new(server_at(url.clone()), site, token)),
                None,
            ),
            Ok(HubAddress::Mail(address)) => (None, Some(address.to_owned())),
            // The configuration has refused any invalid value.
            Err(_unset) => (None, None),
        };

        let every_ms = config
            .named("check_in_every")
            .and_then(|text| units::parse_duration_ms(&text).ok());
        let every = match every_ms {
            Some(every_ms) => Duration::from_millis(every_ms),
            None if client.is_some() => HUB_INTERVAL,
            None => DAILY_INTERVAL,
        };

        Self {
            every,
            client,
            mail_to,
            consent: config
                .named("hub_bundles")
                .and_then(|name| Consent::named(&name))
                .unwrap_or_default(),
            window: config
                .named("update_window")
                .and_then(|text| Some((text.parse().ok()?, text))),
        }
    }

    pub fn sends_summaries(&self) -> bool {
        self.client.is_some() || self.mail_to.is_some()
    }
}
