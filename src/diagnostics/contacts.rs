//! Lists every address that the machines may contact, for a firewall's rules and for a review, and
//! tests the outgoing calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_admin::access::session::sign_on::SignOn;
use ringfort_features::site::line;
use ringfort_net::call::Endpoint;
use ringfort_net::resolve;
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::questions::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::control::Control;
use ringfort_runtime::hub::HubClient;
use ringfort_runtime::join::join_all;
use ringfort_runtime::settings::{Configuration, Settings, mail};
use ringfort_runtime::{Runtime, worker};

const SITE: &str = "the second site";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Contact {
    /// `HOST:PORT`, over TCP. DNS uses UDP too.
    pub address: String,
    pub purpose: String,
    /// `HOST:PORT` of the proxy; null for a direct connection.
    pub proxy: Option<String>,
    /// False if `may_call` lacks it, so that it is not contacted.
    pub allowed: bool,
    /// The machines for which this holds.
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

    pub fn route(&self) -> String {
        match &self.proxy {
            _ if !self.allowed => "not allowed by may_call".to_owned(),
            Some(proxy) => format!("through {proxy}"),
            None => "direct".to_owned(),
        }
    }

    pub fn machines_in_words(&self) -> String {
        Vec::from_iter(self.machines.iter().map(String::as_str)).join(", ")
    }
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ContactList {
    pub contacts: Vec<Contact>,
    /// Their own files may name further addresses.
    pub unanswered: Vec<Unanswered>,
}

pub struct Contacts {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    configuration: Arc<Configuration>,
    sign_on: Arc<SignOn>,
}

/// The scheme of a URL, and its `HOST:PORT`. The rest may have a secret.
fn server_of(url: &str) -> Option<(&str, String)> {
    let (scheme, rest) = url
        .split_once("://")
        .filter(|(scheme, _)| ["http", "https", "tcp", "tls"].contains(scheme))?;
    let place = rest
        .split(['/', '?', '#'])
        .next()?
        .rsplit('@')
        .next()?
        .to_ascii_lowercase();
    Some((
        scheme,
        ringfort_base::listen::with_port(&place, if scheme == "https" { 443 } else { 80 }),
    ))
}

/// What an admin names freely.
fn of_settings(settings: &Settings) -> Vec<Contact> {
    let address = |url: &str| server_of(url).map(|(_, address)| address);
    let relay = settings
        .mail
        .as_ref()
        .and_then(|it| mail::parse_relay_url(&it.server));
    let direct = [
        (
            relay.map(|(host, port, _)| ringfort_base::listen::with_port(&host, port)),
            "the mail relay",
        ),
        (
            settings.syslog.as_ref().and_then(|it| address(&it.url)),
            "syslog",
        ),
        (
            settings.calls.proxy.as_ref().map(ToString::to_string),
            "the proxy for outgoing calls",
        ),
    ];
    let mut all: Vec<_> = direct
        .into_iter()
        .filter_map(|(at, purpose)| Some(Contact::direct(at?, purpose)))
        .collect();
    if let Some(mut s3) = settings
        .s3_backups
        .as_ref()
        .and_then(|it| Endpoint::from_admin_url(&it.dir.url).ok())
    {
        settings.calls.route(&mut s3);
        let proxy = s3.proxy.as_ref().map(ToString::to_string);
        all.push(Contact {
            proxy,
            ..Contact::direct(s3.address(), "backups to S3")
        });
    }

    let hub = settings.hub.client.as_ref().map(HubClient::inbox);
    let of_vendor = [
        (&hub, "check-ins with the vendor's hub"),
        (
            &settings.vendor,
            "the list of releases, which may lead to other hosts for the files",
        ),
        (&settings.support.upload, "uploads to support"),
    ];
    for (vendor, purpose) in of_vendor
        .into_iter()
        .filter_map(|(vendor, purpose)| Some((vendor.as_ref()?, purpose)))
    {
        let proxy = vendor.proxy.as_deref().and_then(address);
        all.extend(
            proxy
                .clone()
                .map(|proxy| Contact::direct(proxy, "the proxy to the vendor")),
        );
        all.extend(address(&vendor.url).map(|address| Contact {
            proxy,
            ..Contact::direct(address, purpose)
        }));
    }
    all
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

    pub async fn of_all(&self) -> ContactList {
        self.control.catch_up_if_possible().await;
        let (lists, unanswered) = self
            .cluster
            .ask_all(Question::Contacts, DIAGNOSIS_TIMEOUT, self.here())
            .await;
        let mut all = BTreeMap::<Contact, BTreeSet<String>>::new();
        for mut contact in lists.into_iter().flatten() {
            let machines = std::mem::take(&mut contact.machines);
            all.entry(contact).or_default().extend(machines);
        }
        ContactList {
            contacts: all
                .into_iter()
                .map(|(it, machines)| Contact { machines, ..it })
                .collect(),
            unanswered,
        }
    }

    pub async fn here(&self) -> Vec<Contact> {
        let settings = self.configuration.now();
        let state = self.control.state();
        let mut all = of_settings(settings.configured());
        all.extend(
            self.guarded(settings.configured())
                .into_iter()
                .map(|(contact, _)| contact),
        );
        for (_, member) in state
            .members
            .iter()
            .filter(|(node, _)| **node != self.cluster.who.node)
        {
            all.extend(
                member
                    .addresses
                    .iter()
                    .map(|it| Contact::direct(it.clone(), &format!("machine `{}`", member.name))),
            );
        }
        let resolvers = worker::block("reading the resolvers", || Ok(resolve::servers()))
            .await
            .unwrap_or_default();
        all.extend(
            resolvers
                .iter()
                .map(|it| Contact::direct(it.to_string(), "DNS, also over UDP")),
        );
        all.iter_mut()
            .for_each(|contact| contact.machines = [self.cluster.who.name.clone()].into());
        all
    }

    /// What `may_call` guards, each with its endpoint if it is allowed.
    fn guarded(&self, settings: &Settings) -> Vec<(Contact, Option<Endpoint>)> {
        let state = self.control.state();
        let sections = &state.sections;
        let of_provider = self.sign_on.urls();
        let mut urls = Vec::from_iter(
            of_provider
                .iter()
                .map(|url| (Some(url.as_str()), "single sign-on".to_owned())),
        );
        urls.extend(
            sections
                .sinks
                .by_name
                .iter()
                .map(|(name, it)| (it.definition.http_url(), format!("sink `{name}`"))),
        );
        urls.extend(
            sections
                .sources
                .iter()
                .map(|(name, it)| (Some(&*it.definition.from), format!("source `{name}`"))),
        );
        urls.extend(
            state
                .tasks
                .all
                .iter()
                .map(|(name, it)| (it.definition.call.as_deref(), format!("task `{name}`"))),
        );
        urls.extend(
            sections
                .app
                .servers
                .iter()
                .map(|(name, it)| (Some(&*it.url), format!("the app's server `{name}`"))),
        );
        let dial = state.site_link().and_then(|link| link.dial());
        urls.extend(
            dial.iter()
                .flat_map(|dial| &dial.addresses)
                .map(|url| (Some(url.as_str()), SITE.to_owned())),
        );

        let mut servers = BTreeSet::from_iter(
            urls.into_iter()
                .filter_map(|(url, purpose)| Some((server_of(url?)?, purpose))),
        );
        for address in settings.may_call.iter().map(|it| it.to_ascii_lowercase()) {
            if !servers.iter().any(|((_, used), _)| *used == address) {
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
        let describe = |((scheme, address), purpose): ((&str, String), String)| {
            let mut endpoint =
                Endpoint::new(&format!("{scheme}://{address}/"), &settings.may_call).ok();
            endpoint
                .iter_mut()
                .for_each(|endpoint| settings.calls.route(endpoint));
            let proxy = endpoint
                .as_ref()
                .and_then(|it| it.proxy.as_ref())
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
        servers.into_iter().map(describe).collect()
    }

    /// Connects to each server once. A program on loopback may run on one machine only, so it is
    /// left out.
    pub(crate) async fn test(&self, settings: &Settings) -> Result<String, String> {
        if settings
            .config
            .iter()
            .any(|entry| entry.key == "call_ca" && !entry.value.is_empty())
        {
            settings.calls.authorities().await?;
        }
        let allowed = self
            .guarded(settings)
            .into_iter()
            .filter_map(|(it, endpoint)| Some((it.address.clone(), (it, endpoint?))));
        let servers =
            BTreeMap::from_iter(allowed.filter(|(_, (_, endpoint))| !endpoint.is_loopback()));
        let results = join_all(
            servers
                .into_values()
                .map(|(contact, endpoint)| self.probe(settings, contact, endpoint)),
        )
        .await;
        let failures: Vec<_> = results
            .iter()
            .filter_map(|result| result.clone().err())
            .collect();
        match results.into_iter().flatten().collect::<Vec<_>>().join(", ") {
            _ if !failures.is_empty() => Err(failures.join("; ")),
            reached if reached.is_empty() => Ok(
                "`may_call` names no other machine, so there is nothing to connect to".to_owned(),
            ),
            reached => Ok(format!("it reaches {reached}")),
        }
    }

    async fn probe(
        &self,
        settings: &Settings,
        contact: Contact,
        mut endpoint: Endpoint,
    ) -> Result<String, String> {
        let state = self.control.state();
        let stream = match state
            .site_link()
            .and_then(|link| link.dial())
            .filter(|_| contact.purpose == SITE)
        {
            Some(dial) => line::connect(&settings.calls, dial, &mut endpoint).await?,
            None => settings.calls.connect(&mut endpoint).await?,
        };
        let way = format!("{} ({})", contact.address, contact.route());
        if endpoint.is_tls || endpoint.proxy.is_none() {
            return Ok(way);
        }
        // So far only the proxy is reached.
        match endpoint
            .head(stream)
            .await
            .map_err(|why| format!("{way}: {why}"))?
        {
            status @ (403 | 502..=504) => Err(format!(
                "{way}: the proxy or the server answers {status} to `HEAD /` in plain HTTP"
            )),
            _ => Ok(way),
        }
    }
}
