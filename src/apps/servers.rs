//! Implements `ctx.fetch`, the JavaScript function with which the app sends requests to external
//! servers. The app can call a server only if three conditions hold: the app's manifest declares
//! the server's name, an admin has set its address, and the machine's setting `may_call` allows its
//! host. The admin can also set a secret for the server, which the app never sees.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{self, BoxFuture};
use http::{HeaderName, HeaderValue, Method, Response};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::call::Role;
use crate::content_coding::{self, CodingError};
use crate::dependencies::RecentErrors;
use crate::manifest::Manifest;
use crate::messages::{self, FROM_EXTERNAL_SERVER_HEADER, ServerFailure, problem_response};
use crate::outages::Outages;
use ringfort_base::time;
use ringfort_engine::wire::{BODY_BYTES_MAX, Content};
use ringfort_net::call::Endpoint;
use ringfort_observe::outcomes::dependencies::RecentError;
use ringfort_observe::outcomes::{NO_ADDRESS, SeriesKind, SeriesResult};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::app::{AppCommand, Server};
use ringfort_proto::control::Command;
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::secret::Secret;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::outcomes::{Outcome, OutcomeCounters};
use ringfort_runtime::settings::Configuration;

const ADDRESS_FIELD_BYTES_MAX: usize = 4096;
/// The timeout of an outgoing request from the app's HTTP handler. It is below the handler's own
/// time limit, so that the app can still catch the error.
const HANDLER_FETCH_TIMEOUT: Duration = Duration::from_secs(8);
/// The timeout of an outgoing request from a background job. It is below the time limit for
/// delivering a sink's events to the app, so that such a job can still catch the error.
const JOB_FETCH_TIMEOUT: Duration = Duration::from_secs(25);
/// The HTTP statuses that mean that a server, or its proxy, is temporarily unavailable.
const OUTAGE_STATUSES: [u16; 4] = [429, 502, 503, 504];

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "AppServerAddress")]
pub struct Address {
    /// The base URL, to which the app's request paths are appended.
    pub url: String,
    /// The header that carries `secret`. The default is `Authorization`. In that header, a secret
    /// without spaces is sent as a bearer token.
    pub header: Option<String>,
    /// Null keeps the stored secret if the URL is unchanged. An empty string removes the secret.
    pub secret: Option<Secret>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppServerTest")]
pub struct TestResult {
    /// The status of the server's response.
    pub status: u16,
}

pub struct ExternalServers {
    outcomes: Arc<OutcomeCounters>,
    control: Arc<Control>,
    configuration: Arc<Configuration>,
    errors: Mutex<RecentErrors>,
    pub(crate) outages: Outages,
}

struct OutgoingRequest {
    server: String,
    endpoint: Endpoint,
    method: Method,
    headers: Vec<(String, String)>,
    body: Bytes,
}

/// The HTTP status, problem code and detail text of an error response.
type FetchError = (u16, &'static str, String);

impl ExternalServers {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            outcomes: runtime.request_outcomes.clone(),
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
            errors: Mutex::default(),
            outages: Outages::default(),
        }
    }

    /// Sets or removes a server's address. The manifest need not declare the server yet, so that an
    /// admin can prepare for the next version.
    pub async fn set_address(
        &self,
        caller: &Caller,
        name: &str,
        address: Option<Address>,
    ) -> Result<(), NodeError> {
        check_bucket_name(name)
            .map_err(|_invalid_name| crate::rejection_error(crate::manifest::NAME_RULE))?;
        let server = address
            .map(|address| self.validate_address(address))
            .transpose()?;
        self.control.raft.catch_up().await?;
        self.control.state().active_app_version()?;

        let old_server = self.address_of(name);
        let audit_text = server
            .as_ref()
            .map(|new_server| describe_change(name, old_server.as_ref(), new_server));
        let command = AppCommand::SetServer {
            name: name.to_owned(),
            server,
        };
        let audit_text = audit_text.unwrap_or_else(|| command.describe());
        self.control
            .submit_with_text(caller, audit_text, Command::App(command))
            .await
            .map(drop)
    }

