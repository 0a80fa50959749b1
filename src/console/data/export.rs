//! `/data/{bucket}/about/export`: downloads a bucket. Unlike the API's export, this route shows
//! errors on the bucket's page.

use axum::extract::State;
use axum::http::Uri;

use crate::data;
use crate::page::HandlerResult;
use ringfort_http::attachment;
use ringfort_http::query::{self, Query};
use ringfort_node::Node;
use ringfort_transfer::export::ExportFormat;
use ringfort_transfer::export::table::CsvStyle;

pub const PATH: &str = "/data/{bucket}/about/export";

pub async fn download(State(node): State<Node>, uri: Uri) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let query = Query::parse(&uri, &["as", "spreadsheet"])?;
    let for_spreadsheet = query.flag("spreadsheet")?;
    let csv_format = |separator| {
        (
            ExportFormat::Csv(CsvStyle {
                separator,
                for_spreadsheet,
            }),
            "csv",
            "text/csv; charset=utf-8",
        )
    };
    let (format, extension, content_type) = match query.text("as")? {
        Some("ndjson") => (ExportFormat::Ndjson, "ndjson", "application/x-ndjson"),
        Some("commas") => csv_format(b','),
        Some("semicolons") => csv_format(b';'),
        _ => return Err(query::bad_parameter("as", "ndjson, commas or semicolons").into()),
    };

    let chunks = node.exports.export(&bucket, Vec::new(), format).await?;
    Ok(attachment::stream_as_download(
        &format!("{bucket}.{extension}"),
        content_type,
        chunks,
    ))
}
