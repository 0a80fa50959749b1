//! Serves the static files (HTML, scripts, images) of the deployed app.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::{is_get_or_head, with_query, wrong_method_response};
use crate::answer::SharedBodyMarker;
use crate::etag;
use crate::problem::Problem;
use crate::range::{self, RequestedRange};
use ringfort_apps::pages::{Representation, ResolvedPath, Target};
use ringfort_base::limits::SMALL_BODY_BYTES_MAX;

pub(super) fn respond(
    request: &Request,
    resolved_path: &ResolvedPath<'_>,
    content_security_policy: &HeaderValue,
) -> Result<Response, Problem> {
    let (asset, vary_header) = match resolved_path.target {
        Target::Missing => {
            return Err(Problem::new(
                StatusCode::NOT_FOUND,
                "no_such_path",
                "the app has no page or file at this path",
            ));
        }
        _ if !is_get_or_head(request) => return Ok(wrong_method_response("GET, HEAD")),
        Target::Directory => {
            let location = with_query(format!("{}/", request.uri().path()), request.uri());
            return Ok((
                StatusCode::FOUND,
                [(header::LOCATION, location.into_bytes())],
            )
                .into_response());
        }
        Target::NotFoundPage(page) => {
            let headers = [
                (header::CONTENT_TYPE, page.content_type.clone()),
                (
                    header::CONTENT_SECURITY_POLICY,
                    content_security_policy.clone(),
                ),
            ];
            return Ok((
                StatusCode::NOT_FOUND,
                headers,
                page.uncompressed.body.clone(),
            )
                .into_response());
        }
        Target::File(asset) => (asset, const { HeaderValue::from_static("accept-encoding") }),
        Target::SpaFallback(asset) => (
            asset,
            const { HeaderValue::from_static("accept, accept-encoding") },
        ),
    };

    let gzipped_file = match &asset.gzip {
        Some(gzipped_file) if may_use_gzip(request.headers()) => Some(gzipped_file),
        Some(_) | None => None,
    };
    let Representation { etag, body } = gzipped_file.unwrap_or(&asset.uncompressed);
    let size = body.len() as u64;

    let mut response = Response::new(Body::empty());
    *response.headers_mut() = HeaderMap::with_capacity(12);
    match range::requested_range(request.headers(), etag.as_bytes(), size) {
        _ if etag::fails_if_match(request.headers(), etag.as_bytes()) => {
            *response.status_mut() = StatusCode::PRECONDITION_FAILED;
        }
        _ if etag::matches_if_none_match(request.headers(), etag.as_bytes()) => {
            *response.status_mut() = StatusCode::NOT_MODIFIED
        }
        RequestedRange::Unsatisfiable => return Ok(range::unsatisfiable_response(size)),
        RequestedRange::Whole => *response.body_mut() = body.clone().into(),
        RequestedRange::Part(byte_range) => {
            let [start, end] = [byte_range.start, byte_range.end]
                .map(|offset| usize::try_from(offset).unwrap_or(body.len()));
            *response.body_mut() = body.slice(start..end).into();
            range::mark_partial(&mut response, &byte_range, size);
        }
    }

    if body.len() > SMALL_BODY_BYTES_MAX {
        response.extensions_mut().insert(SharedBodyMarker);
    }
    range::add_accept_ranges(&mut response);

    // A browser must revalidate the file on each use, because a rollback of the app can change any
    // file.
    let cache_control = if resolved_path.is_public {
        "no-cache"
    } else {
        "private, no-cache"
    };
    let headers = response.headers_mut();
    headers.insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static(cache_control),
    );
    headers.insert(header::ETAG, etag.clone());
    headers.insert(header::VARY, vary_header);
    headers.insert(header::CONTENT_TYPE, asset.content_type.clone());
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        content_security_policy.clone(),
    );
    if gzipped_file.is_some() {
        headers.insert(
            header::CONTENT_ENCODING,
            const { HeaderValue::from_static("gzip") },
        );
    }
    Ok(response)
}

/// Whether the response may be compressed. A range request is always served uncompressed, because
/// ranges refer to the uncompressed file.
fn may_use_gzip(headers: &HeaderMap) -> bool {
    let allows_gzip = |coding: &str| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight
            .split_once('=')
            .and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
    };

    let codings = headers
        .get(header::ACCEPT_ENCODING)
        .and_then(|codings| codings.to_str().ok());
    codings.is_some_and(|codings| codings.split(',').any(allows_gzip))
        && !headers.contains_key(header::RANGE)
}
