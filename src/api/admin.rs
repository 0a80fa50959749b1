//! Manages credentials: `/v1/tokens`, `/v1/users`, `/v1/sign-in-links` and `/v1/claim-code`. The
//! claim code is the secret that is needed to create the first user.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use crate::definitions::{NamedDefinition, put_status};
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::json_body::{self, JsonBody};
use crate::parameter::{self, ParameterType};
use crate::refusal::out_of_range;
use ringfort_admin::access::TokenView;
use ringfort_admin::access::users::UserView;
use ringfort_base::limits::{
    PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN, SIGN_IN_LINK_TTL, TOKEN_AREAS_MAX,
};
use ringfort_base::redact::Redacted;
use ringfort_base::{listen, schema};
use ringfort_http::path::Param;
use ringfort_http::peer::Peer;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, cookie, host};
use ringfort_node::Node;
use ringfort_proto::access::rights::Rights;
use ringfort_proto::access::scope::{Need, Scope};
use ringfort_proto::control::access::check_groups;
use ringfort_proto::control::editable::Editable;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const TOKEN_PARAM: Param = Param::from_pattern("/v1/tokens/{id}");
const USER_PARAM: Param = Param::from_pattern("/v1/users/{name}");

/// Matches one of a token's areas. An area is a part of the data that the token may access:
/// `BUCKET`, `BUCKET/KEY_PREFIX`, `document:NAME` or `sink:NAME`.
const TOKEN_AREA_PATTERN: &str =
    "^((document|sink):[a-z0-9][a-z0-9._-]{0,62}|[a-z0-9][a-z0-9._-]{0,62}(/.*)?)$";

/// The longest lifetime that a caller may request for a sign-in link.
const SIGN_IN_LINK_TTL_MAX: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get("/v1/tokens", Need::Admin, "List tokens, without their secrets", list_tokens)
                .described(|| describe::ok::<Tokens>("All tokens, oldest first")),
            Route::post("/v1/tokens", Need::Admin, "Create a token; its secret is shown once", add_token).described(
                || {
                    let request = json!({ "name": "line-3", "scopes": ["device:write"], "only": ["readings/site-7/"] });
                    describe::create_or_update::<CreateTokenRequest, CreatedToken>(request).without_statuses(&[200])
                },
            ),
            Route::delete("/v1/tokens/{id}", Need::Admin, "Remove a token by number or name", remove_token)
                .described(describe::removal),
            Route::get("/v1/users", Need::Admin, "List users", list_users)
                .described(|| describe::ok::<Users>("All users, sorted by name")),
            Route::put("/v1/users/{name}", Need::Admin, "Create or update a user", put_user).described(|| {
                describe::create_or_update::<PutUserRequest, PutUserResponse>(
                    json!({ "password": "correct horse battery", "scopes": ["admin"] }),
                )
                .with_preconditions()
            }),
            Route::delete("/v1/users/{name}", Need::Admin, "Remove a user", remove_user)
                .described(|| describe::removal().with_preconditions()),
            Route::post(
                "/v1/users/me/password",
                Need::SignedIn,
                "Change your password and end your other sessions",
                change_own_password,
            )
            .described(describe_change_own_password),
            Route::post("/v1/sign-in-links", Need::Admin, "Create a one-time sign-in link", create_sign_in_link)
                .described(|| {
                    describe::create_or_update::<SignInLinkRequest, CreatedSignInLink>(
                        json!({ "user": "ann", "ttl": "10m" }),
                    )
                    .without_statuses(&[200])
                }),
            Route::get("/v1/claim-code", Need::NodeOwner, "Get the claim code for creating the first user", show_claim_code)
                .described(|| describe::ok::<ClaimCodeResponse>("The claim code, or null once a user exists")),
        ],
        path_parameters: vec![
            parameter::path("id", "The number or name of the token", ParameterType::Text, "7"),
            parameter::path("name", "The user", ParameterType::NAME, "alice"),
        ],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Tokens {
    pub tokens: Vec<TokenView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "TokenMade")]
