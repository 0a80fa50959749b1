//! `/v1/settings` reads, changes and tests the cluster-wide settings.

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::definitions::NamedDefinition;
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, ParameterType};
use ringfort_diagnostics::contacts::ContactList;
use ringfort_diagnostics::trial::Trial;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::editable::Editable;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::settings::shared::{SettingView, SettingsView};

const SETTING_PARAM: Param = Param::from_pattern(SETTING_PATH);

const SETTING_PATH: &str = "/v1/settings/{name}";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/contacts",
                Need::Observe,
                "List the addresses that the cluster may contact",
                list_outgoing_addresses,
            )
            .described(|| {
                describe::ok::<ContactList>("The addresses reported by all reachable machines")
            }),
            Route::get(
                "/v1/settings",
                Need::Observe,
                "List cluster settings, without secrets",
                list,
            )
            .described(|| {
                describe::ok::<SettingsView>("All settings, and the machines that override them")
            }),
            Route::get(SETTING_PATH, Need::Observe, "Get a setting", show)
                .described(|| describe_setting_route::<SettingView>("The setting")),
            Route::put(
                SETTING_PATH,
                Need::Admin,
                "Change a setting on all machines at once",
                set_setting,
            )
            .described(|| {
                describe_change().json_body::<PutSettingRequest>(json!({ "value": "7" }))
            }),
            Route::delete(
                SETTING_PATH,
                Need::Admin,
                "Reset a setting to its default",
                reset_to_default,
            )
            .described(describe_change),
            Route::post(
                "/v1/settings/{name}/test",
                Need::Operate,
                "Test a group of settings on every machine",
                test_settings,
            )
            .described(|| {
                describe_setting_route::<SettingsTestResult>("The result of each machine")
            })
            .without_body(),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The setting's key; a test also accepts a group name",
            ParameterType::Text,
            "backup_keep",
        )],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SettingChanged {
    pub setting: SettingView,
    /// Whether the change also removed the stored password for an external server. This happens if
    /// the server's address or certificate authority changes. The password must then be set again.
    #[serde(rename = "dropped_password")]
    pub was_password_removed: bool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SettingsTest")]
pub struct SettingsTestResult {
    /// Whether the test passed on every machine.
    #[serde(rename = "ok")]
    pub all_passed: bool,
    /// The result of the test on each machine.
    #[serde(rename = "machines")]
    pub machine_results: Vec<Trial>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutSettingRequest {
    #[schemars(extend("type" = ["string", "number", "boolean", "array"], "items" = { "type": "string" }))]
    pub value: Value,
}

async fn list_outgoing_addresses(State(node): State<Node>) -> Json<ContactList> {
    Json(node.outbound_addresses.collect_from_all_nodes().await)
}

async fn list(State(node): State<Node>) -> Json<SettingsView> {
    Json(node.configuration.view().await)
}

async fn show(State(node): State<Node>, uri: Uri) -> Result<Response, Problem> {
    node.control.catch_up_if_possible().await;

    let key = SETTING_PARAM.extract(&uri)?;
    NamedDefinition::new(&node, Editable::Setting, &key)
        .respond_with_etag(|| node.configuration.setting_view(&key))
        .await
}

async fn set_setting(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    JsonBody(PutSettingRequest { value }): JsonBody<PutSettingRequest>,
) -> Result<Json<SettingChanged>, Problem> {
    let error_detail =
        "`value` is a text, a number, true, false or a list of texts; nothing was changed";
    let value_text = to_config_text(&value)
        .ok_or_else(|| Problem::unprocessable("bad_document", error_detail))?;

    apply_setting(&node, &caller, &uri, &headers, &value_text).await
}

/// Converts a JSON value to the text form of a setting, by the same rules as the configuration
/// file. Returns `None` for null, an object, or an array with an item that is not a string.
fn to_config_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Array(items) => {
            let texts: Vec<&str> = items.iter().map(Value::as_str).collect::<Option<_>>()?;
            Some(texts.join(","))
        }
        Value::Null | Value::Object(_) => None,
    }
}

async fn reset_to_default(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<SettingChanged>, Problem> {
    apply_setting(&node, &caller, &uri, &headers, "").await
}

/// Changes the setting named in the path. An empty `value` resets the setting to its default.
async fn apply_setting(
    node: &Node,
    caller: &Caller,
    uri: &Uri,
    headers: &HeaderMap,
    value: &str,
) -> Result<Json<SettingChanged>, Problem> {
    let key = &SETTING_PARAM.extract(uri)?;
    let change_outcome = NamedDefinition::new(node, Editable::Setting, key)
        .write_if_conditions_hold(caller, headers, |author| async move {
            node.configuration.set(&author, &[(key, value)]).await
        })
        .await?;

    Ok(Json(SettingChanged {
        setting: node.configuration.setting_view(key).await?,
        was_password_removed: change_outcome.was_password_dropped,
    }))
}

async fn test_settings(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<SettingsTestResult>, Problem> {
    let machine_results = Box::pin(
        node.settings_tester
            .test_on_all_machines(&caller, &SETTING_PARAM.extract(&uri)?),
    )
    .await?;
    Ok(Json(SettingsTestResult {
        all_passed: machine_results.iter().all(|result| result.ok),
        machine_results,
    }))
}

fn describe_setting_route<T: JsonSchema>(description: &'static str) -> OperationSpec {
    describe::from_responses(&[
        response::json::<T>(200, description),
        response::problem(400, "The name is invalid"),
        response::problem(404, "There is no such setting"),
    ])
}

fn describe_change() -> OperationSpec {
    let spec = describe_setting_route::<SettingChanged>(
        "The setting now applies on all machines that do not override it",
    );
    describe::resource_mutation()
        .with_responses(&spec.responses)
        .with_preconditions()
}
