//! Import and export: many keys as a stream.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::stream;

use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::{body, lines, path};
use ringfort_node::Node;
use ringfort_node::access::Caller;
use ringfort_node::diagnostics::drill;
use ringfort_node::kv::export::Form;
use ringfort_node::kv::export::table::CsvStyle;
use ringfort_node::kv::import::ImportOptions;
use ringfort_node::kv::import::row_write::ExistingRow;
use ringfort_node::kv::import::rows::{Format, Shape};
use ringfort_node::kv::import::text::Encoding;

const NDJSON: &str = "application/x-ndjson";
const CSV: &str = "text/csv";

/// `POST /v1/buckets/{name}/import`.
pub async fn import(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let name = path::segment(parts.uri.path(), 2)?;
    let query = Query::parse(&parts.uri, &["key", "format", "existing", "encoding", "separator"])?;
    let existing = match query.text("existing")? {
        None | Some("replace") => ExistingRow::Replace,
        Some("keep") => ExistingRow::Keep,
        Some(_) => return Err(Problem::bad_request("bad_parameter", "existing is replace or keep")),
    };
    let sent = sent_as(&parts.headers);
    if sent.essence == "multipart/form-data" {
        let detail = "this is a form; send the file itself: `curl --data-binary @FILE`; nothing was changed";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "not_a_file", detail));
    }
    let by_type = match sent.essence.as_str() {
        CSV => Some(Format::Csv),
        NDJSON => Some(Format::Ndjson),
        _ => None,
    };
    let format = format(&query)?.or(by_type).ok_or_else(|| {
        Problem::bad_request(
            "format_needed",
            "say `?format=csv` or `?format=ndjson`, or send text/csv or application/x-ndjson",
        )
    })?;
    let shape = Shape {
        format,
        key: query.text("key")?.map(str::to_owned),
        encoding: encoding(query.text("encoding")?.or(sent.charset.as_deref()))?,
        separator: separator(&query)?,
    };
    let body = body::stream(body, IMPORT_STALL_TIMEOUT);
    let import = node.begin_import(&caller, &name, ImportOptions { shape, existing }, body).await?;
    if lines::are_wanted(&parts.headers) {
        return Ok(lines::tell(move |to| import.run(to)));
    }
    let report = import.finish().await?;
    // A success for whoever only looks for one, and yet another answer than for a file that is there whole.
    let status = if report.rejected == 0 { StatusCode::OK } else { StatusCode::MULTI_STATUS };
    Ok((status, Json(report)).into_response())
}

fn format(query: &Query) -> Result<Option<Format>, Problem> {
    match query.text("format")? {
        None => Ok(None),
        Some("csv") => Ok(Some(Format::Csv)),
        Some("ndjson") => Ok(Some(Format::Ndjson)),
        Some(_) => Err(Problem::bad_request("bad_parameter", "format is csv or ndjson")),
    }
}

/// Reads the name of an encoding.
///
/// # Errors
/// Where nothing is called so.
pub fn encoding(name: Option<&str>) -> Result<Option<Encoding>, Problem> {
    let unknown = |name: &str| {
        let examples = "such as utf-8, windows-1252, iso-8859-2 or cp850";
        Problem::bad_request("bad_parameter", format!("`{name}` is no encoding {examples}; nothing was changed"))
    };
    let name = name.filter(|name| !name.trim().is_empty());
    name.map(|name| Encoding::named(name).ok_or_else(|| unknown(name))).transpose()
}

fn separator(query: &Query) -> Result<Option<u8>, Problem> {
    match query.text("separator")? {
        None => Ok(None),
        Some("tab") => Ok(Some(b'\t')),
        Some(text) => match text.as_bytes() {
            [one] if one.is_ascii_punctuation() && *one != b'"' || *one == b'\t' => Ok(Some(*one)),
            _ => Err(Problem::bad_request("bad_parameter", "separator is one character such as `;`, or `tab`")),
        },
    }
}

/// What the sender says of the body.
struct SentAs {
    essence: String,
    charset: Option<String>,
}

fn sent_as(headers: &HeaderMap) -> SentAs {
    let text = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let mut parts = text.split(';').map(str::trim);
    let essence = parts.next().unwrap_or_default().to_ascii_lowercase();
    let mut named = parts.filter_map(|part| part.split_once('='));
    let charset = named.find(|(name, _)| name.eq_ignore_ascii_case("charset"));
    SentAs { essence, charset: charset.map(|(_, value)| value.trim_matches('"').to_owned()) }
}

/// `GET /v1/buckets/{name}/export`.
pub async fn export(State(node): State<Node>, uri: Uri) -> Result<Response, Problem> {
    let name = path::segment(uri.path(), 2)?;
    let query = Query::parse(&uri, &["format", "prefix", "for", "separator"])?;
    let for_spreadsheet = match query.text("for")? {
        None => false,
        Some("spreadsheet") => true,
        Some(_) => return Err(Problem::bad_request("bad_parameter", "for is spreadsheet")),
    };
    let separator = separator(&query)?.unwrap_or(b',');
    let form = match format(&query)? {
        Some(Format::Csv) => Form::Csv(CsvStyle { separator, for_spreadsheet }),
        None if for_spreadsheet => Form::Csv(CsvStyle { separator, for_spreadsheet }),
        Some(Format::Ndjson) | None => Form::Ndjson,
    };
    let prefix = query.bytes("prefix").unwrap_or_default().to_vec();
    let pieces = node.keys().export(&name, prefix, form).await?;
    let body = Body::from_stream(stream::unfold(pieces, async |mut pieces| {
        let piece = pieces.recv().await?;
        drill::meet_body();
        Some((piece, pieces))
    }));
    let content_type = match form {
        Form::Csv(_) => CSV,
        Form::Ndjson => NDJSON,
    };
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(content_type)),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    std::future::ready(Ok((headers, body).into_response())).await
}
