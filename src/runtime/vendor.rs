//! An HTTP client for the vendor's servers. It reads the list of releases (a static file beside them, in the `manifest`
//! format of self_update), downloads a release and uploads bundles. It uses the site's proxy and certificate authority
//! if they are set. A downloaded release is verified like any other file.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use self_update::Release;
use self_update::backends::manifest::parse_manifest;
use tokio::runtime::Handle;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Error, Proxy, ResponseExt};

use crate::program::TARGET;
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::{redact, release};
use ringfort_net::{call, resolve, roots};

/// For a whole download over a slow line.
const PATIENCE: Duration = Duration::from_secs(3600);
const CONNECT_PATIENCE: Duration = Duration::from_secs(20);
/// The timeout for a response's head. A server that is silent for this long will not answer.
const RESPONSE_PATIENCE: Duration = Duration::from_secs(60);
/// Thousands of releases fit.
const LIST_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Which releases of the vendor's list count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    Stable,
    /// Includes versions such as `0.4.0-rc.1`.
    PreReleases,
}

/// A server of the vendor, and how to reach it.
#[derive(Debug, Clone, Default)]
pub struct Vendor {
    /// The address of the release list, or of the upload.
    pub url: String,
    pub proxy: Option<String>,
    /// The authorities that verify the server. `None` for those of the system.
    pub authorities: Option<String>,
    /// A setting of the cluster that does not apply, because it could reveal the owner's secret.
    pub ignored: Option<&'static str>,
}

impl Vendor {
    /// Redacts secrets in a failure's text, and adds a likely cause.
    fn explained(&self, failure: &str) -> String {
        let failure = redact::addresses(failure);
        let Some(key) = self.ignored else { return failure };
        format!("{failure}; this machine's own address has a secret, so set `{key}` in its file too")
    }

    /// Writes the newest release that is newer than `than` to `to`, and returns its version. `None` if there is none.
    /// Blocks.
    pub fn fetch(&self, than: &str, channel: Channel, to: &mut dyn io::Write) -> Result<Option<String>, String> {
        // The libraries' messages quote addresses too.
        let failed = |error: String| self.explained(&format!("{} failed: {error}; nothing was changed", self.url));
        self.download(than, channel, to).map_err(failed)
    }

    /// Tests the connection by reading the list. Blocks.
    pub fn try_list(&self) -> Result<String, String> {
        let releases = self.agent().and_then(|agent| self.releases(&agent)).map_err(|why| self.explained(&why))?;
        let newest = releases.iter().map(Release::version).max_by(|one, other| release::compare(one, other));
        Ok(newest.map_or_else(
            || "the vendor's list has no release".to_owned(),
            |it| format!("the vendor's newest release is {it}"),
        ))
    }

    /// Tests the connection without an upload, because a signed address may take only one file. Any response counts as
    /// success. Blocks.
    pub fn try_upload(&self) -> Result<String, String> {
        let answer = self.agent()?.head(&self.url).config().max_redirects(0).build().call();
        let url = redact::addresses(&self.url);
        answer
            .map(|_| format!("it reaches {url}; nothing was uploaded"))
            .map_err(|error| self.explained(&format!("{url}: {error}")))
    }

    fn releases(&self, agent: &Agent) -> Result<Vec<Release>, String> {
        let mut response = get(agent, &self.url)?;
        // File names are relative to the list's URL after redirects. The query is cut off because it may contain
        // slashes.
        let found_at = response.get_uri().to_string();
        let list = response.body_mut().with_config().limit(LIST_BYTES_MAX).read_to_string().map_err(words)?;
        let releases = parse_manifest(&list, found_at.split('?').next().unwrap_or_default());
        // The parser's message quotes the answer, and an admin can name any server of the site.
        releases.map_err(|_quotes| format!("its answer of {} bytes is no list of releases", list.len()))
    }

