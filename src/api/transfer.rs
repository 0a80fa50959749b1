//! Imports a file (CSV, XLSX or NDJSON) into a bucket, and exports a bucket as a file. Both routes
//! stream their data.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::stream;
use serde_json::json;

use crate::describe::{self, Content, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_base::limits::{IMPORT_STALL_TIMEOUT, KEY_BYTES_MAX};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, lines};
use ringfort_kv::row_write::ExistingValuePolicy;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::sources::definition::TableOptions;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::drill;
use ringfort_transfer::export;
use ringfort_transfer::export::table::CsvStyle;
use ringfort_transfer::import::rows::{Format, ParseOptions};
use ringfort_transfer::import::text::Encoding;
use ringfort_transfer::import::{ImportOptions, ImportReport};

const BUCKET_PARAM: Param = Param::from_pattern("/v1/buckets/{name}");

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::post(
                "/v1/buckets/{name}/import",
                Need::Data,
                "Import CSV, XLSX or NDJSON; safe to retry",
                import,
            )
            .accessing(AccessedData::Bucket)
            .described(describe_import),
            Route::get(
                "/v1/buckets/{name}/export",
                Need::ReadData,
                "Export as NDJSON or CSV, in key order",
                export,
            )
            .accessing(AccessedData::KeysUnderPrefix)
            .described(describe_export),
        ],
        path_parameters: vec![parameter::BUCKET_NAME_IN_PATH],
    }
}

const NDJSON_MEDIA_TYPE: &str = "application/x-ndjson";
const CSV_MEDIA_TYPE: &str = "text/csv";
const XLSX_MEDIA_TYPE: &str = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet";

pub async fn import(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let bucket = BUCKET_PARAM.extract(&parts.uri)?;
    let query = parameter::parse(&parts.uri, IMPORT_PARAMETERS)?;
    let existing_value_policy = match query.text("existing")? {
        None | Some("replace") => ExistingValuePolicy::Replace,
        Some("keep") => ExistingValuePolicy::Keep,
        Some(_) => {
            return Err(Problem::bad_parameter("existing is replace or keep"));
        }
    };

    let content_type = parse_content_type(&parts.headers);
    if content_type.media_type == "multipart/form-data" {
        let detail =
            "this is a form; send the file itself: `curl --data-binary @FILE`; nothing was changed";
        return Err(Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "not_a_file",
            detail,
        ));
    }

    let format = parse_import_format(&query, &content_type)?;

    let parse_options = ParseOptions {
        format,
        key: query.text("key")?.map(str::to_owned),
        encoding: parse_encoding(query.text("encoding")?.or(content_type.charset.as_deref()))?,
        separator: parse_separator(&query)?,
        sheet: query
            .text("sheet")?
            .filter(|sheet| !sheet.is_empty())
            .map(str::to_owned),
        skip_lines: parse_skip_lines(&query)?,
        table_options: TableOptions {
            column_names: query.text("no_header")?.map(str::to_owned),
            footer_row_count: query.number("skip_footer")?,
        },
    };

    let body = body::forward_to_channel(body, IMPORT_STALL_TIMEOUT);
    let pending_import = node
        .imports
        .begin(
            &caller,
            &bucket,
            ImportOptions {
                parse_options,
                on_existing_key: existing_value_policy,
            },
            body,
        )
        .await?;
    if lines::is_progress_requested(&parts.headers) {
        return Ok(lines::stream_progress(move |progress| {
            pending_import.run(progress)
        }));
    }

    let report = pending_import.run_without_progress().await?;
    // Respond with 207 (Multi-Status) if any row was rejected. The status then distinguishes a
    // partial import from a complete one, but is still a success for a client that checks only for
    // 2xx.
    let status = if report.rejected == 0 {
        StatusCode::OK
    } else {
        StatusCode::MULTI_STATUS
    };
    Ok((status, Json(report)).into_response())
}

