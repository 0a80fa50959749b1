//! `/v1/update` shows which Ringfort release each machine runs, and controls rolling upgrades.

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use serde_json::json;

use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::not_found;
use ringfort_admin::update::OperatorCommand;
use ringfort_admin::update::view::UpdateView;
use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::body;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::bad_parameter;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::vendor::ReleaseChannel;

const ACTION_PATH_PARAM: Param = Param::from_pattern("/v1/update/{order}");

const FETCH_PARAMETERS: &[Parameter] = &[parameter::query(
    "pre_releases",
    "For `fetch`: include pre-releases",
    ParameterType::Boolean,
    "false",
)];

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/update",
                Need::Observe,
                "Get each machine's release and the update status",
                show,
            )
            .described(|| {
                describe::ok::<UpdateView>("The status; `update` is null before the first update")
            }),
            Route::post(
                "/v1/update",
                Need::Admin,
                "Upload a signed release and start a rolling update",
                upload_release,
            )
            .described(describe_upload),
            Route::post(
                "/v1/update/{order}",
                Need::Admin,
                "Control the update, or fetch a release",
                apply_action,
            )
            .described(|| {
                describe::from_responses(&[
                    response::json::<UpdateView>(200, "The current update status"),
                    response::problem(404, "There is no such action"),
                    response::problem(
                        409,
                        "The action is not possible in the update's current state",
                    ),
                    response::problem(
                        422,
                        "The vendor is unreachable, or its release was rejected",
                    ),
                ])
                .with_parameters(FETCH_PARAMETERS)
            })
            .without_body(),
        ],
        path_parameters: vec![parameter::path(
            "order",
            "The action to perform",
            ParameterType::OneOf(&[
                "fetch", "pause", "resume", "cancel", "rollback", "finish", "raise",
            ]),
            "pause",
        )],
    }
}

pub async fn show(State(node): State<Node>) -> Json<UpdateView> {
    Json(node.upgrades.view())
}

/// Receives a signed release and starts a rolling upgrade to it. With the query flag `wait`, the
/// upgrade does not start until an operator sends the action `resume`.
pub async fn upload_release(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<UpdateView>), Problem> {
    let (parts, body) = request.into_parts();
    let query = parameter::parse(&parts.uri, UPLOAD_PARAMETERS)?;
    let is_stage_only = parse_flag("wait", query.text("wait")?)?;
    let upgrade_status = node
        .upgrades
        .upload_release(
            &caller,
            body::forward_to_channel(body, IMPORT_STALL_TIMEOUT),
            is_stage_only,
        )
        .await?;
    Ok((StatusCode::ACCEPTED, Json(upgrade_status)))
}

/// Performs the action that the last path segment names. `fetch` downloads the vendor's newest
/// release and upgrades to it, unless this machine already runs it. The other actions, such as
/// `pause` and `rollback`, apply to the current upgrade.
pub async fn apply_action(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<UpdateView>, Problem> {
    let action_name = ACTION_PATH_PARAM.extract(&uri)?;
    if action_name == "fetch" {
        let query = parameter::parse(&uri, FETCH_PARAMETERS)?;
        let should_include_pre_releases = parse_flag("pre_releases", query.text("pre_releases")?)?;
        let channel = if should_include_pre_releases {
            ReleaseChannel::PreReleases
        } else {
            ReleaseChannel::Stable
        };
        let upgrade_status = node.upgrades.fetch_release(&caller, channel, false).await?;
        return Ok(Json(upgrade_status.unwrap_or_else(|| node.upgrades.view())));
    }

    let unknown_action_message = "an update takes the orders fetch, pause, resume, cancel, rollback, finish and raise; nothing was changed";
    let action = OperatorCommand::from_name(&action_name)
        .ok_or_else(|| not_found("not_found", unknown_action_message))?;
    Ok(Json(
        node.vendor_hub.run_update_command(&caller, action).await?,
    ))
}

/// Parses the value of the query flag `name`. Accepts the usual spellings of true and false. An
/// empty value means true, and a missing flag means false.
fn parse_flag(name: &str, value: Option<&str>) -> Result<bool, Problem> {
    match value.map(str::to_ascii_lowercase).as_deref() {
        None | Some("false" | "0" | "no" | "off") => Ok(false),
        Some("" | "true" | "1" | "yes" | "on") => Ok(true),
        Some(_) => Err(bad_parameter(name, "true or false")),
    }
}

const UPLOAD_PARAMETERS: &[Parameter] = &[parameter::query(
    "wait",
    "Stage the release, and start only on `resume`",
    ParameterType::Boolean,
    "true",
)];

fn describe_upload() -> OperationSpec {
    let responses = [
        response::json::<UpdateView>(
            202,
            "Accepted; the machines receive the release and restart one by one",
        ),
        response::problem(
            409,
            "The release is not an update for this cluster, or another update is running",
        ),
        response::problem(422, "The body is not a release that this machine accepts"),
    ];
    describe::from_responses(&responses)
        .with_parameters(UPLOAD_PARAMETERS)
        .body("application/gzip", describe::BYTES_SCHEMA, json!(""))
}

#[cfg(test)]
mod tests {
    use super::parse_flag;

    #[test]
    fn a_flag_accepts_the_usual_spellings_and_rejects_others() {
        let parse = |value| parse_flag("wait", value).ok();

        assert_eq!(
            [None, Some("false"), Some("False"), Some("0")].map(parse),
            [Some(false); 4]
        );
        assert_eq!(
            [Some("true"), Some("1"), Some("")].map(parse),
            [Some(true); 3]
        );
        assert_eq!(parse(Some("flase")), None);
    }
}
