//! Opens outgoing connections to external servers, with the configured proxy and certificate
//! authorities (CAs). It is used for change delivery, scheduled imports, tasks, the deployed app,
//! replication to a second site, and single sign-on.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::RootCertStore;

use crate::error::NodeError;
use crate::worker;
use ringfort_base::proxy::{self, Proxy};
use ringfort_base::time;
use ringfort_config::Config;
use ringfort_net::call::{ConnectError, Endpoint};
use ringfort_net::client::Stream;
use ringfort_net::roots::{self, RootsError};
use ringfort_proto::control::copy::COPY_ISOLATION_MESSAGE;

const CA_CACHE_TTL: Duration = Duration::from_secs(60);

/// The cluster is a copy that was restored from another cluster's backup. Such a copy must not
/// connect to any server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{COPY_ISOLATION_MESSAGE}")]
pub struct IsolatedCopyError;

/// Why [`OutboundConnector`] could not connect. The server has received no request.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Isolated(#[from] IsolatedCopyError),
    #[error(transparent)]
    SystemAuthorities(RootsError),
    #[error("`call_ca`: {0}")]
    ConfiguredAuthorities(#[source] RootsError),
    /// The blocking task that reads the CA certificates has failed.
    #[error(transparent)]
    Worker(#[from] NodeError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{0}; give the server's authority in `call_ca`")]
    UnknownIssuer(#[source] ConnectError),
}

/// Opens outgoing connections, and holds the proxy and CA settings for them.
#[derive(Debug, Default)]
pub struct OutboundConnector {
    pub proxy: Option<Proxy>,
    proxy_exemptions: Vec<String>,
    /// The configured CA certificates, as PEM text or a file name. They are trusted in addition to
    /// the system's.
    authorities: Option<String>,
    /// The parsed CA certificates, and when they were loaded.
    cached_authorities: Mutex<Option<(Instant, Arc<RootCertStore>)>>,
    /// Set on a restored copy of a cluster, which must not connect to any server.
    refuses_all: bool,
}

impl OutboundConnector {
    pub(super) fn from_config(config: &Config) -> Self {
        Self {
            proxy: config
                .non_empty_value("call_proxy")
                .and_then(|url| url.parse().ok()),
            proxy_exemptions: config.list("call_direct"),
            authorities: config.non_empty_value("call_ca"),
            cached_authorities: Mutex::default(),
            refuses_all: false,
        }
    }

    /// A connector that refuses every connection, for a restored copy.
    pub(super) fn refusing_all() -> Self {
        Self {
            refuses_all: true,
            ..Self::default()
        }
    }

    /// Fails on a restored copy. [`Self::connect`] already includes this check.
    pub fn check_allowed(&self) -> Result<(), IsolatedCopyError> {
        if self.refuses_all {
            Err(IsolatedCopyError)
        } else {
            Ok(())
        }
    }

    /// Sets the endpoint's proxy, unless the endpoint is on loopback or exempt from the proxy.
    pub fn apply_proxy(&self, endpoint: &mut Endpoint) {
        let is_exempt = || {
            self.proxy_exemptions
                .iter()
                .any(|entry| proxy::bypasses_proxy(entry, &endpoint.address()))
        };
        endpoint.proxy = match &self.proxy {
            Some(proxy) if !endpoint.is_loopback() && !is_exempt() => Some(proxy.clone()),
            _ => None,
        };
    }

    /// Connects to a server. After an error, the server has received no request.
    pub async fn connect(&self, endpoint: &mut Endpoint) -> Result<Box<dyn Stream>, CallError> {
        self.check_allowed()?;
        self.apply_proxy(endpoint);

        if !endpoint.is_tls {
            let stream = Box::pin(endpoint.connect_tcp()).await?;
            return Ok(Box::new(stream));
        }

        Box::pin(endpoint.connect(self.root_store().await?))
            .await
            .map_err(|error| {
                if !matches!(error, ConnectError::UnknownIssuer { .. }) {
                    return CallError::Connect(error);
                }
                // Clear the cache, so that the next attempt sees a CA that has meanwhile been added
                // to the system's trust store.
                *self.cached_authorities.lock() = None;
                CallError::UnknownIssuer(error)
            })
    }

    /// The trusted CA certificates. They are cached for a minute.
    pub async fn root_store(&self) -> Result<Arc<RootCertStore>, CallError> {
        if let Some((loaded_at, cached)) = self.cached_authorities.lock().clone()
            && loaded_at.elapsed() < CA_CACHE_TTL
        {
            return Ok(cached);
        }

        let configured_authorities = self.authorities.clone();
        let load_authorities = move || match configured_authorities {
            // If CAs are configured, the system's trust store is optional, because a container may
            // have none.
            Some(configured_authorities) => roots::load(Some(&configured_authorities))
                .map(|configured_authorities| {
                    [
                        configured_authorities,
                        roots::load(None).unwrap_or_default(),
                    ]
                    .concat()
                })
                .map_err(CallError::ConfiguredAuthorities),
            None => roots::load(None).map_err(CallError::SystemAuthorities),
        };

        let load_task = worker::run_blocking("reading certificate authorities", move || {
            Ok(load_authorities().map(roots::build_store))
        });
        let root_store = load_task.await??;
        *self.cached_authorities.lock() = Some((time::mono(), Arc::clone(&root_store)));
        Ok(root_store)
    }
}
