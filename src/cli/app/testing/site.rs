//! The environment of one app test: its temporary node, its mock servers and its clock. The
//! environment serves the requests of the test's JavaScript helpers (`prelude/testing.js`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Request, Response, StatusCode};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::mocks::MockServer;
use crate::client::Client;
use crate::dev::temporary::TemporaryNode;
use crate::output::Failure;
use ringfort_api::lists::ListPage;
use ringfort_api::tasks::Tasks;
use ringfort_apps::host::NestedRequestHandler;
use ringfort_apps::package::Package;
use ringfort_base::exit::Exit;
use ringfort_base::time::WallTime;
use ringfort_features::task_view::TaskView;
use ringfort_net::client::full_body;
use ringfort_proto::app::export_name_of;
use ringfort_proto::due;

const POLL_INTERVAL: Duration = Duration::from_millis(25);
const CLOCK_OFFSET_SECONDS_MAX: u64 = 3660 * 86_400;
/// The maximum of a scheduled task's `late` setting. That setting limits how long after its
/// scheduled time a run may still start.
const TASK_LATENESS_MAX: &str = "400d";

pub(super) struct TestEnvironment {
    pub(super) node: TemporaryNode,
    pub(super) mocks: MockServer,
    app: Arc<Package>,
    clock_offset_seconds: AtomicU64,
    /// The rights (scopes and groups) and the session cookie of each signed-in user, by user name.
    sessions: tokio::sync::Mutex<BTreeMap<String, (Value, String)>>,
}

fn json_response(status: StatusCode, body: &Value) -> Response<Bytes> {
    let mut response = Response::new(body.to_string().into());
    *response.status_mut() = status;
    response
}

impl TestEnvironment {
    pub(super) async fn start(dir: &Path, app: Arc<Package>) -> Result<Self, Failure> {
        let node = TemporaryNode::start(dir, &app).await?;
        let mocks = MockServer::bind().await?;
        for server in app.manifest.server_names() {
            let address = json!({ "url": format!("{}/{server}", mocks.url) });
            node.control_client
                .put(&format!("/v1/app/servers/{server}"), &address)
                .await?;
        }

        // Allow the app's tasks the maximum lateness, because a test can advance the clock far past
        // a scheduled time, and a run that is too late is skipped. With a lower limit, the real
        // time of day would decide whether a nightly task runs.
        let Tasks { tasks } = node.control_client.get("/v1/tasks").await?;
        for TaskView {
            name,
            mut definition,
            ..
        } in tasks
        {
            if definition
                .call
                .as_deref()
                .and_then(export_name_of)
                .is_some()
            {
                definition.late = Some(TASK_LATENESS_MAX.to_owned());
                node.control_client
                    .put(&format!("/v1/tasks/{name}"), &json!(definition))
                    .await?;
            }
        }

        Ok(Self {
            node,
            mocks,
            app,
            clock_offset_seconds: AtomicU64::new(0),
            sessions: Default::default(),
        })
    }

    /// Returns the handler for the requests of the test's JavaScript helpers.
    pub(super) fn api(self: Arc<Self>) -> NestedRequestHandler {
        Arc::new(move |request| {
            let environment = Arc::clone(&self);
            Box::pin(async move {
                environment
                    .handle(&request)
                    .await
                    .unwrap_or_else(|Failure { message, .. }| {
                        json_response(
                            StatusCode::BAD_GATEWAY,
                            &json!({ "code": "test_failed", "detail": message }),
                        )
                    })
            })
        })
    }

