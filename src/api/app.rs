//! `/v1/app` deploys the cluster's app, and shows its status and log. The app is JavaScript code
//! that runs inside the cluster. It is delivered as a package, which is a signed archive. In this
//! file, a "server" is an external HTTP server that the app may call.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Extension, Json};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_apps::deploy::{ApplyOptions, Plan};
use ringfort_apps::log::{self, LogView};
use ringfort_apps::servers::{Address, TestResult};
use ringfort_apps::view::AppStatus;
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::PACKAGE_BYTES_MAX;
use ringfort_runtime::caller::Caller;

pub(crate) mod calls;
pub mod objects;
pub(crate) mod secrets;
mod served;

const SERVER_PATH: &str = "/v1/app/servers/{name}";
const SERVER_PARAM: Param = Param::from_pattern(SERVER_PATH);

#[expect(clippy::too_many_lines, reason = "a table")]
pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/app",
                Need::Observe,
                "The app's versions and health",
                show_status,
            )
            .described(|| describe::ok::<AppStatus>("The app on every machine")),
            Route::put("/v1/app", Need::Admin, "Apply a package", apply_package).described(|| {
                describe_package_upload("What was done. The same package again changes nothing")
                    .with_parameters(APPLY_PARAMETERS)
            }),
            Route::delete(
                "/v1/app",
                Need::Admin,
                "Stop the app; its data stays",
                remove_app,
            )
            .described(describe::removal),
            Route::post(
                "/v1/app/plan",
                Need::Admin,
                "What applying a package would do",
                plan_deployment,
            )
            .described(|| describe_package_upload("The plan; nothing was changed")),
            Route::post(
                "/v1/app/rollback",
                Need::Admin,
                "Go back one version",
                roll_back,
            )
            .described(|| {
                describe::mutation()
                    .with_parameters(&[REVISION_PARAMETER])
                    .with_responses(&[
                        response::json::<AppStatus>(200, "The app afterwards"),
                        response::problem(404, "There is no app"),
                        response::problem(
                            409,
                            "No earlier version is kept, or the revision has changed",
                        ),
                        response::problem(
                            422,
                            "The earlier package is no longer trusted, or has an older format",
                        ),
                    ])
            })
            .without_body(),
            Route::post(
                "/v1/app/start",
                Need::Admin,
                "Start the app after a restore",
                start_app,
            )
            .described(|| {
                describe::mutation()
                    .with_responses(&[
                        response::json::<AppStatus>(200, "The app afterwards"),
                        response::problem(404, "There is no app"),
                        response::problem(
                            409,
                            "Restored objects could overwrite values of the second site",
                        ),
                    ])
                    .with_parameters(START_PARAMETERS)
            })
            .without_body(),
            Route::get(
                "/v1/app/logs",
                Need::Data,
                "The app's log, which may quote devices",
                show_logs,
            )
            .described(|| {
                describe::ok::<LogView>("The last lines of every machine")
                    .with_parameters(&[AFTER_PARAMETER])
            }),
            Route::put(
                SERVER_PATH,
                Need::Admin,
                "Set the address of an app server",
                set_server_address,
            )
            .described(|| {
                describe::resource_mutation()
                    .with_responses(&[
                        response::empty(204, "Set"),
                        response::problem(404, "There is no app"),
                    ])
                    .json_body::<Address>(json!({ "url": "http://127.0.0.1:8000/api" }))
            }),
            Route::post(
                "/v1/app/servers/{name}/test",
                Need::Admin,
                "Send HEAD to an app server's URL",
                test_server,
            )
            .described(|| {
                describe::resource_mutation().with_responses(&[
                    response::json::<TestResult>(200, "The server has responded"),
                    response::problem(404, "There is no app"),
                    response::problem(
                        422,
                        "The server is not declared, has no address or cannot be reached",
                    ),
                ])
            })
            .without_body(),
            Route::delete(
                SERVER_PATH,
                Need::Admin,
                "Remove a server's address",
                remove_server_address,
            )
            .described(describe::removal),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The server's name in app.toml",
            ParameterType::NAME,
            "erp",
        )],
    }
}

