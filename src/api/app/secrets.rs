//! `/v1/app/secrets` sets the secrets that the deployed JavaScript app reads with `ctx.secret`. No
//! route returns a secret's value, and `GET /v1/app` lists only the names.

use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use serde_json::json;

use crate::describe::{self, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::JsonBody;
use crate::parameter::{self, ParameterType};
use ringfort_apps::secrets::{self, SetSecretRequest};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

const SECRET_PATH: &str = "/v1/app/secrets/{name}";
const NAME_PARAM: Param = Param::from_pattern(SECRET_PATH);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::put(
                SECRET_PATH,
                Need::Admin,
                "Set a secret of the app",
                set_secret,
            )
            .described(|| {
                describe::resource_mutation()
                    .with_responses(&[
                        response::empty(204, "Set"),
                        response::problem(
                            409,
                            "The app has 32 secrets, or an update is unfinished",
                        ),
                    ])
                    .json_body::<SetSecretRequest>(json!({ "value": "the key of the webhook" }))
            }),
            Route::delete(
                SECRET_PATH,
                Need::Admin,
                "Remove a secret of the app",
                remove_secret,
            )
            .described(describe::removal),
        ],
        path_parameters: vec![parameter::path(
            "name",
            "The secret's name in app.toml",
            ParameterType::NAME,
            "webhook",
        )],
    }
}

async fn set_secret(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    JsonBody(SetSecretRequest { value }): JsonBody<SetSecretRequest>,
) -> Result<StatusCode, Problem> {
    let name = NAME_PARAM.extract(&uri)?;
    secrets::set(&node.control, &caller, &name, Some(value)).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn remove_secret(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    secrets::set(&node.control, &caller, &NAME_PARAM.extract(&uri)?, None).await?;
    Ok(StatusCode::NO_CONTENT)
}
