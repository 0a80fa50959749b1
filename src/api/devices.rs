//! `/v1/devices` lists the devices of all fleets, with each device's last contact, state and
//! alarms. A fleet is a group of devices with common access rules.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;

use crate::describe::{self, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_apps::devices::{DeviceList, PAGE_SIZE_MAX};
use ringfort_http::devices;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

const PAGE_SIZE_DEFAULT: usize = 100;

const PARAMETERS: &[Parameter] = &[
    parameter::query(
        "fleet",
        "Only devices of this fleet",
        ParameterType::BUCKET_NAME,
        "meters",
    ),
    parameter::query(
        "search",
        "A part of the id, in any case",
        ParameterType::KEY,
        "meter-7",
    ),
    parameter::query(
        "only",
        "Which devices",
        ParameterType::OneOf(&["all", "active", "quiet", "alarm", "refused", "blocked"]),
        "quiet",
    ),
    parameter::query(
        "within",
        "How long a device is active after a request, from 15m (the default) to 180d; `counts` keep the default",
        ParameterType::DURATION,
        "2h",
    ),
    parameter::query(
        "after",
        "`next` from the previous page",
        ParameterType::KEY,
        "meter-7",
    ),
    parameter::query(
        "limit",
        "The size of a page; default 100",
        ParameterType::IntegerUpTo(PAGE_SIZE_MAX),
        "100",
    ),
];

pub(crate) fn routes() -> Routes {
    let endpoint = Route::get(
        "/v1/devices",
        Need::ReadData,
        "List and search devices",
        list,
    )
    .described(|| {
        describe::ok::<DeviceList>("A page of devices")
            .with_parameters(PARAMETERS)
            .with_responses(&[
                response::problem(400, "A parameter is invalid"),
                response::problem(404, "There is no such fleet"),
            ])
    });
    Routes {
        endpoints: vec![endpoint],
        path_parameters: Vec::new(),
    }
}

async fn list(State(node): State<Node>, uri: Uri) -> Result<Json<DeviceList>, Problem> {
    let query = parameter::parse(&uri, PARAMETERS)?;
    let limit = query.number("limit")?.unwrap_or(PAGE_SIZE_DEFAULT);
    if !(1..=PAGE_SIZE_MAX).contains(&limit) {
        return Err(Problem::bad_parameter(format!(
            "`limit` is from 1 to {PAGE_SIZE_MAX}"
        )));
    }

    Ok(Json(
        node.devices.list(&devices::parse(&query, limit)?).await?,
    ))
}
