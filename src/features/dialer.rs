//! An HTTP connection to another site: a standby, a primary, or the other end of a two-way link. It
//! connects to one of that site's machines, and tries the next machine after a failure.
//!
//! A remote address is used only if it is in this machine's allowlist, the `may_call` setting.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;
use tokio::sync::watch;

use crate::errors::invalid_field_error;
use ringfort_base::codec::Blob;
use ringfort_net::call::session::{BufferedResponse, Session, SessionError};
use ringfort_net::call::{ConnectError, Endpoint};
use ringfort_net::client::Stream;
use ringfort_net::roots;
use ringfort_proto::control::State;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::DialConfig;
use ringfort_proto::site::exchange::MESSAGE_BYTES_MAX;
use ringfort_runtime::certificate::Authority;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::settings::calls::{CallError, IsolatedCopyError, OutboundConnector};

/// A call fails if the other site sends no data for this long.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const ADDRESSES_MAX: usize = 16;
const ADDRESS_BYTES_MAX: usize = 300;
/// Error texts from the other site are truncated to this many characters.
pub(crate) const ERROR_CHARS_MAX: usize = 600;
/// A host name that is in every machine certificate issued by a cluster. The TLS client verifies
/// this name instead of the address, so connections also work through a NAT.
const MACHINE_TLS_NAME: &str = "localhost";

/// Why a list of site addresses is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("give 1 to {ADDRESSES_MAX}")]
    WrongCount,
    #[error("write each as https://host.example:7480")]
    Malformed,
}