    fn address_of(&self, name: &str) -> Option<Server> {
        self.control.state().sections.app.servers.get(name).cloned()
    }

    fn validate_address(&self, address: Address) -> Result<Server, NodeError> {
        let invalid_field_error = |field, reason: &str| NodeError::OutOfRange {
            field,
            reason: reason.to_owned(),
        };
        let url = address.url.trim().to_owned();
        if url.len() > ADDRESS_FIELD_BYTES_MAX || url.contains(['?', '#']) {
            return Err(invalid_field_error(
                "url",
                "it has at most 4 KiB, and no query",
            ));
        }
        Endpoint::new(&url, &self.configuration.current().outbound_allowlist)
            .map_err(|why| invalid_field_error("url", &why.to_string()))?;

        if address.header.is_some() && address.secret.is_none() {
            return Err(invalid_field_error("header", "give the secret with it"));
        }

        let header = address
            .header
            .as_deref()
            .unwrap_or("authorization")
            .trim()
            .to_ascii_lowercase();
        let is_header_allowed = messages::headers_from_engine(&format!("{header}\n-\n"), true)
            .is_some_and(|headers| headers.contains_key(&header));
        if !is_header_allowed || header == "host" || header.len() > ADDRESS_FIELD_BYTES_MAX {
            return Err(invalid_field_error(
                "header",
                "write a name such as X-Api-Key",
            ));
        }

        let secret = address.secret.as_ref().map(|secret| secret.reveal().trim());
        if secret.is_some_and(|secret| {
            secret.len() > ADDRESS_FIELD_BYTES_MAX
                || !secret.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        }) {
            return Err(invalid_field_error(
                "secret",
                "it is one line of at most 4 KiB in ASCII",
            ));
        }
        Ok(Server {
            url,
            header,
            secret: secret.map(|secret| Secret::new(secret.to_owned())),
        })
    }

    /// Sends a request from the app's code to an external server. `target` is the server's name and
    /// the request path, separated by a space. A failure is returned as an error response.
    pub(crate) fn fetch(
        self: &Arc<Self>,
        manifest: &Manifest,
        role: Role,
        (method, target): (&str, &str),
        content: Content<'_>,
    ) -> BoxFuture<'static, Response<Bytes>> {
        let to_error_response =
            |(status, code, detail): FetchError| problem_response(status, code, &detail);
        let request = match self.prepare_request(manifest, method, target, content) {
            Ok(request) => request,
            Err(refusal) => {
                // The server's name becomes a label in the request statistics. Record the refusal
                // only for declared servers, so that the app cannot create arbitrary labels.
                if let Some((server_name, _path)) = target.split_once(' ')
                    && manifest.servers.contains_key(server_name)
                {
                    // Record a constant reason. The refusal's own text may quote the request path,
                    // which can contain user data.
                    let why = match refusal.0 {
                        400 => "the app's request is invalid",
                        _ if self.control.state().is_restored_copy() => {
                            "this cluster is a restored copy"
                        }
                        _ if self.address_of(server_name).is_some() => {
                            "the setting `may_call` does not allow its address"
                        }
                        _ => "it has no address",
                    };
                    self.record_outcome(
                        server_name,
                        &Err((refusal.0, refusal.1, why.to_owned())),
                        None,
                    );
                }
                return Box::pin(future::ready(to_error_response(refusal)));
            }
        };

