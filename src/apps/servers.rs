//! `ctx.fetch`. The manifest names a server, an admin gives it an address and a secret, and the machine's owner allows the
//! host. The app never sees the secret.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{self, BoxFuture};
use http::{HeaderName, HeaderValue, Method, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::call::Role;
use crate::manifest::Manifest;
use crate::messages::{self, FROM_SERVER, ServerFailure, refusal};
use ringfort_base::time;
use ringfort_engine::wire::{BODY_BYTES_MAX, Content};
use ringfort_net::call::Endpoint;
use ringfort_observe::outcomes::{OK, SERVER};
use ringfort_proto::app::{AppCommand, Server};
use ringfort_proto::control::Command;
use ringfort_proto::control::secret::Secret;
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::outcomes::{Outcome, Outcomes};
use ringfort_runtime::settings::Configuration;

/// The path of such a nested request is `server:NAME PATH`.
pub(crate) const PATH_PREFIX: &str = "server:";
const TEXT_BYTES_MAX: usize = 4096;
/// Both leave the app time to catch the error, within a handler's limit and within a consumer's.
const HANDLER_WAITS: Duration = Duration::from_secs(8);
const JOB_WAITS: Duration = Duration::from_secs(25);

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "AppServerAddress")]
pub struct Address {
    /// The app's paths are appended to it.
    pub url: String,
    /// The header of the new secret. The default is `Authorization`, where one word becomes a bearer token.
    pub header: Option<String>,
    /// Null keeps the stored secret while the URL stays, and an empty one removes it.
    pub secret: Option<Secret>,
}

pub struct Servers {
    outcomes: Arc<Outcomes>,
    control: Arc<Control>,
    configuration: Arc<Configuration>,
}

struct Outgoing {
    server: String,
    endpoint: Endpoint,
    method: Method,
    headers: Vec<(String, String)>,
    body: Bytes,
}