/// Why a request to a machine of the other site got no response.
#[derive(Debug, thiserror::Error)]
pub enum SiteConnectionError {
    #[error(transparent)]
    Isolated(#[from] IsolatedCopyError),
    #[error(transparent)]
    Connect(#[from] CallError),
    /// The machine's certificate is not signed by the certificate authority in the other site's
    /// invite.
    #[error(
        "{0}; a proxy must not inspect this connection; if that site has replaced its authority, a standby recovers by itself, and a two-way link must be made again"
    )]
    UnknownIssuer(#[source] ConnectError),
    #[error(transparent)]
    Handshake(#[from] hyper::Error),
    #[error(transparent)]
    Session(#[from] SessionError),
}

pub(crate) struct Dialer {
    settings: watch::Receiver<Arc<Settings>>,
    machine_name: String,
    dial_config: DialConfig,
    path: &'static str,
    /// What to advise if the other site does not know the secret.
    unlinked_advice: &'static str,
    /// The index of the address to try next.
    next_address_index: usize,
    connected_address_index: usize,
    successful_address_index: usize,
    session: Option<Session>,
    /// The HTTP status with which the last call was refused.
    pub refusal_status: Option<StatusCode>,
    /// The `Retry-After` delay of the last refusal.
    pub retry_after: Duration,
    /// Whether an attempt of the last call got no response, even if a later attempt succeeded.
    pub has_lost_response: bool,
}

/// Creates the error for a failed exchange with the other site.
pub(crate) fn other_site_error(reason: impl Into<String>) -> NodeError {
    NodeError::SecondSiteFailed(reason.into())
}

pub(crate) fn unexpected_response_error() -> NodeError {
    other_site_error("the other site's response does not fit the request")
}

/// How another site reaches this cluster. `addresses` defaults to those of the machines.
pub(crate) fn own_dial_config(
    state: &State,
    settings: &Settings,
    authority: &Authority,
    mut addresses: Vec<String>,
    secret: Secret,
) -> Result<DialConfig, NodeError> {
    if addresses.is_empty() {
        addresses = usable_addresses(
            state
                .members
                .keys()
                .filter_map(|node| state.member(*node)?.url.clone()),
        );
    }
    let addresses =
        validate_addresses(&addresses).map_err(|error| invalid_field_error("addresses", error))?;

    let is_certificate_cluster_issued = settings
        .certificate
        .as_ref()
        .is_some_and(|certificate| certificate.is_own());
    let ca_certificate_der = if is_certificate_cluster_issued {
        CertificateDer::from_pem_slice(authority.pem.as_bytes()).ok()
    } else {
        None
    };
    Ok(DialConfig {
        addresses,
        ca_certificate: ca_certificate_der.map(|der| Blob(der.to_vec().into())),
        secret,
    })
}

/// Returns the `HOST:PORT` part of an address, which is the form that `may_call` uses.
fn host_and_port(address: &str) -> Option<&str> {
    let without_scheme = address
        .strip_prefix("https://")
        .or_else(|| address.strip_prefix("http://"))?;
    let has_port = without_scheme
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    (has_port && !without_scheme.contains(['/', '?', '#'])).then_some(without_scheme)
}

/// Validates the form of the addresses, and returns them without a trailing slash.
pub(crate) fn validate_addresses(addresses: &[String]) -> Result<Vec<String>, AddressError> {
    if !(1..=ADDRESSES_MAX).contains(&addresses.len()) {
        return Err(AddressError::WrongCount);
    }

    let validate = |address: &String| {
        let address = address.trim().trim_end_matches('/');

        // Require HTTPS, except for localhost. `Endpoint::new` accepts only localhost and the hosts
        // in `allowlist`, so put the host into that list only if the address uses HTTPS.
        let allowlist = host_and_port(address)
            .map(|host| Vec::from_iter(address.starts_with("https").then(|| host.to_owned())));
        let is_valid = address.len() <= ADDRESS_BYTES_MAX
            && allowlist.is_some_and(|hosts| Endpoint::new(address, &hosts).is_ok());
        is_valid
            .then(|| address.to_owned())
            .ok_or(AddressError::Malformed)
    };
    addresses.iter().map(validate).collect()
}

/// Returns the valid addresses among `urls`, at most [`ADDRESSES_MAX`] of them.
fn usable_addresses(urls: impl Iterator<Item = String>) -> Vec<String> {
    urls.filter(|url| validate_addresses(std::slice::from_ref(url)).is_ok())
        .take(ADDRESSES_MAX)
        .collect()
}

fn refusal_message(status: StatusCode, response_body: &[u8], unlinked_advice: &str) -> String {
    if status == StatusCode::UNAUTHORIZED {
        return format!("the other site does not know this link; {unlinked_advice}");
    }

    let problem: Value = serde_json::from_slice(response_body).unwrap_or_default();
    let detail = problem
        .get("detail")
        .and_then(Value::as_str)
        .unwrap_or(status.as_str());
    format!(
        "the other site answers: {}",
        detail.chars().take(ERROR_CHARS_MAX).collect::<String>()
    )
}

impl Dialer {
    pub fn new(
        settings: watch::Receiver<Arc<Settings>>,
        machine_name: &str,
        dial_config: &DialConfig,
        (path, unlinked_advice): (&'static str, &'static str),
    ) -> Self {
        Self {
            settings,
            machine_name: machine_name.to_owned(),
            dial_config: dial_config.clone(),
            path,
            unlinked_advice,
            next_address_index: 0,
            connected_address_index: 0,
            successful_address_index: 0,
            session: None,
            refusal_status: None,
            retry_after: Duration::ZERO,
            has_lost_response: false,
        }
    }

    pub fn disconnect(&mut self) {
        self.session = None;
    }

    /// Returns whether the last call may have failed because of its size. This is the case if the
    /// call got no response, or a status that proxies return for large or slow requests.
    pub fn may_be_too_large(&self) -> bool {
        self.refusal_status
            .is_none_or(|status| matches!(status.as_u16(), 408 | 413 | 502 | 504))
    }

    /// Tries the addresses in turn until one responds with success or a 4xx status. A failure after
    /// connecting also moves on to the next address, because a forwarded port may accept
    /// connections while the machine behind it is down.
    pub async fn try_each_address(
        &mut self,
        body: Bytes,
        idle_timeout: Duration,
    ) -> Result<Vec<u8>, NodeError> {
        let mut last_refusal = None;
        let mut connect_failure = None;
        self.refusal_status = None;
        self.retry_after = Duration::ZERO;
        self.has_lost_response = false;

        // An existing connection gets one extra attempt, because the other end may have closed it
        // while it was idle.
        for _ in 0..self.dial_config.addresses.len() + usize::from(self.session.is_some()) {
            match self.post(body.clone(), idle_timeout).await {
                Ok(None) => {}
                Ok(Some(response)) if response.status.is_success() => {
                    self.refusal_status = None;
                    self.retry_after = Duration::ZERO;
                    self.successful_address_index = self.connected_address_index;
                    return Ok(response.body);
                }
                Ok(Some(BufferedResponse {
                    status,
                    body,
                    retry_after,
                })) => {
                    self.refusal_status = Some(status);
                    self.retry_after = retry_after.unwrap_or_default();
                    last_refusal = Some(refusal_message(status, &body, self.unlinked_advice));
                    if status.is_client_error() {
                        break;
                    }
                }
                Err(error) => {
                    connect_failure = Some(format!("the other site is not reached: {error}"))
                }
            }
        }

        let reasons = match last_refusal {
            Some(refusal) => vec![refusal],
            None => Vec::from_iter(
                connect_failure
                    .into_iter()
                    .chain(self.not_allowed_message()),
            ),
        };
        Err(other_site_error(reasons.join("; ")))
    }

    /// Makes the next connection go to the machine that last responded with success.
    pub fn prefer_last_machine(&mut self) {
        self.next_address_index = self.successful_address_index;
    }

    /// Fails unless `may_call` allows all addresses.
    pub fn check_allowed(&self) -> Result<(), NodeError> {
        self.not_allowed_message()
            .map_or(Ok(()), |message| Err(other_site_error(message)))
    }

    fn not_allowed_message(&self) -> Option<String> {
        let allowlist = &self.settings.borrow().outbound_allowlist;
        let addresses = self.dial_config.addresses.iter();
        let commands: Vec<_> = addresses
            .filter(|address| Endpoint::new(address, allowlist).is_err())
            .filter_map(|address| host_and_port(address))
            .map(|host| format!("`sudo ringfort config add may_call {host}`"))
            .collect();
        (!commands.is_empty()).then(|| {
            format!(
                "{} may not call all machines of the other site; run {} there",
                self.machine_name,
                commands.join(" and ")
            )
        })
    }

    /// Posts `body` over the existing connection. Without one, connects to the next address.
    /// Returns `None` if `may_call` does not allow that address.
    async fn post(
        &mut self,
        body: Bytes,
        idle_timeout: Duration,
    ) -> Result<Option<BufferedResponse>, SiteConnectionError> {
        let mut session = if let Some(session) = self.session.take() {
            session
        } else {
            let address = self
                .dial_config
                .addresses
                .get(self.next_address_index)
                .cloned()
                .unwrap_or_default();
            self.connected_address_index = self.next_address_index;
            self.next_address_index =
                (self.next_address_index + 1) % self.dial_config.addresses.len();
            let endpoint = Endpoint::new(
                &format!("{address}{}", self.path),
                &self.settings.borrow().outbound_allowlist,
            );
            let Ok(mut endpoint) = endpoint else {
                return Ok(None);
            };

            let connector = Arc::clone(&self.settings.borrow().outbound);
            let stream = connect(&connector, &self.dial_config, &mut endpoint).await?;
            Session::open(endpoint, stream).await?
        };
        let response = session
            .post(
                self.dial_config.secret.reveal(),
                body,
                MESSAGE_BYTES_MAX,
                idle_timeout,
            )
            .await;

        let response = response.inspect_err(|_| self.has_lost_response = true)?;
        self.session = response.status.is_success().then_some(session);
        Ok(Some(response))
    }
}

/// Connects to a machine of the other site.
pub async fn connect(
    connector: &OutboundConnector,
    dial_config: &DialConfig,
    endpoint: &mut Endpoint,
) -> Result<Box<dyn Stream>, SiteConnectionError> {
    let Some(ca_certificate) = &dial_config.ca_certificate else {
        return Ok(connector.connect(endpoint).await?);
    };

    connector.check_allowed()?;
    connector.apply_proxy(endpoint);
    let trusted_roots = roots::build_store(vec![CertificateDer::from(ca_certificate.0.to_vec())]);
    Box::pin(endpoint.connect_with_tls_name(MACHINE_TLS_NAME, trusted_roots))
        .await
        .map_err(|error| {
            if matches!(error, ConnectError::UnknownIssuer { .. }) {
                SiteConnectionError::UnknownIssuer(error)
            } else {
                SiteConnectionError::Connect(error.into())
            }
        })
}

#[cfg(test)]
mod tests {
    use super::validate_addresses;

    #[test]
    fn an_address_needs_a_port_and_https_unless_it_is_local() {
        let validate = |address: &str| {
            validate_addresses(&[address.to_owned()])
                .ok()
                .map(|addresses| addresses.concat())
        };
        assert_eq!(
            validate("https://a.example:7480/").as_deref(),
            Some("https://a.example:7480")
        );
        assert!(validate("http://127.0.0.1:7480").is_some());
        assert!(validate("https://[2001:db8::1]:443").is_some());
        for invalid_address in [
            "http://a.example:7480",
            "https://a.example",
            "https://a.example:1/x",
            "https://u@a.example:1",
            "",
        ] {
            assert_eq!(validate(invalid_address), None, "{invalid_address}");
        }
    }
}
