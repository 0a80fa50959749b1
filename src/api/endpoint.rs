//! Defines the types that the HTTP handler modules use to declare their routes and OpenAPI
//! descriptions.

use crate::describe::OperationSpec;
use crate::parameter::Parameter;
use ringfort_http::route::Route;

/// The routes of one handler module. [`crate::routes`] combines the routes of all modules.
pub(crate) struct Routes {
    pub(crate) endpoints: Vec<Endpoint>,
    /// The path parameters of these routes, in addition to
    /// [`crate::parameter::COMMON_PATH_PARAMETERS`].
    pub(crate) path_parameters: Vec<Parameter>,
}

/// A route, with the function that builds its OpenAPI description.
pub(crate) struct Endpoint {
    pub(crate) route: Route,
    pub(crate) describe: fn() -> OperationSpec,
    /// False if `without_body` has marked the route as taking no request body.
    takes_body: bool,
}

pub(crate) trait Describe {
    /// Pairs the route with the function that builds its OpenAPI description.
    fn described(self, describe: fn() -> OperationSpec) -> Endpoint;
}

impl Describe for Route {
    fn described(self, describe: fn() -> OperationSpec) -> Endpoint {
        Endpoint {
            route: self,
            describe,
            takes_body: true,
        }
    }
}

impl Endpoint {
    /// Marks a `PUT` or `POST` route that takes no request body.
    pub(crate) fn without_body(self) -> Self {
        Self {
            takes_body: false,
            ..self
        }
    }

    /// Returns whether the OpenAPI description must declare a request body.
    pub(crate) fn must_describe_body(&self) -> bool {
        self.takes_body && ["PUT", "POST"].contains(&self.route.method)
    }
}

/// Whether `path` is an extra route that covers the empty value of a wildcard, which axum's
/// wildcards do not match. For example, `/v1/kv/{bucket}/` complements `/v1/kv/{bucket}/{*key}`,
/// and `/app/` and `/app` complement `/app/{*path}`. The OpenAPI document omits these routes.
pub fn is_empty_wildcard_route(path: &str) -> bool {
    path.ends_with("/{bucket}/") || matches!(path, "/app" | ringfort_http::path::APP_PREFIX)
}
