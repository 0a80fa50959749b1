//! The settings for check-ins (periodic status reports) to the vendor's server, the *hub*, and for
//! the time window in which upgrades may be installed.

use std::time::Duration;

use crate::hub::HubClient;
use crate::vendor::VendorServer;
use ringfort_base::units;
use ringfort_config::Config;
use ringfort_proto::hub::Consent;
use ringfort_proto::hub::address::HubAddress;
use ringfort_proto::hub::window::Window;

const DEFAULT_CHECK_IN_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// The default check-in interval if `hub_url` names no server. A check-in then fetches the list of
/// releases, and mails the status report if `hub_url` is a mail address.
const DEFAULT_INTERVAL_WITHOUT_HUB: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Default)]
pub struct HubSettings {
    /// Set if `hub_url` names a server.
    pub client: Option<HubClient>,
    /// Set if `hub_url` is a mail address.
    pub mail_to: Option<String>,
    /// Whether the hub's requests for support bundles are granted.
    pub bundle_consent: Consent,
    pub check_in_interval: Duration,
    /// The time window for upgrades, both parsed and as the admin wrote it.
    pub update_window: Option<(Window, String)>,
}

impl HubSettings {
    pub(super) fn from_config(
        config: &Config,
        server_for_url: impl Fn(String) -> VendorServer,
    ) -> Self {
        let url = config.non_empty_value("hub_url").unwrap_or_default();
        let (client, mail_to) = match HubAddress::parse(&url) {
            Ok(HubAddress::Http { site, token }) => (
                Some(HubClient::new(server_for_url(url.clone()), site, token)),
                None,
            ),
            Ok(HubAddress::Mail(address)) => (None, Some(address.to_owned())),
            // An error here means that the address is unset. Invalid addresses were already refused
            // when the configuration was read.
            Err(_unset) => (None, None),
        };

        let configured_interval_ms = config
            .non_empty_value("check_in_every")
            .and_then(|text| units::parse_duration_ms(&text).ok());
        let check_in_interval = match configured_interval_ms {
            Some(configured_interval_ms) => Duration::from_millis(configured_interval_ms),
            None if client.is_some() => DEFAULT_CHECK_IN_INTERVAL,
            None => DEFAULT_INTERVAL_WITHOUT_HUB,
        };

        Self {
            check_in_interval,
            client,
            mail_to,
            bundle_consent: config
                .non_empty_value("hub_bundles")
                .and_then(|name| Consent::from_name(&name))
                .unwrap_or_default(),
            update_window: config
                .non_empty_value("update_window")
                .and_then(|text| Some((text.parse().ok()?, text))),
        }
    }

    pub fn sends_check_ins(&self) -> bool {
        self.client.is_some() || self.mail_to.is_some()
    }
}