    async fn handle(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, Failure> {
        let target = request.uri().to_string();
        let Some(command) = target.strip_prefix("/v1/test/") else {
            return forward(&self.node.control_client, &target, request, &[]).await;
        };

        let percent_decode = |part| percent_decode_str(part).decode_utf8_lossy();
        let join_path = |path: &[&str]| format!("/{}", path.join("/"));
        let response_body = match command.split('/').collect::<Vec<_>>().as_slice() {
            ["owner", path @ ..] => {
                return forward(&self.node.control_client, &join_path(path), request, &[]).await;
            }
            ["device", fleet, ..] if !self.app.manifest.fleets.contains_key(*fleet) => {
                return Err(Failure::bad_data(format!(
                    "app.toml declares no fleet `{fleet}`"
                )));
            }
            ["device", fleet, device_id, claims, path @ ..] => {
                let device_client = self.node.device_client(
                    fleet,
                    &percent_decode(device_id),
                    &serde_json::from_str(&percent_decode(claims)).map_err(Failure::bad_data)?,
                )?;
                return forward(&device_client, &join_path(path), request, &[]).await;
            }
            ["user" | "visitor", ..] if self.app.manifest.web.is_none() => {
                return Err(Failure::bad_data(
                    "app.toml has no [web], so the app has no users or visitors",
                ));
            }
            ["user", name, rights, path @ ..] => {
                let cookie = self
                    .session_cookie(
                        &percent_decode(name),
                        serde_json::from_str(&percent_decode(rights)).map_err(Failure::bad_data)?,
                    )
                    .await?;
                let headers = [("cookie", &*cookie), ("sec-fetch-site", "same-origin")];
                return forward(
                    &self.node.web_client().await?,
                    &join_path(path),
                    request,
                    &headers,
                )
                .await;
            }
            ["visitor", path @ ..] => {
                return forward(
                    &self.node.web_client().await?,
                    &join_path(path),
                    request,
                    &[],
                )
                .await;
            }
            ["advance"] => self
                .advance_clock(serde_json::from_slice(request.body()).map_err(Failure::bad_data)?)
                .await?
                .into(),
            ["request"] => self.mocks.next_request().await,
            ["response"] => {
                self.mocks
                    .respond(serde_json::from_slice(request.body()).map_err(Failure::bad_data)?);
                Value::Null
            }
            _ => return Err(Failure::bad_data("there is no such path")),
        };
        Ok(json_response(StatusCode::OK, &response_body))
    }

    async fn session_cookie(&self, name: &str, rights: Value) -> Result<String, Failure> {
        let mut sessions = self.sessions.lock().await;
        if let Some((_, cookie)) = sessions
            .get(name)
            .filter(|(session_rights, _)| *session_rights == rights)
        {
            return Ok(cookie.clone());
        }

        let cookie = self.node.sign_in(name, &rights).await?;
        sessions.insert(name.to_owned(), (rights, cookie.clone()));
        Ok(cookie)
    }

    /// Moves the node's clock forward, and waits until all timers of the app that are now due have
    /// run. Returns the clock's total offset in milliseconds.
    async fn advance_clock(&self, seconds: u64) -> Result<u64, Failure> {
        let add_within_limit = |offset_seconds: u64| {
            offset_seconds
                .checked_add(seconds)
                .filter(|sum| *sum <= CLOCK_OFFSET_SECONDS_MAX)
        };
        let previous_offset = self.clock_offset_seconds.try_update(
            Ordering::Relaxed,
            Ordering::Relaxed,
            add_within_limit,
        );
        let offset_seconds = previous_offset
            .map_err(|_current_offset| Failure::bad_data("a test can advance by 3660d in all"))?
            + seconds;

        let advanced_now_ms = WallTime::now().as_millis() + offset_seconds * 1000;
        self.node.set_clock_ahead(offset_seconds)?;
        while self.read_node_clock_seconds().await?
            < WallTime::now().as_millis() / 1000 + offset_seconds
        {
            sleep(POLL_INTERVAL).await;
        }

        // The jump of the clock may have expired the users' sign-in sessions.
        self.sessions.lock().await.clear();

        for bucket in self.app.manifest.object_buckets() {
            let path = format!(
                "/v1/kv/{bucket}?index={}&before={}&limit=1",
                due::FIELD,
                advanced_now_ms + 1
            );
            loop {
                match self.node.control_client.get::<ListPage>(&path).await {
                    Ok(page) if page.keys.is_empty() && page.next.is_none() => break,
                    Err(failure) if failure.exit != Exit::TryAgain => return Err(failure),
                    Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        }
        Ok(offset_seconds * 1000)
    }

    async fn read_node_clock_seconds(&self) -> Result<u64, Failure> {
        let response = self.node.control_client.send_get("/readyz").await?;
        let date = httpdate::parse_http_date(response.header("date").unwrap_or_default())
            .map_err(Failure::bad_data)?;
        Ok(date
            .duration_since(std::time::UNIX_EPOCH)
            .map_err(Failure::bad_data)?
            .as_secs())
    }
}

async fn forward(
    client: &Client,
    path: &str,
    request: &Request<Bytes>,
    extra_headers: &[(&str, &str)],
) -> Result<Response<Bytes>, Failure> {
    let headers = request
        .headers()
        .iter()
        .map(|(name, value)| value.to_str().map(|value| (name.as_str(), value)));
    let headers: Vec<_> = headers
        .chain(extra_headers.iter().copied().map(Ok))
        .collect::<Result<_, _>>()
        .map_err(Failure::bad_data)?;
    let mut response = client
        .send(
            request.method().clone(),
            path,
            &headers,
            full_body(request.body().clone()),
        )
        .await?;

    let mut body = Vec::new();
    while let Some(chunk) = response.read_chunk().await? {
        body.extend_from_slice(&chunk);

        // An event stream never ends, so return only its first chunk.
        if response.header("content-type") == Some("text/event-stream") {
            break;
        }
    }
    Ok(Response::from_parts(response.head.clone(), body.into()))
}