/// A status, a code and a detail.
type Refused = (u16, &'static str, String);

impl Servers {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            outcomes: runtime.outcomes.clone(),
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
        }
    }

    /// The name need not be declared yet, so that a site can prepare for the next version.
    pub async fn set(&self, caller: &Caller, name: &str, address: Option<Address>) -> Result<(), NodeError> {
        check_bucket_name(name).map_err(|_other| crate::unsuitable(crate::manifest::NAME_RULE))?;
        let server = address.map(|address| self.check(address)).transpose()?;
        self.control.group.catch_up().await?;
        self.control.state().current_app()?;
        self.control
            .order(caller, Command::App(AppCommand::SetServer { name: name.to_owned(), server }))
            .await
            .map(drop)
    }

    fn check(&self, Address { url, header, secret }: Address) -> Result<Server, NodeError> {
        let wrong = |field, reason: &str| NodeError::OutOfRange { field, reason: reason.to_owned() };
        let url = url.trim().to_owned();
        if url.len() > TEXT_BYTES_MAX || url.contains(['?', '#']) {
            return Err(wrong("url", "it has at most 4 KiB, and no query"));
        }
        Endpoint::new(&url, &self.configuration.now().may_call).map_err(|why| wrong("url", &why))?;
        if header.is_some() && secret.is_none() {
            return Err(wrong("header", "give the secret with it"));
        }
        let header = header.as_deref().unwrap_or("authorization").trim().to_ascii_lowercase();
        let is_free =
            messages::headers_of_engine(&format!("{header}\n-\n"), true).is_some_and(|it| it.contains_key(&header));
        if !is_free || header == "host" || header.len() > TEXT_BYTES_MAX {
            return Err(wrong("header", "write a name such as X-Api-Key"));
        }
        let secret = secret.as_ref().map(|secret| secret.reveal().trim());
        if secret.is_some_and(|it| it.len() > TEXT_BYTES_MAX || !it.bytes().all(|byte| (b' '..=b'~').contains(&byte))) {
            return Err(wrong("secret", "it is one line of at most 4 KiB in ASCII"));
        }
        Ok(Server { url, header, secret: secret.map(|secret| Secret::new(secret.to_owned())) })
    }

    pub(crate) fn fetch(
        self: &Arc<Self>,
        manifest: &Manifest,
        role: Role,
        (method, target): (&str, &str),
        content: Content<'_>,
    ) -> BoxFuture<'static, Response<Bytes>> {
        let refuse = |(status, code, detail): Refused| refusal(status, code, &detail);
        let outgoing = match self.prepare(manifest, method, target, content) {
            Ok(outgoing) => outgoing,
            Err(refused) => return Box::pin(future::ready(refuse(refused))),
        };
        let servers = Arc::clone(self);
        let waits = if role.runs_jobs() { JOB_WAITS } else { HANDLER_WAITS };
        let late = move |_late| Err(unfinished(format!("the server did not answer in {} s", waits.as_secs())));
        let failed = move |failure| {
            let mut response = refuse(failure);
            response.extensions_mut().insert(ServerFailure);
            response
        };
        Box::pin(async move {
            let began = time::mono();
            let server = outgoing.server.clone();
            let result = timeout(waits, servers.exchange(outgoing)).await.unwrap_or_else(late);
            servers.count(&server, &result, began.elapsed());
            result.unwrap_or_else(failed)
        })
    }

    fn count(&self, server: &str, result: &Result<Response<Bytes>, Refused>, took: Duration) {
        let status = result.as_ref().map(Response::status);
        let (result, detail) = match &status {
            Ok(status) if status.as_u16() >= 400 => ("status", status.as_str()),
            Ok(_) => (OK, ""),
            Err((_, code, _)) => (*code, ""),
        };
        self.outcomes.add(&Outcome { detail, took, ..Outcome::new("outgoing calls", (SERVER, server), result) }, 1);
    }

    fn prepare(
        &self,
        manifest: &Manifest,
        method: &str,
        target: &str,
        content: Content<'_>,
    ) -> Result<Outgoing, Refused> {
        let invalid = || {
            (
                400,
                "bad_request",
                "ctx.fetch needs a percent-encoded path such as /orders, without `..`, and a valid method and headers"
                    .to_owned(),
            )
        };
        let (name, path) = target.split_once(' ').filter(|(_, path)| stays_below(path)).ok_or_else(invalid)?;
        if !manifest.servers.contains_key(name) {
            return Err((403, "forbidden", "an app reaches only the servers in its app.toml".to_owned()));
        }
        let unset = || unavailable(format!("server `{name}` has no address; see `ringfort app server --help`"));
        let Server { url, header, secret } =
            self.control.state().sections.app.servers.get(name).cloned().ok_or_else(unset)?;
        let base = if path.starts_with('/') { url.trim_end_matches('/') } else { &url };
        let endpoint =
            Endpoint::new(&format!("{base}{path}"), &self.configuration.now().may_call).map_err(unavailable)?;
        let mut headers = messages::headers_of_engine(content.headers, true).ok_or_else(invalid)?;
        headers.remove("host");
        headers.insert("accept-encoding", HeaderValue::from_static("identity"));
        let as_text =
            |(name, value): (&HeaderName, &HeaderValue)| Some((name.to_string(), value.to_str().ok()?.to_owned()));
        let mut headers: Vec<_> = headers.iter().map(as_text).collect::<Option<_>>().ok_or_else(invalid)?;
        if let Some(secret) = secret.as_ref().map(Secret::reveal) {
            let scheme = if header == "authorization" && !secret.contains(' ') { "Bearer " } else { "" };
            headers.retain(|(name, _)| *name != header);
            headers.push((header, format!("{scheme}{secret}")));
        }
        // TRACE would return the secret.
        let method =
            method.parse().ok().filter(|it| ![Method::TRACE, Method::CONNECT].contains(it)).ok_or_else(invalid)?;
        Ok(Outgoing { server: name.to_owned(), endpoint, method, headers, body: Bytes::copy_from_slice(content.body) })
    }

    async fn exchange(
        &self,
        Outgoing { mut endpoint, method, headers, body, .. }: Outgoing,
    ) -> Result<Response<Bytes>, Refused> {
        let stream = self.configuration.now().calls.connect(&mut endpoint).await.map_err(unavailable)?;
        let headers: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
        let mut answer = endpoint
            .exchange(stream, method, &headers, body)
            .await
            .map_err(|error| if error.may_have_arrived { unfinished(error.text) } else { unavailable(error.text) })?;
        let mut body = Vec::new();
        while let Some(piece) = answer.piece().await.map_err(unfinished)? {
            body.extend_from_slice(&piece);
            if body.len() > BODY_BYTES_MAX {
                return Err(unfinished("the server's response has more than 2 MiB".to_owned()));
            }
        }
        let mut response = Response::from_parts(answer.head.clone(), body.into());
        response.headers_mut().insert(FROM_SERVER, HeaderValue::from_static("1"));
        Ok(response)
    }
}

fn unavailable(why: String) -> Refused {
    (503, "server_unavailable", why)
}

fn unfinished(why: String) -> Refused {
    (504, "server_unfinished", why)
}

/// Whether a path changes neither the host of a URL nor the start of its path, however the server decodes it.
fn stays_below(path: &str) -> bool {
    let plain = path.split('?').next().unwrap_or_default().to_ascii_lowercase();
    let plain = plain.replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    (plain.is_empty() || path.starts_with('/'))
        && plain.split(['/', '\\', ';']).all(|segment| segment != "..")
        && path.bytes().all(|byte| byte.is_ascii_graphic() && !b"#<>\"`".contains(&byte))
}
