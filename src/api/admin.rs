//! `/v1/tokens`, `/v1/users`, `/v1/sign-in-links` and `/v1/claim-code`.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, routing};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_base::limits::SIGN_IN_LINK_TTL;
use ringfort_base::redact::Redacted;
use ringfort_base::{listen, time};
use ringfort_http::peer::Peer;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_http::{body, cookie, host, path, query};
use ringfort_node::Node;
use ringfort_proto::access::rights::Rights;
use ringfort_proto::access::scope::{Need, Scope};
use ringfort_runtime::caller::Caller;

/// The longest that may be asked for.
const SIGN_IN_LINK_TTL_MAX: Duration = Duration::from_secs(24 * 3600);

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/tokens", Need::Admin, "All tokens, without their secrets", || {
                routing::get(list_tokens)
            }),
            || describe::plain(vec![(200, "All tokens, oldest first", Content::Json("Tokens"))]),
        ),
        Endpoint::new(
            Route::new("POST", "/v1/tokens", Need::Admin, "Make a token; its secret is shown once", || {
                routing::post(add_token)
            }),
            || {
                let request = json!({ "name": "line-3", "scopes": ["device:write"], "only": ["readings/site-7/"] });
                let mut token = describe::made("TokenWish", "TokenMade", request);
                token.responses.retain(|(status, ..)| *status != 200);
                token
            },
        ),
        Endpoint::new(
            Route::new("DELETE", "/v1/tokens/{id}", Need::Admin, "Remove a token by number or name", || {
                routing::delete(remove_token)
            }),
            describe::removed,
        ),
        Endpoint::new(Route::new("GET", "/v1/users", Need::Admin, "All users", || routing::get(list_users)), || {
            describe::plain(vec![(200, "All users by name", Content::Json("Users"))])
        }),
        Endpoint::new(
            Route::new("PUT", "/v1/users/{name}", Need::Admin, "Add a user or change its password", || {
                routing::put(put_user)
            }),
            || {
                describe::made(
                    "UserWish",
                    "UserMade",
                    json!({ "password": "correct horse battery", "scopes": ["admin"] }),
                )
            },
        ),
        Endpoint::new(
            Route::new("DELETE", "/v1/users/{name}", Need::Admin, "Remove a user", || routing::delete(remove_user)),
            describe::removed,
        ),
        Endpoint::new(
            Route::new(
                "POST",
                "/v1/users/me/password",
                Need::SignedIn,
                "Change one's own password; ends one's other sessions",
                || routing::post(change_own_password),
            ),
            describe_own_password,
        ),
        Endpoint::new(
            Route::new("POST", "/v1/sign-in-links", Need::Admin, "A one-time link that signs a user in", || {
                routing::post(make_link)
            }),
            || {
                let mut link = describe::made("LinkWish", "LinkMade", json!({ "user": "ann", "ttl": "10m" }));
                link.responses.retain(|(status, ..)| *status != 200);
                link
            },
        ),
        Endpoint::new(
            Route::new("GET", "/v1/claim-code", Need::Owner, "The code that makes the first user, or null", || {
                routing::get(claim_code)
            }),
            || describe::plain(vec![(200, "The code; null once there is a user", Content::Json("Claim"))]),
        ),
    ],
    schemas: SCHEMAS,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenDocument {
    name: String,
    scopes: Vec<Scope>,
    #[serde(default)]
    only: Vec<String>,
    ttl: Option<String>,
}