        let servers = Arc::clone(self);
        let time_limit = if role.runs_jobs() {
            JOB_FETCH_TIMEOUT
        } else {
            HANDLER_FETCH_TIMEOUT
        };
        Box::pin(async move {
            let started_at = time::mono();
            let server_name = request.server.clone();
            let result = timeout(time_limit, servers.send_request(request))
                .await
                .unwrap_or_else(|_elapsed| Err(timeout_error(time_limit)));

            // Check for an outage before decoding the response. A decoding error must not count as
            // an outage, because a retry would not fix it.
            let outage_message = match &result {
                Ok(response) if OUTAGE_STATUSES.contains(&response.status().as_u16()) => {
                    Some(format!(
                        "server `{server_name}`: it responded with the status {}",
                        response.status().as_u16()
                    ))
                }
                Ok(_) => None,
                Err((.., why)) => Some(format!("server `{server_name}`: {why}")),
            };
            servers.outages.record(
                &server_name,
                outage_message.as_deref(),
                role == Role::QueueWorkers,
            );

            let result = result.and_then(decode_response);
            servers.record_outcome(&server_name, &result, Some(started_at.elapsed()));
            let failure = (result.is_err() || outage_message.is_some())
                .then_some(ServerFailure { outage_message });
            let mut response = result.unwrap_or_else(to_error_response);
            if let Some(failure) = failure {
                response.extensions_mut().insert(failure);
            }
            response
        })
    }

    /// Tests a server: sends `HEAD` with the secret to its base URL, and returns the response's
    /// status.
    pub(crate) async fn send_test_request(
        &self,
        caller: &Caller,
        manifest: &Manifest,
        server_name: &str,
    ) -> Result<u16, NodeError> {
        let to_node_error = |(.., why): FetchError| NodeError::Unprocessable(why);
        let content = Content {
            headers: "",
            body: &[],
        };
        let request = self
            .prepare_request(manifest, "HEAD", &format!("{server_name} "), content)
            .map_err(to_node_error)?;

        let audit_action = AuditAction::Inspect.on_resource(ResourceKind::Server, &request.server);
        self.control
            .record_audit(
                caller,
                audit_action,
                format!("tests the app's server `{}`", request.server),
            )
            .await?;

        let response = timeout(HANDLER_FETCH_TIMEOUT, self.send_request(request)).await;
        let response = response
            .unwrap_or_else(|_elapsed| Err(timeout_error(HANDLER_FETCH_TIMEOUT)))
            .map_err(to_node_error)?;
        Ok(response.status().as_u16())
    }

    pub(crate) fn recent_errors(&self) -> Vec<RecentError> {
        self.errors.lock().list().collect()
    }

    /// Records a request in the recent errors and the outcome statistics. `duration` is `None` if
    /// the request was refused before any attempt to send it.
    fn record_outcome(
        &self,
        server_name: &str,
        result: &Result<Response<Bytes>, FetchError>,
        duration: Option<Duration>,
    ) {
        let error = match result.as_ref().map(|response| response.status().as_u16()) {
            Err((.., why)) => Some(why.clone()),
            Ok(status @ (401 | 403 | 407 | 408 | 429 | 500..)) => {
                Some(format!("it responded with the status {status}"))
            }
            Ok(_) => None,
        };
        if let Some(why) = error {
            self.errors.lock().record(
                ResourceKind::Server.named(server_name),
                format!("server `{server_name}`: {why}"),
            );
        }

        let status = result.as_ref().map(Response::status);
        let (result_label, detail) = match &status {
            Err((503, code, _)) if duration.is_none() => {
                (SeriesResult::from_name(code), NO_ADDRESS)
            }
            Ok(status) if status.as_u16() >= 400 => (SeriesResult::Status, status.as_str()),
            Ok(_) => (SeriesResult::Ok, ""),
            Err((_, code, _)) => (SeriesResult::from_name(code), ""),
        };
        let duration = duration.unwrap_or_default();
        self.outcomes.add(
            &Outcome {
                detail,
                duration,
                ..Outcome::new(
                    "outgoing calls",
                    (SeriesKind::Server, server_name),
                    result_label,
                )
            },
            1,
        );
    }

    fn prepare_request(
        &self,
        manifest: &Manifest,
        method: &str,
        target: &str,
        content: Content<'_>,
    ) -> Result<OutgoingRequest, FetchError> {
        let invalid_request_error = || {
            (
                400,
                "bad_request",
                "ctx.fetch needs a percent-encoded path such as /orders, without `..`, and a valid method and headers"
                    .to_owned(),
            )
        };
        let (server_name, path) = target
            .split_once(' ')
            .filter(|(_, path)| stays_under_base_url(path))
            .ok_or_else(invalid_request_error)?;
        if !manifest.servers.contains_key(server_name) {
            return Err((
                403,
                "forbidden",
                "an app reaches only the servers in its app.toml".to_owned(),
            ));
        }

        self.configuration
            .current()
            .outbound
            .check_allowed()
            .map_err(unavailable_error)?;
        let no_address_error = || {
            unavailable_error(format!(
                "server `{server_name}` has no address; see `ringfort app server --help`"
            ))
        };
        let Server {
            url,
            header,
            secret,
        } = self.address_of(server_name).ok_or_else(no_address_error)?;

        let base_url = if path.starts_with('/') {
            url.trim_end_matches('/')
        } else {
            &url
        };
        let endpoint = Endpoint::new(
            &format!("{base_url}{path}"),
            &self.configuration.current().outbound_allowlist,
        )
        .map_err(unavailable_error)?;

        let mut headers = messages::headers_from_engine(content.headers, true)
            .ok_or_else(invalid_request_error)?;
        headers.remove("host");
        headers.insert("accept-encoding", HeaderValue::from_static("identity"));
        let header_to_text = |(name, value): (&HeaderName, &HeaderValue)| {
            Some((name.to_string(), value.to_str().ok()?.to_owned()))
        };
        let mut headers: Vec<_> = headers
            .iter()
            .map(header_to_text)
            .collect::<Option<_>>()
            .ok_or_else(invalid_request_error)?;
        if let Some(secret) = secret.as_ref().map(Secret::reveal) {
            let scheme = if header == "authorization" && !secret.contains(' ') {
                "Bearer "
            } else {
                ""
            };
            headers.retain(|(name, _)| *name != header);
            headers.push((header, format!("{scheme}{secret}")));
        }

        // Refuse TRACE, because its response would echo the secret back to the app.
        let method = method
            .parse()
            .ok()
            .filter(|method| ![Method::TRACE, Method::CONNECT].contains(method))
            .ok_or_else(invalid_request_error)?;
        Ok(OutgoingRequest {
            server: server_name.to_owned(),
            endpoint,
            method,
            headers,
            body: Bytes::copy_from_slice(content.body),
        })
    }

    async fn send_request(&self, request: OutgoingRequest) -> Result<Response<Bytes>, FetchError> {
        let mut endpoint = request.endpoint;
        let stream = self
            .configuration
            .current()
            .outbound
            .connect(&mut endpoint)
            .await
            .map_err(unavailable_error)?;
        let headers: Vec<_> = request
            .headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.clone()))
            .collect();
        let mut server_response = endpoint
            .request(stream, request.method, &headers, request.body)
            .await
            .map_err(|error| {
                if error.may_have_arrived() {
                    incomplete_response_error(error)
                } else {
                    unavailable_error(error)
                }
            })?;

        let mut body = Vec::new();
        while body.len() <= BODY_BYTES_MAX
            && let Some(chunk) = server_response
                .next_chunk()
                .await
                .map_err(incomplete_response_error)?
        {
            body.extend_from_slice(&chunk);
        }

        let mut response = Response::from_parts(server_response.head.clone(), body.into());
        response
            .headers_mut()
            .insert(FROM_EXTERNAL_SERVER_HEADER, HeaderValue::from_static("1"));
        Ok(response)
    }
}