/// Returns the import format that the parameter `format` names. Without that parameter, the content
/// type determines the format.
fn parse_import_format(query: &Query, content_type: &ContentType) -> Result<Format, Problem> {
    // XLSX maps to `Format::Csv`, because the CSV importer recognizes an XLSX file by its content.
    match (query.text("format")?, content_type.media_type.as_str()) {
        (Some("csv" | "xlsx"), _) | (None, CSV_MEDIA_TYPE | XLSX_MEDIA_TYPE) => Ok(Format::Csv),
        (Some("ndjson"), _) | (None, NDJSON_MEDIA_TYPE) => Ok(Format::Ndjson),
        (Some(_), _) => Err(Problem::bad_parameter("format is csv, xlsx or ndjson")),
        (None, _) => {
            let detail = "say `?format=csv`, `?format=xlsx` or `?format=ndjson`, or send text/csv or application/x-ndjson";
            Err(Problem::bad_request("format_needed", detail))
        }
    }
}

fn parse_export_format(query: &Query) -> Result<Option<Format>, Problem> {
    match query.text("format")? {
        None => Ok(None),
        Some("csv") => Ok(Some(Format::Csv)),
        Some("ndjson") => Ok(Some(Format::Ndjson)),
        Some(_) => Err(Problem::bad_parameter("format is csv or ndjson")),
    }
}

/// Parses the name of a character encoding. Returns `None` if the name is missing or blank.
pub fn parse_encoding(name: Option<&str>) -> Result<Option<Encoding>, Problem> {
    let name = match name {
        Some(name) if !name.trim().is_empty() => name,
        _ => return Ok(None),
    };

    let Some(encoding) = Encoding::from_name(name) else {
        let examples = "such as utf-8, windows-1252, iso-8859-2 or cp850";
        return Err(Problem::bad_parameter(format!(
            "`{name}` is no encoding {examples}; nothing was changed"
        )));
    };
    Ok(Some(encoding))
}

fn parse_separator(query: &Query) -> Result<Option<u8>, Problem> {
    match query.text("separator")? {
        None => Ok(None),
        Some("tab") => Ok(Some(b'\t')),
        Some(text) => match text.as_bytes() {
            &[byte] if (byte.is_ascii_punctuation() && byte != b'"') || byte == b'\t' => {
                Ok(Some(byte))
            }
            _ => Err(Problem::bad_parameter(
                "separator is one character such as `;`, or `tab`",
            )),
        },
    }
}

fn parse_skip_lines(query: &Query) -> Result<Option<u32>, Problem> {
    let not_a_number_error =
        |_| Problem::bad_parameter("skip_lines is the number of lines above the header");
    query
        .text("skip_lines")?
        .map(|text| text.parse().map_err(not_a_number_error))
        .transpose()
}

/// The parsed `Content-Type` of a request.
struct ContentType {
    /// The type and subtype in lower case, without parameters.
    media_type: String,
    charset: Option<String>,
}

fn parse_content_type(headers: &HeaderMap) -> ContentType {
    let text = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();

    let mut parts = text.split(';').map(str::trim);
    let media_type = parts.next().unwrap_or_default().to_ascii_lowercase();
    let mut parameters = parts.filter_map(|part| part.split_once('='));
    let charset_parameter = parameters.find(|(name, _)| name.eq_ignore_ascii_case("charset"));
    ContentType {
        media_type,
        charset: charset_parameter.map(|(_, value)| value.trim_matches('"').to_owned()),
    }
}

pub async fn export(State(node): State<Node>, uri: Uri) -> Result<Response, Problem> {
    let bucket = BUCKET_PARAM.extract(&uri)?;
    let query = parameter::parse(&uri, EXPORT_PARAMETERS)?;
    let is_for_spreadsheet = match query.text("for")? {
        None => false,
        Some("spreadsheet") => true,
        Some(_) => return Err(Problem::bad_parameter("for is spreadsheet")),
    };

    let separator = parse_separator(&query)?.unwrap_or(b',');
    let csv_format = export::ExportFormat::Csv(CsvStyle {
        separator,
        for_spreadsheet: is_for_spreadsheet,
    });
    let format = match parse_export_format(&query)? {
        Some(Format::Csv) => csv_format,
        None if is_for_spreadsheet => csv_format,
        Some(Format::Ndjson) | None => export::ExportFormat::Ndjson,
    };

    let prefix = query.bytes("prefix").unwrap_or_default().to_vec();
    let chunk_receiver = node.exports.export(&bucket, prefix, format).await?;
    let body = Body::from_stream(stream::unfold(
        chunk_receiver,
        async |mut chunk_receiver| {
            let chunk = chunk_receiver.recv().await?;
            drill::maybe_panic_in_body();
            Some((chunk, chunk_receiver))
        },
    ));

    let content_type = match format {
        export::ExportFormat::Csv(_) => CSV_MEDIA_TYPE,
        export::ExportFormat::Ndjson => NDJSON_MEDIA_TYPE,
    };
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(content_type)),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
    ];
    Ok((headers, body).into_response())
}

