//! Backups and restores of the whole cluster.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, routing};
use futures_util::stream;
use serde_json::{Value, json};

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_base::limits::{BUCKET_NAME_BYTES_MAX, IMPORT_STALL_TIMEOUT};
use ringfort_base::time;
use ringfort_features::backup::restore::RestoreOptions;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_http::{body, lines, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::backup;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::Pieces;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[
        Endpoint::new(
            Route::new("GET", "/v1/backup", Need::Admin, "Everything in the cluster as one file", || {
                routing::get(make)
            }),
            || {
                describe::plain(vec![
                    (200, "Gzip over JSON lines; without its last line it is none", Content::File),
                    (503, "The node is busy, or the cluster is being restored", Content::Problem),
                ])
            },
        ),
        Endpoint::new(
            Route::new(
                "GET",
                "/v1/backups",
                Need::Observe,
                "The automatic backups of this machine and of all machines",
                || routing::get(list),
            ),
            || {
                describe::plain(vec![(
                    200,
                    "The newest first; `backups` is null if this machine makes none",
                    Content::Json("Backups"),
                )])
            },
        ),
        Endpoint::new(
            Route::new("GET", "/v1/backups/{name}", Need::Admin, "One of this machine's backups", || {
                routing::get(fetch)
            }),
            || {
                describe::plain(vec![
                    (200, "The file", Content::File),
                    (422, "There is none of this name", Content::Problem),
                ])
            },
        ),
        Endpoint::new(
            Route::new("POST", "/v1/restore", Need::Admin, "Restore a backup, or one bucket of it", || {
                routing::post(restore)
            }),
            describe_restore,
        ),
    ],
    schemas: SCHEMAS,
};

fn download(name: &str, pieces: Pieces) -> Response {
    let body = Body::from_stream(stream::unfold(pieces, async |mut pieces| Some((pieces.recv().await?, pieces))));
    let disposition = HeaderValue::from_str(&format!("attachment; filename=\"{name}\""));
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("application/gzip")),
        (header::CONTENT_DISPOSITION, disposition.unwrap_or(HeaderValue::from_static("attachment"))),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (headers, body).into_response()
}

/// `GET /v1/backup`.
pub async fn make(State(node): State<Node>, Extension(caller): Extension<Caller>) -> Result<Response, Problem> {
    let name = backup::name_of(&node.cluster.who.name, time::wall_ms());
    Ok(download(&name, node.backups.make(&caller).await?))
}

/// `GET /v1/backups`.
pub async fn list(State(node): State<Node>) -> Result<Json<Value>, Problem> {
    let (machines, unanswered) = node.backups.of_all_machines().await;
    Ok(Json(json!({ "backups": node.backups.list().await?, "machines": machines, "unanswered": unanswered })))
}

/// `GET /v1/backups/{name}`.
pub async fn fetch(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Problem> {
    let name = path::segment(uri.path(), 2)?;
    Ok(download(&name, node.backups.read(&caller, &name).await?))
}

/// `POST /v1/restore`.
pub async fn restore(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, &["bucket", "as"])?;
    let text = |name| Ok::<_, Problem>(query.text(name)?.map(str::to_owned));
    let options = RestoreOptions { bucket: text("bucket")?, called: text("as")? };
    let restore = node.backups.begin_restore(&caller, options, body::stream(body, IMPORT_STALL_TIMEOUT)).await?;
    if lines::are_wanted(&parts.headers) {
        return Ok(lines::tell(move |to| restore.run(to)));
    }
    Ok(Json(restore.finish().await?).into_response())
}

fn describe_restore() -> Described {
    let parameters = vec![
        describe::query("bucket", "Only this bucket of the backup", describe::text(BUCKET_NAME_BYTES_MAX), "airports"),
        describe::query(
            "as",
            "What the bucket is called here",
            describe::text(BUCKET_NAME_BYTES_MAX),
            "airports-of-monday",
        ),
    ];
    let mut responses = describe::made("", "RestoreReport", Value::Null).responses;
    responses.retain(|(status, ..)| ![201, 413].contains(status));
    let file = [("application/gzip", json!({ "type": "string", "format": "binary" }), json!(""))];
    Described { parameters, body: describe::body(true, &file), responses }
}

const SCHEMAS: &str = r"
BackupFile = { name: text, bytes: count, at: text }
Backups = { backups: [BackupFile] | null, unanswered: [SilentMachine],
  machines: [{ machine: text, url: text | null, dir: text | null, next: text | null, failure: text | null, backups: [BackupFile] }] }
RestoreReport = { made: text, buckets: [text], stored: count, expired: count, users: count, tokens: count,
    kept: [text], notes: [text] }
";