pub struct CreatedToken {
    pub id: u64,
    pub name: String,
    pub scopes: Vec<Scope>,
    /// The parts of the data that the token is limited to, such as buckets and key prefixes. Empty
    /// if it has no such limit.
    #[serde(default)]
    #[serde(rename = "only")]
    pub areas: Vec<String>,
    /// The token's secret. It is shown only once.
    #[serde(rename = "token")]
    pub secret: String,
    #[serde(default)]
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Users {
    pub users: Vec<UserView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "UserMade")]
pub struct PutUserResponse {
    pub name: String,
    pub scopes: Vec<Scope>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LinkMade")]
pub struct CreatedSignInLink {
    /// The full URL of the link.
    #[serde(default)]
    pub url: String,
    /// The link's path. Append it to any other address of the same machine to sign in there.
    pub path: String,
    #[schemars(transform = schema::time)]
    #[serde(rename = "expires")]
    pub expires_at: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Claim")]
pub struct ClaimCodeResponse {
    /// The secret code that allows creating the first user. Null once a user exists.
    pub code: Option<String>,
    /// The page on which to enter the code.
    #[serde(default)]
    pub url: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    #[schemars(transform = schema::name, extend("not" = { "pattern": "^[0-9]*$" }))]
    pub name: String,
    #[schemars(length(min = 1))]
    pub scopes: Vec<Scope>,
    /// Limits the token to parts of the data: `BUCKET`, `BUCKET/KEY_PREFIX`, `document:NAME` or
    /// `sink:NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = TOKEN_AREAS_MAX), inner(pattern(TOKEN_AREA_PATTERN)))]
    #[serde(rename = "only")]
    pub areas: Vec<String>,
    #[schemars(transform = schema::duration)]
    pub ttl: Option<String>,
}

impl CreateTokenRequest {
    /// Validates the requested scopes and areas, and combines them into the token's rights.
    fn rights(&self) -> Result<Rights, Problem> {
        let error_field = if self.areas.is_empty() {
            "scopes"
        } else {
            "only"
        };
        let to_problem =
            |reason| out_of_range(format!("{error_field}: {reason}; nothing was changed"));

        Rights::new(
            normalize_scopes(self.scopes.clone())?,
            self.areas.iter().map(String::as_str),
        )
        .map_err(to_problem)
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutUserRequest {
    #[schemars(length(min = PASSWORD_CHARS_MIN, max = PASSWORD_BYTES_MAX), extend("format" = "password"))]
    pub password: Option<String>,
    #[serde(
        default,
        deserialize_with = "non_null",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "Vec<Scope>")]
    #[schemars(length(min = 1))]
    pub scopes: Option<Vec<Scope>>,
    /// If present, replaces the user's groups. The deployed app can read a user's groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<String>>,
}

/// Deserializes a field that may be missing but must not be `null`.
fn non_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Scope>>, D::Error> {
    Vec::deserialize(deserializer).map(Some)
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangePasswordRequest {
    /// The current password.
    #[serde(rename = "current")]
    pub current_password: String,
    /// The new password.
    #[schemars(length(min = PASSWORD_CHARS_MIN, max = PASSWORD_BYTES_MAX), extend("format" = "password"))]
    #[serde(rename = "new")]
    pub new_password: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SignInLinkRequest {
    #[schemars(transform = schema::name)]
    pub user: String,
    #[schemars(transform = schema::duration)]
    pub ttl: Option<String>,
}

/// Sorts and deduplicates the scopes. Fails if there are none.
fn normalize_scopes(mut scopes: Vec<Scope>) -> Result<Vec<Scope>, Problem> {
    scopes.sort_unstable();
    scopes.dedup();
    if scopes.is_empty() {
        let scope_names: Vec<_> = Scope::ALL.iter().map(|scope| scope.name()).collect();
        let detail = format!(
            "scopes: name at least one of {}; nothing was changed",
            scope_names.join(", ")
        );
        return Err(out_of_range(detail));
    }
    Ok(scopes)
}

/// Parses and validates token and user requests without a node, for the fuzzer.
pub fn fuzz_request_bodies(bytes: &[u8]) -> Result<(), Problem> {
    let user_scopes = body::from_json::<PutUserRequest>(bytes)
        .and_then(|user_request| user_request.scopes.map(normalize_scopes).transpose());
    let _password_request: Result<ChangePasswordRequest, _> = body::from_json(bytes);

    let token_request: CreateTokenRequest = body::from_json(bytes)?;
    json_body::ttl_ms("ttl", token_request.ttl.as_deref())?;
    token_request.rights()?;
    user_scopes?;
    Ok(())
}

pub async fn list_tokens(State(node): State<Node>) -> Json<Tokens> {
    Json(Tokens {
        tokens: node.access.tokens(),
    })
}

pub async fn add_token(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    JsonBody(token_request): JsonBody<CreateTokenRequest>,
) -> Result<(StatusCode, Json<CreatedToken>), Problem> {
    let ttl_ms = json_body::ttl_ms("ttl", token_request.ttl.as_deref())?;
    let rights = token_request.rights()?;
    let scopes = rights.scopes.clone();
    let area_names = rights
        .areas
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>();

    let (id, secret) = node
        .access
        .add_token(&caller, &token_request.name, rights.clone(), ttl_ms)
        .await?;

    let warnings = node.control.state().token_warnings(&rights);
    let response = CreatedToken {
        id,
        name: token_request.name,
        scopes,
        areas: area_names,
        secret: secret.reveal().clone(),
        warnings,
    };
    Ok((StatusCode::CREATED, Json(response)))
}

pub async fn remove_token(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.access
        .remove_token(&caller, &TOKEN_PARAM.extract(&uri)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn list_users(State(node): State<Node>) -> Json<Users> {
    Json(Users {
        users: node.access.users(),
    })
}

/// Creates or updates a user. If `password` is omitted, an existing user's password stays
/// unchanged, and a new user can sign in only with sign-in links. If `scopes` is omitted, the user
/// must already exist, and its scopes stay unchanged.
pub async fn put_user(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<PutUserResponse>), Problem> {
    let (parts, body) = request.into_parts();
    let (node, name) = (&node, &USER_PARAM.extract(&parts.uri)?);
    let user_request: PutUserRequest = body::read_json(node, &parts.headers, body).await?;

    let scopes = user_request.scopes.map(normalize_scopes).transpose()?;
    let groups = user_request
        .groups
        .map(std::collections::BTreeSet::from_iter);
    if let Some(groups) = &groups {
        check_groups(groups).map_err(NodeError::from)?;
    }

    let password = user_request.password.map(Redacted::new);
    if password.is_none() && scopes.is_none() && groups.is_none() {
        let detail = "name a password, scopes or groups; nothing was changed";
        return Err(out_of_range(detail.to_owned()));
    }

    let apply_change = |conditional_caller| {
        let (password, scopes) = (password.clone(), scopes.clone());
        async move {
            let access = &node.access;
            match (password, scopes) {
                (Some(password), Some(scopes)) => {
                    access
                        .put_user(&conditional_caller, name, password, scopes)
                        .await
                }
                (None, Some(scopes)) => access.set_scopes(&conditional_caller, name, scopes).await,
                (Some(password), None) => access
                    .set_password(&conditional_caller, name, password)
                    .await
                    .map(|()| false),
                (None, None) => Ok(false),
            }
        }
    };
    let is_new = NamedDefinition::new(node, Editable::User, name)
        .write_if_conditions_hold(&caller, &parts.headers, apply_change)
        .await?;
    if let Some(groups) = groups {
        node.access.set_groups(&caller, name, groups).await?;
    }

    let scopes = node
        .control
        .state()
        .users
        .get(name)
        .map(|user| user.scopes.clone())
        .unwrap_or_default();
    let name = name.clone();
    Ok((put_status(is_new), Json(PutUserResponse { name, scopes })))
}

pub async fn remove_user(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let (node, name) = (&node, &USER_PARAM.extract(&uri)?);
    NamedDefinition::new(node, Editable::User, name)
        .write_if_conditions_hold(&caller, &headers, |conditional_caller| async move {
            node.access.remove_user(&conditional_caller, name).await
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Changes the caller's password. The caller must be signed in with a session cookie. The response
/// sets a new session cookie.
pub async fn change_own_password(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(peer): Extension<Peer>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let password_request: ChangePasswordRequest =
        body::read_json(&node, &parts.headers, body).await?;
    let current_password = Redacted::new(password_request.current_password);
    let new_password = Redacted::new(password_request.new_password);

    let session = node
        .access
        .change_own_password(&caller, current_password, new_password)
        .await?;

    let cookie = cookie::set_session(
        &session,
        ringfort_http::peer::uses_https(Some(peer), &parts.headers),
        node.cluster.identity.cluster,
    );
    Ok((StatusCode::NO_CONTENT, [(header::SET_COOKIE, cookie)]).into_response())
}

pub async fn create_sign_in_link(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<CreatedSignInLink>), Problem> {
    let (parts, body) = request.into_parts();
    let link_request: SignInLinkRequest = body::read_json(&node, &parts.headers, body).await?;
    let ttl_ms = json_body::ttl_ms("ttl", link_request.ttl.as_deref())?;
    let ttl = ttl_ms.map_or(SIGN_IN_LINK_TTL, Duration::from_millis);
    if ttl > SIGN_IN_LINK_TTL_MAX {
        let max_hours = SIGN_IN_LINK_TTL_MAX.as_secs() / 3600;
        let detail =
            format!("ttl: a sign-in link is good for {max_hours}h at most; nothing was changed");
        return Err(out_of_range(detail));
    }

    let link = node
        .access
        .create_sign_in_link(&caller, &link_request.user, ttl)
        .await?;
    let path = format!("/sign-in/link/{}", link.code.reveal());
    let url = sign_in_origin(&node, host::request_origin(&node, &parts)) + &path;
    let response = CreatedSignInLink {
        url,
        path,
        expires_at: link.expires_at.rfc3339(),
    };
    Ok((StatusCode::CREATED, Json(response)))
}

/// Chooses the URL origin (scheme, host and port) of a sign-in link. A configured `console_url`
/// takes precedence.
fn sign_in_origin(node: &Node, request_origin: String) -> String {
    if let Some(console_url) = node.configuration.current().web.console_url.clone() {
        return console_url;
    }

    // The admin may have sent this request over loopback, but the link is meant for somebody on
    // another machine. So prefer a non-loopback address.
    match node.addresses.display_url() {
        Some(url) if listen::is_loopback(&request_origin) && !listen::is_loopback(&url) => url,
        _ => request_origin,
    }
}

pub async fn show_claim_code(State(node): State<Node>) -> Result<Json<ClaimCodeResponse>, Problem> {
    let code = node.access.claim_code()?;
    let url = node.addresses.display_url().unwrap_or_default() + "/";
    Ok(Json(ClaimCodeResponse {
        code: code.as_ref().map(Redacted::reveal).cloned(),
        url,
    }))
}

fn describe_change_own_password() -> OperationSpec {
    let example = json!({ "current": "correct horse battery", "new": "tall ships at dawn" });
    describe::resource_mutation()
        .json_body::<ChangePasswordRequest>(example)
        .without_statuses(&[404, 409])
        .with_responses(&[
            response::empty(
                204,
                "The password was changed and all sessions ended; the response sets a new cookie",
            ),
            response::problem(
                403,
                "The current password is wrong, or the request is cross-origin",
            ),
            response::problem(
                429,
                "Too many failed attempts; the password was not checked",
            ),
        ])
}
