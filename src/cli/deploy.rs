//! Uploads an app package (a `.tar.gz` archive) to a node. Depending on the API path, the node
//! deploys the app or only reports what a deployment would change.

use hyper::Method;
use serde_json::Value;

use crate::client::Client;
use crate::output::Failure;
use ringfort_net::client::full_body;

pub(crate) async fn send_package(
    client: &Client,
    method: Method,
    api_path: &str,
    package: &[u8],
) -> Result<Value, Failure> {
    client
        .send(
            method,
            api_path,
            &[("content-type", "application/gzip")],
            full_body(package.to_vec()),
        )
        .await?
        .json()
        .await
}