impl TokenDocument {
    fn rights(&self) -> Result<Rights, Problem> {
        let wrong = |reason| Problem::unprocessable("out_of_range", format!("only: {reason}; nothing was changed"));
        Rights::new(check_scopes(self.scopes.clone())?, self.only.iter().map(String::as_str)).map_err(wrong)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UserDocument {
    password: Option<String>,
    #[serde(default, deserialize_with = "given")]
    scopes: Option<Vec<Scope>>,
}

/// A member that may be missing, but is no `null`.
fn given<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<Scope>>, D::Error> {
    Vec::deserialize(from).map(Some)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PasswordDocument {
    current: String,
    new: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LinkDocument {
    user: String,
    ttl: Option<String>,
}

fn check_scopes(mut scopes: Vec<Scope>) -> Result<Vec<Scope>, Problem> {
    scopes.sort_unstable();
    scopes.dedup();
    if scopes.is_empty() {
        let known: Vec<_> = Scope::ALL.iter().map(|scope| scope.name()).collect();
        let detail = format!("scopes: name at least one of {}; nothing was changed", known.join(", "));
        return Err(Problem::unprocessable("out_of_range", detail));
    }
    Ok(scopes)
}

/// Reads documents of tokens and users, without a node.
///
/// # Errors
/// As `POST` and `PUT`.
pub fn read_documents(bytes: &[u8]) -> Result<(), Problem> {
    let user =
        body::from_json::<UserDocument>(bytes).and_then(|document| document.scopes.map(check_scopes).transpose());
    let _password: Result<PasswordDocument, _> = body::from_json(bytes);
    let token: TokenDocument = body::from_json(bytes)?;
    let _ttl_ms = token.ttl.as_deref().map(|ttl| query::ttl_ms("ttl", ttl)).transpose()?;
    token.rights().map(|_rights| ()).and(user.map(|_scopes| ()))
}

/// `GET /v1/tokens`.
pub async fn list_tokens(State(node): State<Node>) -> Json<Value> {
    std::future::ready(Json(json!({ "tokens": node.access.tokens() }))).await
}

/// `POST /v1/tokens`.
pub async fn add_token(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<Value>), Problem> {
    let (parts, body) = request.into_parts();
    let document: TokenDocument = body::document(&node, &parts.headers, body).await?;
    let ttl_ms = document.ttl.as_deref().map(|ttl| query::ttl_ms("ttl", ttl)).transpose()?;
    let rights = document.rights()?;
    let scopes = rights.scopes.clone();
    let only = rights.only.iter().map(ToString::to_string).collect::<Vec<_>>();
    let (id, secret) = node.access.add_token(&caller, &document.name, rights.clone(), ttl_ms).await?;
    let warnings = node.control.state().warnings_of_token(&rights);
    let answer = json!({ "id": id, "name": document.name, "scopes": scopes, "only": only, "token": secret.reveal(), "warnings": warnings });
    Ok((StatusCode::CREATED, Json(answer)))
}

/// `DELETE /v1/tokens/{id}`.
pub async fn remove_token(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.access.remove_token(&caller, &path::segment(uri.path(), 2)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /v1/users`.
pub async fn list_users(State(node): State<Node>) -> Json<Value> {
    std::future::ready(Json(json!({ "users": node.access.users() }))).await
}

/// `PUT /v1/users/{name}`. Without a password the one there is stays; a new user then signs in with links only. Without
/// scopes those there are stay; there must be such a user then.
pub async fn put_user(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<Value>), Problem> {
    let (parts, body) = request.into_parts();
    let name = path::segment(parts.uri.path(), 2)?;
    let document: UserDocument = body::document(&node, &parts.headers, body).await?;
    let scopes = document.scopes.map(check_scopes).transpose()?;
    let made = match (document.password.map(Redacted::new), scopes) {
        (Some(password), Some(scopes)) => node.access.put_user(&caller, &name, password, scopes).await?,
        (None, Some(scopes)) => node.access.set_scopes(&caller, &name, scopes).await?,
        (Some(password), None) => {
            node.access.set_password(&caller, &name, password).await?;
            false
        }
        (None, None) => {
            let detail = "name a password, scopes, or both; nothing was changed";
            return Err(Problem::unprocessable("out_of_range", detail.to_owned()));
        }
    };
    let scopes = node.control.state().users.get(&name).map(|user| user.scopes.clone()).unwrap_or_default();
    let status = if made { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, Json(json!({ "name": name, "scopes": scopes }))))
}

/// `DELETE /v1/users/{name}`.
pub async fn remove_user(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.access.remove_user(&caller, &path::segment(uri.path(), 2)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/users/me/password`: for whoever is signed in with a session, which the answer replaces.
pub async fn change_own_password(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(peer): Extension<Peer>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let document: PasswordDocument = body::document(&node, &parts.headers, body).await?;
    let current = Redacted::new(document.current);
    let new = Redacted::new(document.new);
    let session = node.access.change_own_password(&caller, current, new).await?;
    let cookie = cookie::set(&session, peer.is_tls(), node.cluster.who.cluster);
    Ok((StatusCode::NO_CONTENT, [(header::SET_COOKIE, cookie)]).into_response())
}

/// `POST /v1/sign-in-links`.
pub async fn make_link(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<(StatusCode, Json<Value>), Problem> {
    let (parts, body) = request.into_parts();
    let document: LinkDocument = body::document(&node, &parts.headers, body).await?;
    let ttl_ms = document.ttl.as_deref().map(|ttl| query::ttl_ms("ttl", ttl)).transpose()?;
    let ttl = ttl_ms.map_or(SIGN_IN_LINK_TTL, Duration::from_millis);
    if ttl > SIGN_IN_LINK_TTL_MAX {
        let hours = SIGN_IN_LINK_TTL_MAX.as_secs() / 3600;
        let detail = format!("ttl: a sign-in link is good for {hours}h at most; nothing was changed");
        return Err(Problem::unprocessable("out_of_range", detail));
    }
    let link = node.access.make_link(&caller, &document.user, ttl).await?;
    let path = format!("/sign-in/link/{}", link.code.reveal());
    let asked = host::origin(&node, &parts);
    // Whoever asks on this machine sends the link to somebody on another one.
    let better = node.addresses.first_to_open().filter(|url| listen::is_loopback(&asked) && !listen::is_loopback(url));
    let url = better.unwrap_or(asked) + &path;
    let made = json!({ "url": url, "path": path, "expires": time::rfc3339(link.expires_ms) });
    Ok((StatusCode::CREATED, Json(made)))
}

/// `GET /v1/claim-code`.
pub async fn claim_code(State(node): State<Node>) -> Result<Json<Value>, Problem> {
    let code = node.access.claim_code()?;
    let url = node.addresses.first_to_open().unwrap_or_default() + "/";
    std::future::ready(Ok(Json(json!({ "code": code.as_ref().map(Redacted::reveal), "url": url })))).await
}

fn describe_own_password() -> Described {
    let example = json!({ "current": "correct horse battery", "new": "tall ships at dawn" });
    let mut changed = describe::made("PasswordWish", "", example);
    changed.responses.retain(|(status, ..)| ![200, 201, 404, 409].contains(status));
    changed.responses.extend([
        (204, "Changed; all sessions have ended but a new one, whose cookie comes with this answer", Content::Nothing),
        (403, "The current password is not right, or this was not sent by a page of this node", Content::Problem),
        (429, "Too many wrong passwords; nothing was checked", Content::Problem),
    ]);
    changed
}

const SCHEMAS: &str = r"
Claim = { code: text | null, url: text }
LinkMade = { url: text, path: text, expires: time }
LinkWish = { user: name, ttl?: duration }
PasswordWish = { current: text, new: password }
TokenMade = { id: count, name: name, scopes: scopes, only: only, token: text, warnings: [text] }
TokenWish = { name: token_name, scopes: scopes, only?: only, ttl?: duration }
Tokens = { tokens: [{ id: count, name: name, scopes: scopes, only: only, made: time, expires: time | null }] }
UserMade = { name: name, scopes: scopes }
UserWish = { password?: password, scopes?: scopes }
Users = { users: [{ name: name, scopes: scopes, made: time, password: flag, sessions: count }] }
";
