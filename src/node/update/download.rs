//! The vendor's list of releases, where the site allows to ask for it: a static file beside the releases (`manifest` of
//! self_update), through a proxy and with the site's own authority where they are named. What comes is checked like any file.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use self_update::backends::manifest::ManifestSource;
use self_update::update::ReleaseSource;
use tokio::runtime::Handle;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Error, Proxy};

use crate::diagnostics::status::TARGET;
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::{redact, release};
use ringfort_net::resolve;

/// Where Linux systems keep the authorities that they trust.
const SYSTEM_ROOTS: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];
/// For a whole download over a slow line.
const PATIENCE: Duration = Duration::from_secs(3600);
const CONNECT_PATIENCE: Duration = Duration::from_secs(20);

/// Where releases come from.
#[derive(Debug, Clone, Default)]
pub struct Vendor {
    /// Of the list.
    pub url: String,
    pub proxy: Option<String>,
    /// Authorities that the server is checked by; those of the system where none are named.
    pub authorities: Option<PathBuf>,
}

impl Vendor {
    /// The newest release that is newer than `than`, written to `to`; none where there is none. Blocks.
    ///
    /// # Errors
    /// For people.
    pub fn fetch(&self, than: &str, to: &Path) -> Result<Option<String>, String> {
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}; nothing was changed", self.url);
        let agent = self.agent().map_err(|error| failed(&error))?;
        let newest = ManifestSource::new(&self.url).ureq_agent(agent.clone()).get_latest_release();
        let newest = newest.map_err(|error| failed(&error))?;
        if !release::is_newer(newest.version(), than) {
            return Ok(None);
        }
        let of_this = newest.assets().iter().find(|asset| asset.name().contains(TARGET));
        let asset = of_this.ok_or_else(|| failed(&format!("release {} has no file for {TARGET}", newest.version())))?;
        let mut answer = agent.get(asset.download_url()).call().map_err(|error| failed(&error))?;
        if !answer.status().is_success() {
            return Err(failed(&format!("{} answers {}", asset.download_url(), answer.status())));
        }
        // One byte more is too many, and not whole for whoever checks it.
        let mut body = answer.body_mut().with_config().limit(RELEASE_FILE_BYTES_MAX).reader();
        File::create(to).and_then(|mut file| io::copy(&mut body, &mut file)).map_err(|error| failed(&error))?;
        Ok(Some(newest.version().to_owned()))
    }

    /// Puts a file beside what is there, by this name. Blocks.
    ///
    /// # Errors
    /// For people.
    pub fn send(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        // A signed address has its signature in the query, which stays at the end, and out of every message.
        let (place, query) = self.url.split_at(self.url.find('?').unwrap_or(self.url.len()));
        let target = format!("{}/{name}{query}", place.trim_end_matches('/'));
        let url = redact::addresses(&target);
        let agent = self.agent().map_err(|error| format!("{url}: {error}; nothing was sent"))?;
        // What is sent to this host goes to no other one.
        let request = agent.put(&target).config().max_redirects(0).build();
        let answer = request.send(bytes).map_err(|error| format!("{url}: {error}; whether it arrived is not known"))?;
        let status = answer.status();
        if status.is_success() { Ok(()) } else { Err(format!("{url} answers {status}: it was not taken")) }
    }

    fn agent(&self) -> Result<Agent, String> {
        let pem = authorities(self.authorities.as_deref())?;
        let roots = parse_pem(&pem).filter_map(|item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(certificate),
            Ok(_) | Err(_) => None,
        });
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(RootCerts::Specific(Arc::new(roots.collect())));
        let proxy = self.proxy.as_deref().map(Proxy::new).transpose().map_err(|error| format!("the proxy: {error}"))?;
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .proxy(proxy)
            .timeout_global(Some(PATIENCE))
            .timeout_connect(Some(CONNECT_PATIENCE))
            .http_status_as_error(false)
            .build();
        Ok(Agent::with_parts(config, DefaultConnector::default(), Names(Handle::current())))
    }
}

/// The authorities in this file, or those that the system trusts, as PEM.
///
/// # Errors
/// For people.
pub fn authorities(named: Option<&Path>) -> Result<Vec<u8>, String> {
    let system = SYSTEM_ROOTS.iter().map(Path::new).filter(|_| named.is_none());
    let pem = named.into_iter().chain(system).find_map(|path| std::fs::read(path).ok());
    pem.ok_or_else(|| "the authorities to check the server by cannot be read: see `update_ca` and `mail_ca`".to_owned())
}

/// Names without libc.
#[derive(Debug)]
struct Names(Handle);

impl Resolver for Names {
    fn resolve(&self, uri: &Uri, _config: &Config, _left: NextTimeout) -> Result<ResolvedSocketAddrs, Error> {
        let host = uri.host().ok_or(Error::HostNotFound)?;
        let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 });
        let found = self.0.block_on(resolve::resolve(host, port));
        let found: Vec<SocketAddr> = found.map_err(|error| Error::Io(std::io::Error::other(error)))?;
        let mut addresses = self.empty();
        // The list has room for sixteen.
        found.into_iter().take(16).for_each(|address| addresses.push(address));
        Ok(addresses)
    }
}
