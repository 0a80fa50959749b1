//! Lists every network address that the cluster's machines may connect to, each as a `Contact`. The
//! list serves firewall rules and security reviews. This module also tests the outgoing
//! connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_admin::access::session::sign_on::SignOn;
use ringfort_base::address::Server;
use ringfort_features::dialer::{self, SiteConnectionError};
use ringfort_net::call::{Endpoint, RequestError};
use ringfort_net::resolve;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::hub::HubClient;
use ringfort_runtime::join::join_all;
use ringfort_runtime::settings::calls::CallError;
use ringfort_runtime::settings::{Configuration, Settings, mail};
use ringfort_runtime::{Runtime, worker};

/// The [`Contact::purpose`] for the addresses of a remote cluster that replicates data with this
/// cluster.
const SECOND_SITE_PURPOSE: &str = "the second site";

/// Why the test of the outgoing connections failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    SiteConnection(#[from] SiteConnectionError),
    #[error("{server}: {source}")]
    Request {
        server: String,
        source: RequestError,
    },
    #[error("{server}: the proxy or the server answers {status} to `HEAD /` in plain HTTP")]
    Refused { server: String, status: u16 },
    /// Some servers could not be reached. There is one error for each.
    #[error("{}", Vec::from_iter(errors.iter().map(ToString::to_string)).join("; "))]
    Unreachable { errors: Vec<ProbeError> },
}

/// A network address that the cluster's machines may connect to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Contact {
    /// The address as `HOST:PORT`. It is contacted over TCP, and a DNS server also over UDP.
    pub address: String,
    /// What the address is used for.
    pub purpose: String,
    /// The `HOST:PORT` of the proxy, or null for a direct connection.
    pub proxy: Option<String>,
    /// Whether connections to the address are allowed. The setting `may_call`, an allow list of
    /// servers, can block them.
    pub allowed: bool,
    /// The names of the cluster's machines to which this entry applies.
    pub machines: BTreeSet<String>,
}

impl Contact {
    fn direct(address: String, purpose: &str) -> Self {
        Self {
            address,
            purpose: purpose.to_owned(),
            proxy: None,
            allowed: true,
            machines: BTreeSet::new(),
        }
    }

    /// Describes how the address is reached: directly, through a proxy, or not at all.
    pub fn route(&self) -> String {
        match &self.proxy {
            _ if !self.allowed => "not allowed by may_call".to_owned(),
            Some(proxy) => format!("through {proxy}"),
            None => "direct".to_owned(),
        }
    }

