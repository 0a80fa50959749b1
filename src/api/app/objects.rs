//! Routes that call an object's method, run its timer handler (`wake`), and show its state. An
//! object is an actor in the deployed JavaScript app: it has persistent state, methods and a timer.
//! A turn is one run of a method or of the timer handler.
//!
//! Requests pass the object's id in the body or query. In a URL path, clients and proxies would
//! normalize the id's dots and slashes.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use ringfort_features::queues::nested::JobRun;
use ringfort_proto::kv::embed::even_null;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::describe::{self, OperationSpec, response};
use crate::direct::call_without_router;
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_apps::objects::CALL_BYTES_MAX;
use ringfort_apps::objects::view::ObjectView;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, long_poll, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::turn::Trigger;
use ringfort_runtime::caller::Caller;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::post(
                path::OBJECT_CALL_PATH,
                Need::Data,
                "Call a method of an object",
                call_method,
            )
            .with_direct_handler(|node, request| call_without_router(call_method, node, request))
            .accessing(AccessedData::CheckedByHandler)
            .described(|| {
                let example =
                    json!({ "class": "Meter", "id": "m-1", "method": "report", "argument": 7 });
                describe_turn_route()
                    .json_body::<MethodCall>(example)
                    .with_responses(&[response::problem(413, "The call is larger than 128 KiB")])
            }),
            Route::post(
                "/v1/app/wake",
                Need::Data,
                "Run an object's `wake` now",
                run_timer_handler,
            )
            .accessing(AccessedData::CheckedByHandler)
            .described(|| {
                describe_turn_route()
                    .json_body::<ObjectName>(json!({ "class": "Meter", "id": "m-1" }))
            }),
            Route::get(
                "/v1/app/object",
                Need::Data,
                "An object's state and timer",
                show_object,
            )
            .accessing(AccessedData::CheckedByHandler)
            .described(|| {
                with_error_responses(describe::ok::<ObjectView>("The object"))
                    .with_parameters(OBJECT_PARAMETERS)
            }),
        ],
        path_parameters: Vec::new(),
    }
}

const OBJECT_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "class",
        "The class name in app.toml",
        ParameterType::Text,
        "Meter",
    )
    .required(),
    parameter::query("id", "The object's id", ParameterType::KEY, "m-1").required(),
];

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MethodCall {
    /// The object's class, as named in the app's `app.toml`.
    pub class: String,
    pub id: String,
    pub method: String,
    #[serde(
        default,
        deserialize_with = "even_null",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "Value")]
    pub argument: Option<Box<RawValue>>,
    /// An idempotency key. If the same caller repeats a call with the same method and key, it gets
    /// the first call's result, and the method does not run again. A repeat with a different
    /// argument fails with 409. The arguments are not compared if a queue job makes the call and
    /// the key contains the job's id.
    #[serde(rename = "once")]
    pub idempotency_key: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ObjectName {
    pub class: String,
    pub id: String,
}

#[derive(Deserialize, JsonSchema)]
pub struct MethodResult {
    /// The method's return value, or null if it returned nothing.
    #[schemars(with = "Value")]
    pub result: Box<RawValue>,
}

fn with_error_responses(operation: OperationSpec) -> OperationSpec {
    operation.with_responses(&[
        response::problem(400, "The request or its id cannot be read"),
        response::problem(404, "There is no such app, class, method or object"),
        response::problem(
            409,
            "The stored value is not an object or has a later format, or `once` was used with another argument",
        ),
        response::problem(414, "The id is longer than 1,024 bytes"),
    ])
}

fn describe_turn_route() -> OperationSpec {
    with_error_responses(describe::mutation()).with_responses(&[
        response::json::<MethodResult>(200, "State, timer and puts are committed"),
        response::problem(
            500,
            "The method threw or broke a limit; nothing was changed",
        ),
    ])
}

async fn call_method(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    let MethodCall {
        class,
        id,
        method,
        argument,
        idempotency_key,
    } = body::from_json(
        &body::read_all(&node, &parts.headers, body, CALL_BYTES_MAX)
            .await?
            .bytes,
    )?;

    let trigger = Trigger::Call {
        method,
        argument: argument.map(|json| json.get().to_owned()),
        once: idempotency_key,
    };
    let job = parts.extensions.remove();
    Ok(run_object_turn(node, caller, ObjectName { class, id }, trigger, job).await)
}

async fn run_timer_handler(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(object_name): JsonBody<ObjectName>,
) -> Result<Response, Problem> {
    Ok(run_object_turn(node, caller, object_name, Trigger::Wake, None).await)
}

/// Runs one turn of the object. If the app makes this call while it processes a queue job, `job` is
/// that job.
async fn run_object_turn(
    node: Node,
    caller: Caller,
    ObjectName { class, id }: ObjectName,
    trigger: Trigger,
    job: Option<Arc<JobRun>>,
) -> Response {
    let holds_admission_slot = !caller.is_app();
    let pending_response = Box::pin(async move {
        let result = match job {
            Some(job) => {
                Box::pin(
                    node.objects
                        .call_from_job(&job, &caller, class, id, trigger),
                )
                .await
            }
            None => node.objects.call(&caller, class, id, trigger).await,
        };

        match result {
            Ok(json) => {
                let headers = [(header::CONTENT_TYPE, "application/json")];
                (headers, format!(r#"{{"result":{json}}}"#)).into_response()
            }
            Err(error) => Problem::from(error).into_response(),
        }
    });

    // The node limits its concurrent requests with admission slots. Release this request's slot
    // before waiting, so that a busy object cannot starve key-value requests. A request from the
    // app itself holds no slot.
    if holds_admission_slot {
        long_poll::respond_without_slot(pending_response)
    } else {
        pending_response.await
    }
}

async fn show_object(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ObjectView>, Problem> {
    let query = parameter::parse(&uri, OBJECT_PARAMETERS)?;
    let (Some(class), Some(id)) = (query.text("class")?, query.text("id")?) else {
        return Err(Problem::bad_request("bad_query", "give `class` and `id`"));
    };

    Ok(Json(node.objects.view(&caller, class, id).await?))
}