/// Checks the size of a response, and undoes its `Content-Encoding` as the Fetch standard does.
fn decode_response(response: Response<Bytes>) -> Result<Response<Bytes>, FetchError> {
    let (mut head, body) = response.into_parts();
    match content_coding::decode(&mut head.headers, body, BODY_BYTES_MAX) {
        Ok(body) => Ok(Response::from_parts(head, body)),
        Err(CodingError::TooLarge) => Err(incomplete_response_error(
            "the server's response has more than 2 MiB".to_owned(),
        )),
        Err(error) => Err(incomplete_response_error(format!(
            "the server's response cannot be read: {error}"
        ))),
    }
}

/// Returns the audit log text for a server's new address. The URL's path may be secret, so the text
/// only states that a path exists or has changed.
fn describe_change(name: &str, old_server: Option<&Server>, new_server: &Server) -> String {
    let path_of = |server: &Server| {
        server
            .url
            .splitn(4, '/')
            .nth(3)
            .unwrap_or_default()
            .trim_end_matches('/')
            .to_owned()
    };
    let redacted_path = if path_of(new_server).is_empty() {
        ""
    } else {
        "/…"
    };
    let path_change_note =
        if old_server.is_some_and(|old_server| path_of(old_server) != path_of(new_server)) {
            " (the path changes)"
        } else {
            ""
        };

    // A missing secret keeps the stored secret if the URL is unchanged. An empty secret removes it.
    let had_secret = old_server.is_some_and(|old_server| old_server.secret.is_some());
    let has_same_url = old_server.is_some_and(|old_server| old_server.url == new_server.url);
    let secret_change_note = match &new_server.secret {
        Some(secret) if !secret.reveal().is_empty() => ", and its secret",
        None if has_same_url => "",
        Some(_) | None if had_secret => ", and removes its secret",
        Some(_) | None => "",
    };
    format!(
        "sets the app's server `{name}` to {}{redacted_path}{path_change_note}{secret_change_note}",
        new_server.origin()
    )
}