    pub fn describe_machines(&self) -> String {
        Vec::from_iter(self.machines.iter().map(String::as_str)).join(", ")
    }
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ContactList {
    pub contacts: Vec<Contact>,
    /// The machines that did not respond. Their configuration files may name further addresses.
    pub unanswered: Vec<Unanswered>,
}

/// Collects and tests the addresses that the machines may connect to.
pub struct Contacts {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    configuration: Arc<Configuration>,
    sign_on: Arc<SignOn>,
}

/// Returns the scheme of a URL and its `HOST:PORT`. The rest of the URL is dropped, because it may
/// contain a secret.
fn scheme_and_address(url: &str) -> Option<(&'static str, String)> {
    let Server { scheme, host, port } = Server::from_url(url)?;
    let scheme = ["http", "https", "tcp", "tls"]
        .into_iter()
        .find(|name| *name == scheme)?;
    Some((scheme, ringfort_base::listen::with_port(&host, port?)))
}

/// Returns the configured servers that are exempt from the allow list `may_call`.
fn unrestricted_contacts(settings: &Settings) -> Vec<Contact> {
    let address_of = |url: &str| scheme_and_address(url).map(|(_, address)| address);
    let mail_relay = settings
        .mail
        .as_ref()
        .and_then(|mail_settings| mail::parse_relay_url(&mail_settings.relay_url));
    let direct_servers = [
        (
            mail_relay.map(|(host, port, _)| ringfort_base::listen::with_port(&host, port)),
            "the mail relay",
        ),
        (
            settings
                .syslog
                .as_ref()
                .and_then(|syslog| address_of(&syslog.url)),
            "syslog",
        ),
        (
            settings.outbound.proxy.as_ref().map(ToString::to_string),
            "the proxy for outgoing calls",
        ),
    ];

    let mut contacts = Vec::new();
    for (address, purpose) in direct_servers {
        if let Some(address) = address {
            contacts.push(Contact::direct(address, purpose));
        }
    }

    if let Some(backups) = &settings.s3_backups
        && let Ok(mut s3_endpoint) = Endpoint::from_admin_url(&backups.dir.url)
    {
        settings.outbound.apply_proxy(&mut s3_endpoint);
        let proxy = s3_endpoint.proxy.as_ref().map(ToString::to_string);
        contacts.push(Contact {
            proxy,
            ..Contact::direct(s3_endpoint.address(), "backups to S3")
        });
    }

    let hub_server = settings.hub.client.as_ref().map(HubClient::bundle_inbox);
    let vendor_servers = [
        (&hub_server, "check-ins with the vendor's hub"),
        (
            &settings.release_server,
            "the list of releases, which may lead to other hosts for the files",
        ),
        (&settings.support.upload_server, "uploads to support"),
    ];
    for (server, purpose) in vendor_servers {
        let Some(server) = server else {
            continue;
        };

        let proxy = server.proxy.as_deref().and_then(address_of);
        if let Some(proxy) = &proxy {
            contacts.push(Contact::direct(proxy.clone(), "the proxy to the vendor"));
        }
        if let Some(address) = address_of(&server.url) {
            contacts.push(Contact {
                proxy,
                ..Contact::direct(address, purpose)
            });
        }
    }
    contacts
}

impl Contacts {
    pub fn new(runtime: &Runtime, sign_on: Arc<SignOn>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
            sign_on,
        }
    }

    /// Merges the contacts of all machines.
    pub async fn collect_from_all_nodes(&self) -> ContactList {
        self.control.catch_up_if_possible().await;

        let (contacts_per_node, unanswered) = self
            .cluster
            .query_all(
                DiagnosisQuery::OutboundAddresses,
                DIAGNOSIS_TIMEOUT,
                self.local_contacts(),
            )
            .await;

        let mut machines_by_contact = BTreeMap::<Contact, BTreeSet<String>>::new();
        for mut contact in contacts_per_node.into_iter().flatten() {
            let machines = std::mem::take(&mut contact.machines);
            machines_by_contact
                .entry(contact)
                .or_default()
                .extend(machines);
        }

        ContactList {
            contacts: machines_by_contact
                .into_iter()
                .map(|(contact, machines)| Contact {
                    machines,
                    ..contact
                })
                .collect(),
            unanswered,
        }
    }

    /// Returns the addresses that this machine may contact.
    pub async fn local_contacts(&self) -> Vec<Contact> {
        let settings = self.configuration.current();
        let state = self.control.state();

        let mut contacts = unrestricted_contacts(settings.configured());
        let restricted_servers = self.restricted_contacts(settings.configured());
        contacts.extend(restricted_servers.into_iter().map(|(contact, _)| contact));

        for (node, member) in state.members.iter() {
            if *node == self.cluster.identity.node {
                continue;
            }
            for address in &member.addresses {
                let purpose = format!("machine `{}`", member.name);
                contacts.push(Contact::direct(address.clone(), &purpose));
            }
        }

        let resolvers =
            worker::run_blocking("reading the resolvers", || Ok(resolve::dns_servers()))
                .await
                .unwrap_or_default();
        for resolver in &resolvers {
            contacts.push(Contact::direct(resolver.to_string(), "DNS, also over UDP"));
        }

        for contact in &mut contacts {
            contact.machines = [self.cluster.identity.name.clone()].into();
        }
        contacts
    }