const REVISION_PARAMETER: Parameter = parameter::query(
    "revision",
    "Only if the app still has this revision",
    ParameterType::IntegerAtLeast(0),
    "3",
);
const AFTER_PARAMETER: Parameter = parameter::query(
    "after",
    "The `next` of the last response",
    ParameterType::Text,
    "1.7",
);
const APPLY_PARAMETERS: &[Parameter] = &[
    REVISION_PARAMETER,
    parameter::query(
        "no_rollback",
        "Keep this version even if it fails",
        ParameterType::Boolean,
        "false",
    ),
];

/// Describes a route that takes an app package as its body and responds with a [`Plan`].
fn describe_package_upload(success_description: &'static str) -> OperationSpec {
    describe::mutation()
        .body("application/gzip", describe::BYTES_SCHEMA, json!(""))
        .with_responses(&[
            response::json::<Plan>(200, success_description),
            response::problem(408, "The body came too slowly"),
            response::problem(
                409,
                "The cluster has another app or revision, or an update or restore is unfinished",
            ),
            response::problem(413, "The package is larger than 8 MiB"),
            response::problem(422, "The signature, the manifest or the code is refused"),
        ])
}

async fn show_status(State(node): State<Node>) -> Json<AppStatus> {
    Json(node.app.status().await)
}

async fn plan_deployment(
    State(node): State<Node>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Plan>, Problem> {
    let package = body::read_all(&node, &headers, body, PACKAGE_BYTES_MAX).await?;
    Ok(Json(node.deployments.plan(package.bytes.clone()).await?))
}

async fn apply_package(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Plan>, Problem> {
    let query = parameter::parse(&uri, APPLY_PARAMETERS)?;
    let options = ApplyOptions {
        expected_revision: query.number("revision")?,
        rolls_back_on_failure: !query.flag("no_rollback")?,
    };

    let package = body::read_all(&node, &headers, body, PACKAGE_BYTES_MAX).await?;
    let plan = node
        .deployments
        .apply(&caller, package.bytes.clone(), options)
        .await?;
    Ok(Json(plan))
}

async fn roll_back(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<AppStatus>, Problem> {
    let revision = parameter::parse(&uri, &[REVISION_PARAMETER])?.number("revision")?;
    Ok(Json(node.deployments.roll_back(&caller, revision).await?))
}

const START_PARAMETERS: &[Parameter] = &[parameter::query(
    "accept_overwrite",
    "Start although restored objects can overwrite values of the second site",
    ParameterType::Boolean,
    "true",
)];

async fn start_app(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<AppStatus>, Problem> {
    let accepts_overwrite = parameter::parse(&uri, START_PARAMETERS)?.flag("accept_overwrite")?;
    Ok(Json(
        node.deployments.start(&caller, accepts_overwrite).await?,
    ))
}

async fn remove_app(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<StatusCode, Problem> {
    node.deployments.remove(&caller).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn show_logs(State(node): State<Node>, uri: Uri) -> Result<Json<LogView>, Problem> {
    let cursor = log::parse_cursor(
        parameter::parse(&uri, &[AFTER_PARAMETER])?
            .text("after")?
            .unwrap_or_default(),
    );
    let Some(cursor) = cursor else {
        return Err(Problem::bad_request(
            "bad_query",
            "`after` must be the `next` of an earlier response",
        ));
    };

    Ok(Json(node.app.log(cursor).await))
}

async fn set_server_address(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(address): JsonBody<Address>,
) -> Result<StatusCode, Problem> {
    node.external_servers
        .set_address(&caller, &SERVER_PARAM.extract(&uri)?, Some(address))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn test_server(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<TestResult>, Problem> {
    let name = SERVER_PARAM.extract(&uri)?;
    let http_status = node.app.test_server(&caller, &name).await?;
    Ok(Json(TestResult {
        status: http_status,
    }))
}

async fn remove_server_address(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.external_servers
        .set_address(&caller, &SERVER_PARAM.extract(&uri)?, None)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
