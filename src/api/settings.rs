//! `/v1/settings`: the settings that hold on all machines, and their tests.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::{Extension, Json, routing};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::describe::{self, Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::settings::shared::{SettingView, SettingsView};

const ONE: &str = "/v1/settings/{name}";

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/settings", Need::Observe, "The settings of the cluster, without secrets", || {
                routing::get(list)
            }),
            || {
                describe::plain(vec![(
                    200,
                    "Every setting, and the machines whose own file wins",
                    Content::Json("Settings"),
                )])
            },
        ),
        Endpoint::new(Route::new("GET", ONE, Need::Observe, "One setting", || routing::get(show)), || {
            describe_answer("The setting", "Setting")
        }),
        Endpoint::new(
            Route::new("PUT", ONE, Need::Admin, "Change a setting on all machines at once", || routing::put(set)),
            || {
                let body = describe::body(
                    true,
                    &[("application/json", crate::schema::reference("SettingWish"), json!({ "value": "7" }))],
                );
                describe_change(body)
            },
        ),
        Endpoint::new(
            Route::new("DELETE", ONE, Need::Admin, "Remove a setting, so that its default holds", || {
                routing::delete(unset)
            }),
            || describe_change(None),
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/settings/{name}/test",
                Need::Operate,
                "Test a group of settings on every machine",
                || routing::post(test),
            ),
            || describe_answer("The result of each machine", "SettingsTest"),
        )
        .without_body(),
    ],
    schemas: SCHEMAS,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    value: Value,
}

async fn list(State(node): State<Node>) -> Json<SettingsView> {
    Json(node.configuration.view().await)
}

async fn show(State(node): State<Node>, uri: Uri) -> Result<Json<SettingView>, Problem> {
    node.control.catch_up_if_possible().await;
    Ok(Json(node.configuration.view_of(&path::segment(uri.path(), 2)?).await?))
}

async fn set(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, Problem> {
    let Document { value } = body::document(&node, &headers, body).await?;
    let detail = "`value` is a text, a number, true, false or a list of texts; nothing was changed";
    change(&node, &caller, &uri, &text(&value).ok_or_else(|| Problem::unprocessable("bad_document", detail))?).await
}

/// A value as the configuration file would give it.
fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Array(items) => Some(items.iter().map(Value::as_str).collect::<Option<Vec<_>>>()?.join(",")),
        Value::Null | Value::Object(_) => None,
    }
}

async fn unset(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<Value>, Problem> {
    change(&node, &caller, &uri, "").await
}

async fn change(node: &Node, caller: &Caller, uri: &Uri, value: &str) -> Result<Json<Value>, Problem> {
    let key = path::segment(uri.path(), 2)?;
    let changed = node.configuration.set(caller, &[(&key, value)]).await?;
    Ok(Json(
        json!({ "setting": node.configuration.view_of(&key).await?, "dropped_password": changed.dropped_password }),
    ))
}

async fn test(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<Value>, Problem> {
    let machines = Box::pin(node.trials.on_all(&caller, &path::segment(uri.path(), 2)?)).await?;
    Ok(Json(json!({ "ok": machines.iter().all(|trial| trial.ok), "machines": machines })))
}

fn describe_answer(meaning: &'static str, schema: &'static str) -> Described {
    describe::plain(vec![
        (200, meaning, Content::Json(schema)),
        (400, "The name is not understood", Content::Problem),
        (404, "There is no such setting", Content::Problem),
    ])
}

fn describe_change(body: Option<Value>) -> Described {
    let mut described = Described {
        body,
        ..describe_answer("It holds on all machines that do not set it themselves", "SettingChanged")
    };
    described
        .responses
        .extend(describe::made("", "", Value::Null).responses.into_iter().filter(|(status, ..)| *status > 404));
    described
}

const SCHEMAS: &str = r"
Setting = { key: text, group: text, value: text | null, is_set: flag, is_secret: flag, is_for_owner: flag, default: text,
  help: text, locked: [{ machine: text, value: text, source: text }] }
SettingChanged = { setting: Setting, dropped_password: flag }
SettingWish = { value: text | number | flag | [text] }
Settings = { settings: [Setting], unanswered: [SilentMachine] }
SettingsTest = { ok: flag, machines: [{ machine: text, ok: flag, text: text }] }
SilentMachine = { machine: text, why: text }
";