const IMPORT_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "key",
        "The field whose text is the key; `A,B` joins several, and `:row` numbers the rows",
        ParameterType::TextUpTo(1024),
        "icao",
    ),
    parameter::query(
        "format",
        "The file format [default: from the content type]",
        ParameterType::OneOf(&["csv", "xlsx", "ndjson"]),
        "csv",
    ),
    parameter::query(
        "existing",
        "How to treat keys that already exist",
        ParameterType::OneOf(&["replace", "keep"]),
        "replace",
    ),
    parameter::query(
        "encoding",
        "The character encoding, if the file has no byte order mark",
        ParameterType::TextUpTo(64),
        "windows-1252",
    ),
    parameter::query(
        "separator",
        "The column separator: one character, or `tab`",
        ParameterType::TextUpTo(3),
        "tab",
    ),
    parameter::query(
        "sheet",
        "The sheet of a workbook; by default the first visible one with data",
        ParameterType::TextUpTo(255),
        "Stations",
    ),
    parameter::query(
        "skip_lines",
        "Lines above the header; by default they are detected, and 0 turns that off",
        ParameterType::Other(|| json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX })),
        "0",
    ),
    parameter::query(
        "no_header",
        "The names of the columns of a table without a header, separated by commas",
        ParameterType::TextUpTo(4096),
        "id,name",
    ),
    parameter::query(
        "skip_footer",
        "Rows at the end that are no data. With it, no row is rejected as a possible total, comment or footer",
        ParameterType::Other(|| json!({ "type": "integer", "minimum": 0, "maximum": 50 })),
        "0",
    ),
];

fn describe_import() -> OperationSpec {
    let responses = [
        response::json::<ImportReport>(200, "All rows are stored"),
        response::json::<ImportReport>(207, "Some rows are stored, and some were rejected"),
        response::problem(
            415,
            "The body is a multipart form instead of the file itself",
        ),
    ];
    describe::resource_mutation()
        .with_responses(&responses)
        .with_parameters(IMPORT_PARAMETERS)
        .body(
            NDJSON_MEDIA_TYPE,
            describe::TEXT_SCHEMA,
            json!("{\"key\":\"EDDF\",\"value\":{\"iata\":\"FRA\"}}\n"),
        )
        .body(
            CSV_MEDIA_TYPE,
            describe::TEXT_SCHEMA,
            json!("icao,iata\nEDDF,FRA\n"),
        )
        .body(XLSX_MEDIA_TYPE, describe::BYTES_SCHEMA, json!(""))
        .optional_body()
}

const EXPORT_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "format",
        "The output format",
        ParameterType::OneOf(&["ndjson", "csv"]),
        "ndjson",
    ),
    parameter::query(
        "prefix",
        "Only keys with this prefix",
        ParameterType::TextUpTo(KEY_BYTES_MAX),
        "ED",
    ),
    parameter::query(
        "for",
        "Write CSV whose cells a spreadsheet does not reinterpret",
        ParameterType::OneOf(&["spreadsheet"]),
        "spreadsheet",
    ),
    parameter::query(
        "separator",
        "The CSV column separator: one character, or `tab`",
        ParameterType::TextUpTo(3),
        "tab",
    ),
];

fn describe_export() -> OperationSpec {
    let responses = [
        (
            200,
            "All rows in key order; a response without its final chunk is incomplete",
            Content::Rows,
        ),
        response::problem(404, "There is no such bucket"),
        response::problem(409, "The bucket holds files"),
        response::problem(422, "A value cannot be written as a CSV row"),
    ];
    describe::from_responses(&responses).with_parameters(EXPORT_PARAMETERS)
}
