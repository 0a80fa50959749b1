//! `/static`: the styles, scripts and images that are compiled into the binary. Each URL contains a
//! version, which is a prefix of the file's checksum. Browsers may therefore cache a URL forever: a
//! changed file gets a new URL.

use std::borrow::Cow;
use std::io::Write;

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use rust_embed::{Embed, EmbeddedFile};

use crate::page::Refused;
use ringfort_base::codec;
use ringfort_http::problem::Problem;

/// The route of all assets.
pub const PATH: &str = "/static/{version}/{*file}";

/// The number of hexadecimal checksum digits in an asset's URL. 48 bits are enough for so few
/// files.
const VERSION_CHARS: usize = 12;

#[derive(Embed)]
#[folder = "../../static/"]
struct StaticFiles;

fn file_version(file: &EmbeddedFile) -> String {
    let mut hash = codec::hex(&file.metadata.sha256_hash());
    hash.truncate(VERSION_CHARS);
    hash
}

/// Returns the URL of an asset, such as `/static/0123456789ab/console.css`.
pub fn url(file_name: &str) -> String {
    let version =
        StaticFiles::get(file_name).map_or_else(|| "absent".to_owned(), |file| file_version(&file));
    format!("/static/{version}/{file_name}")
}

pub async fn show(request: Request) -> Result<Response, Refused> {
    respond(request.uri().path(), request.headers())
}

fn respond(path: &str, headers: &HeaderMap) -> Result<Response, Refused> {
    let not_found = || {
        Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_asset",
            "the console has no such file",
        )
    };
    let version_and_name = path.strip_prefix("/static/").unwrap_or_default();
    let (requested_version, file_name) = version_and_name.split_once('/').ok_or_else(not_found)?;
    let media_type = media_type(file_name).ok_or_else(not_found)?;
    let file = StaticFiles::get(file_name).ok_or_else(not_found)?;

    let version = file_version(&file);
    let compressed = if accepts_gzip(headers) {
        compress(file_name, &file)
    } else {
        None
    };
    let etag = format!(
        "\"{version}{}\"",
        if compressed.is_some() { "-gzip" } else { "" }
    );

    // A page from another release may request a different version of the file. Serve this release's
    // version anyway, but make the browser revalidate it before each use.
    let cache_control = if requested_version == version {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    let is_cached_by_browser = headers
        .get(header::IF_NONE_MATCH)
        .is_some_and(|cached_etag| cached_etag.as_bytes() == etag.as_bytes());
    let cache_headers = [
        (header::CACHE_CONTROL, cache_control),
        (header::ETAG, etag.as_str()),
        (header::VARY, "accept-encoding"),
    ];
    if is_cached_by_browser {
        return Ok((StatusCode::NOT_MODIFIED, cache_headers).into_response());
    }

    let content_type = [(header::CONTENT_TYPE, media_type)];
    Ok(match compressed {
        Some(compressed) => (
            cache_headers,
            content_type,
            [(header::CONTENT_ENCODING, "gzip")],
            compressed,
        )
            .into_response(),
        None => (cache_headers, content_type, file.data).into_response(),
    })
}

/// Returns the gzipped file, from its precompressed copy if there is one. Compressing on demand is
/// cheap, because a browser requests a file only once per release.
fn compress(file_name: &str, file: &EmbeddedFile) -> Option<Cow<'static, [u8]>> {
    if let Some(precompressed) = StaticFiles::get(&format!("{file_name}.gz")) {
        return Some(precompressed.data);
    }

    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&file.data).ok()?;
    encoder.finish().ok().map(Cow::Owned)
}

/// Whether the browser accepts gzip. Quality values such as `gzip;q=0` are not parsed, because a
/// browser that refuses gzip simply omits it.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .any(|coding| coding.trim().eq_ignore_ascii_case("gzip"))
}

/// Returns the media type for a file name, or `None` if that name must not be served. This hides
/// the files for developers, and the `.gz` files.
///
/// A `.gz` file is a precompressed copy (`gzip -9n`) of a large file. It is served under that
/// file's name.
fn media_type(file_name: &str) -> Option<&'static str> {
    match file_name.rsplit('.').next() {
        Some("css") => Some("text/css; charset=utf-8"),
        Some("js") => Some("text/javascript; charset=utf-8"),
        Some("svg") => Some("image/svg+xml"),
        Some(_) | None => None,
    }
}