fn unavailable_error(why: impl Display) -> FetchError {
    (503, "server_unavailable", why.to_string())
}

fn timeout_error(limit: Duration) -> FetchError {
    incomplete_response_error(format!(
        "the server did not answer in {} s",
        limit.as_secs()
    ))
}

fn incomplete_response_error(why: impl Display) -> FetchError {
    (504, "server_unfinished", why.to_string())
}

/// Whether `path`, appended to a base URL, stays on that URL's host and under its path. This must
/// hold even if the server decodes percent escapes.
fn stays_under_base_url(path: &str) -> bool {
    let decoded_path = path
        .split('?')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let decoded_path = decoded_path
        .replace("%2e", ".")
        .replace("%2f", "/")
        .replace("%5c", "/");
    (decoded_path.is_empty() || path.starts_with('/'))
        && decoded_path
            .split(['/', '\\', ';'])
            .all(|segment| segment != "..")
        && path
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !b"#<>\"`".contains(&byte))
}

#[cfg(test)]
mod tests {
    #[test]
    fn audit_text_mentions_path_and_secret_changes_without_revealing_them() {
        let server = |url: &str, secret: Option<&str>| super::Server {
            url: url.to_owned(),
            header: "authorization".to_owned(),
            secret: secret.map(|text| super::Secret::new(text.to_owned())),
        };
        let old_server = server("https://erp.example/hidden", Some("key"));

        assert_eq!(
            super::describe_change("erp", None, &old_server),
            "sets the app's server `erp` to https://erp.example/…, and its secret"
        );
        assert_eq!(
            super::describe_change(
                "erp",
                Some(&old_server),
                &server("https://erp.example/", None)
            ),
            "sets the app's server `erp` to https://erp.example (the path changes), and removes its secret"
        );

        let change_secret = |secret| {
            super::describe_change("erp", Some(&old_server), &server(&old_server.url, secret))
        };
        assert_eq!(
            change_secret(None),
            "sets the app's server `erp` to https://erp.example/…"
        );
        assert_eq!(
            change_secret(Some("")),
            "sets the app's server `erp` to https://erp.example/…, and removes its secret"
        );
    }
}