    /// Returns the servers that are subject to the allow list `may_call`. Each contact is paired
    /// with the `Endpoint` for connecting to it, or with `None` if the list blocks the server.
    fn restricted_contacts(&self, settings: &Settings) -> Vec<(Contact, Option<Endpoint>)> {
        let state = self.control.state();
        let sign_on_urls = self.sign_on.provider_urls();
        let mut urls_with_purpose = state.called_urls();
        for url in &sign_on_urls {
            urls_with_purpose.push((url, "single sign-on".to_owned()));
        }
        for url in state
            .other_site_dial_config()
            .iter()
            .flat_map(|it| &it.addresses)
        {
            urls_with_purpose.push((url, SECOND_SITE_PURPOSE.to_owned()));
        }

        let mut servers = BTreeSet::from_iter(
            urls_with_purpose
                .into_iter()
                .filter_map(|(url, purpose)| Some((scheme_and_address(url)?, purpose))),
        );
        for address in settings
            .outbound_allowlist
            .iter()
            .map(|entry| entry.to_ascii_lowercase())
        {
            if !servers
                .iter()
                .any(|((_, used_address), _)| *used_address == address)
            {
                let scheme = if address.ends_with("443") {
                    "https"
                } else {
                    "http"
                };
                servers.insert((
                    (scheme, address),
                    "nothing yet; `may_call` allows it".to_owned(),
                ));
            }
        }

        let to_contact = |((scheme, address), purpose): ((&str, String), String)| {
            let mut endpoint = Endpoint::new(
                &format!("{scheme}://{address}/"),
                &settings.outbound_allowlist,
            )
            .ok();
            if let Some(endpoint) = &mut endpoint {
                settings.outbound.apply_proxy(endpoint);
            }
            let proxy = endpoint
                .as_ref()
                .and_then(|endpoint| endpoint.proxy.as_ref())
                .map(ToString::to_string);
            (
                Contact {
                    proxy,
                    allowed: endpoint.is_some(),
                    ..Contact::direct(address, &purpose)
                },
                endpoint,
            )
        };
        servers.into_iter().map(to_contact).collect()
    }

    /// Tests the connection to each server that the allow list `may_call` permits. Skips loopback
    /// addresses, because a local server need not run on every machine. Returns a summary for the
    /// operator.
    pub(crate) async fn probe_all(&self, settings: &Settings) -> Result<String, ProbeError> {
        if settings
            .config
            .iter()
            .any(|entry| entry.key == "call_ca" && !entry.value.is_empty())
        {
            settings.outbound.root_store().await?;
        }

        let mut servers = BTreeMap::new();
        for (contact, endpoint) in self.restricted_contacts(settings) {
            if let Some(endpoint) = endpoint
                && !endpoint.is_loopback()
            {
                servers.insert(contact.address.clone(), (contact, endpoint));
            }
        }
        let results = join_all(
            servers
                .into_values()
                .map(|(contact, endpoint)| self.probe(settings, contact, endpoint)),
        )
        .await;

        if results.iter().any(Result::is_err) {
            let errors = results.into_iter().filter_map(Result::err).collect();
            return Err(ProbeError::Unreachable { errors });
        }

        let reached_servers = results.into_iter().flatten().collect::<Vec<_>>().join(", ");
        if reached_servers.is_empty() {
            return Ok(
                "`may_call` names no other machine, so there is nothing to connect to".to_owned(),
            );
        }
        Ok(format!("it reaches {reached_servers}"))
    }

    async fn probe(
        &self,
        settings: &Settings,
        contact: Contact,
        mut endpoint: Endpoint,
    ) -> Result<String, ProbeError> {
        let state = self.control.state();
        let stream = match state.other_site_dial_config() {
            Some(site_dial_config) if contact.purpose == SECOND_SITE_PURPOSE => {
                dialer::connect(&settings.outbound, site_dial_config, &mut endpoint).await?
            }
            Some(_) | None => settings.outbound.connect(&mut endpoint).await?,
        };

        let server_label = format!("{} ({})", contact.address, contact.route());
        if endpoint.is_tls || endpoint.proxy.is_none() {
            return Ok(server_label);
        }

        // This is plain HTTP through a proxy, so connecting has only proved that the proxy is
        // reachable. Send a request to test the server behind the proxy.
        match endpoint.head_status(stream).await {
            Ok(status @ (403 | 502..=504)) => Err(ProbeError::Refused {
                server: server_label,
                status,
            }),
            Ok(_) => Ok(server_label),
            Err(source) => Err(ProbeError::Request {
                server: server_label,
                source,
            }),
        }
    }
}