    fn download(&self, than: &str, channel: Channel, to: &mut dyn io::Write) -> Result<Option<String>, String> {
        let agent = self.agent()?;
        let releases = self.releases(&agent)?;
        let counts = |name: &str| {
            release::is_newer(name, than) && (channel == Channel::PreReleases || !release::is_pre_release(name))
        };
        let releases = releases.iter().filter(|listed| counts(listed.version()));
        let Some(newest) = releases.max_by(|one, other| release::compare(one.version(), other.version())) else {
            return Ok(None);
        };
        let asset = newest.assets().iter().find(|asset| asset.name().contains(TARGET));
        let asset = asset.ok_or_else(|| format!("release {} has no file for {TARGET}", newest.version()))?;
        let mut response = get(&agent, asset.download_url())?;
        io::copy(&mut response.body_mut().with_config().limit(RELEASE_FILE_BYTES_MAX).reader(), to).map_err(words)?;
        Ok(Some(newest.version().to_owned()))
    }

    /// Uploads a file to a signed address exactly as given, or else as `name` below the address. Blocks.
    pub fn send(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        // S3 and Azure sign the path too. Only a slash at its end says that the signature covers a directory.
        let (place, query) = self.url.split_at(self.url.find('?').unwrap_or(self.url.len()));
        let is_exact = !query.is_empty() && !place.ends_with('/');
        let target = if is_exact { self.url.clone() } else { format!("{}/{name}{query}", place.trim_end_matches('/')) };
        let url = redact::addresses(&target);
        let agent = self.agent().map_err(|error| format!("{url}: {error}; nothing was sent"))?;
        // No redirects: the file must not go to another host.
        // Azure refuses a PUT without the header, and other servers ignore it.
        let request = agent.put(&target).header("x-ms-blob-type", "BlockBlob").config().max_redirects(0).build();
        let answer = request.send(bytes).map_err(|error| format!("{url}: {error}; whether it arrived is not known"))?;
        let status = answer.status();
        if status.is_success() { Ok(()) } else { Err(format!("{url} answers {status}: it was not taken")) }
    }

    fn agent(&self) -> Result<Agent, String> {
        let roots = match roots::load(self.authorities.as_deref()) {
            Ok(roots) => roots,
            // Plain HTTP needs them only after a redirect.
            Err(_missing) if self.url.starts_with("http://") => Vec::new(),
            Err(error) => return Err(format!("{error}; name a file of them in `update_ca`")),
        };
        let roots = roots.iter().map(|root| Certificate::from_der(root).to_owned());
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(RootCerts::Specific(Arc::new(roots.collect())));
        let proxy = self.proxy.as_deref().map(Proxy::new).transpose().map_err(|error| format!("the proxy: {error}"))?;
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .proxy(proxy)
            .timeout_global(Some(PATIENCE))
            .timeout_connect(Some(CONNECT_PATIENCE))
            .timeout_recv_response(Some(RESPONSE_PATIENCE))
            .http_status_as_error(false)
            .build();
        Ok(Agent::with_parts(config, DefaultConnector::default(), Names(Handle::current())))
    }
}

fn get(agent: &Agent, url: &str) -> Result<ureq::http::Response<ureq::Body>, String> {
    let response = agent.get(url).call().map_err(words)?;
    let status = response.status();
    if status.is_success() { Ok(response) } else { Err(format!("{url} answers {status}")) }
}

fn words(error: impl ToString) -> String {
    error.to_string()
}

/// Resolves host names without libc.
#[derive(Debug)]
struct Names(Handle);

impl Resolver for Names {
    fn resolve(&self, uri: &Uri, _config: &Config, _left: NextTimeout) -> Result<ResolvedSocketAddrs, Error> {
        let host = uri.host().ok_or(Error::HostNotFound)?;
        let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 });
        let found = self.0.block_on(resolve::resolve(host, port));
        let found: Vec<SocketAddr> = found.map_err(|error| Error::Io(std::io::Error::other(error)))?;
        // This check also covers redirects.
        if found.iter().any(call::is_link_local) {
            return Err(Error::Io(io::Error::other(format!(
                "{host} has a link-local address, which Ringfort does not call"
            ))));
        }
        let mut addresses = self.empty();
        // The list has room for sixteen.
        found.into_iter().take(16).for_each(|address| addresses.push(address));
        Ok(addresses)
    }
}
