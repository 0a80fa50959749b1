//! How sinks, sources, tasks, the app, the site link and single sign-on reach their servers:
//! through the site's proxy, and with its authorities.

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
use ringfort_proto::control::copy::COPY_IS_ISOLATED;

const AUTHORITIES_TTL: Duration = Duration::from_secs(60);

/// The cluster is a restored copy, which connects to no server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{COPY_IS_ISOLATED}")]
pub struct Isolated;

/// Why [`Calls`] made no connection. The server has received no request.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Isolated(#[from] Isolated),
    #[error(transparent)]
    SystemAuthorities(RootsError),
    #[error("`call_ca`: {0}")]
    OwnAuthorities(#[source] RootsError),
    /// The task that reads the authorities has failed.
    #[error(transparent)]
    Worker(#[from] NodeError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{0}; give the server's authority in `call_ca`")]
    UnknownIssuer(#[source] ConnectError),
}

#[derive(Debug, Default)]
pub struct Calls {
    pub proxy: Option<Proxy>,
    direct: Vec<String>,
    /// The site's authorities, as PEM text or a file. They are trusted in addition to the system's.
    authorities: Option<String>,
    loaded: Mutex<Option<(Instant, Arc<RootCertStore>)>>,
    /// The cluster is a restored copy.
    refuses_all: bool,
}

impl Calls {
    pub(super) fn of(config: &Config) -> Self {
        Self {
            proxy: config
                .named("call_proxy")
                .and_then(|checked| checked.parse().ok()),
            direct: config.list("call_direct"),
            authorities: config.named("call_ca"),
            loaded: Mutex::default(),
            refuses_all: false,
        }
    }

    /// For a restored copy, which connects to no server.
    pub(super) fn refusing() -> Self {
        Self {
            refuses_all: true,
            ..Self::default()
        }
    }

    /// Fails on a restored copy. [`Self::connect`] checks this by itself.
    pub fn check_allowed(&self) -> Result<(), Isolated> {
        if self.refuses_all {
            Err(Isolated)
        } else {
            Ok(())
        }
    }

    /// Gives an endpoint the proxy, if it is to use one.
    pub fn route(&self, endpoint: &mut Endpoint) {
        let is_exempt = || {
            self.direct
                .iter()
                .any(|entry| proxy::is_exempt(entry, &endpoint.address()))
        };
        endpoint.proxy = match &self.proxy {
            Some(proxy) if !endpoint.is_loopback() && !is_exempt() => Some(proxy.clone()),
            _ => None,
        };
    }

    /// Connects to a server. After an error, the server has received no request.
    pub async fn connect(&self, endpoint: &mut Endpoint) -> Result<Box<dyn Stream>, CallError> {
        self.check_allowed()?;
        self.route(endpoint);

        if !endpoint.is_tls {
            let stream = Box::pin(endpoint.connect_tcp()).await?;
            return Ok(Box::new(stream));
        }

        Box::pin(endpoint.connect(self.authorities().await?))
            .await
            .map_err(|why| {
                if !matches!(why, ConnectError::UnknownIssuer { .. }) {
                    return CallError::Connect(why);
                }
                // The cache is cleared, because the owner may now add the authority to the system.
                *self.loaded.lock() = None;
                CallError::UnknownIssuer(why)
            })
    }

    /// The trusted authorities. They are cached for a minute.
    pub async fn authorities(&self) -> Result<Arc<RootCertStore>, CallError> {
        if let Some((loaded_at, cached)) = self.loaded.lock().clone()
            && loaded_at.elapsed() < AUTHORITIES_TTL
        {
            return Ok(cached);
        }

        let own = self.authorities.clone();
        let load = move || match own {
            // A container may have no system authorities, so a failure to load those is ignored.
            Some(own) => roots::load(Some(&own))
                .map(|own| [own, roots::load(None).unwrap_or_default()].concat())
                .map_err(CallError::OwnAuthorities),
            None => roots::load(None).map_err(CallError::SystemAuthorities),
        };

        let loaded = worker::block("reading certificate authorities", move || {
            Ok(load().map(roots::store))
        });
        let loaded = loaded.await??;
        *self.loaded.lock() = Some((time::mono(), Arc::clone(&loaded)));
        Ok(loaded)
    }
}
