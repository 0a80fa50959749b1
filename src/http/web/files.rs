//! Responds with a file of the app's pages.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::{is_read, with_query, wrong_method};
use crate::answer::SharedBody;
use crate::etag;
use crate::problem::Problem;
use crate::range::{self, RequestedRange};
use ringfort_apps::pages::{Lookup, Representation, Target};
use ringfort_base::limits::SMALL_BYTES;

pub(super) fn respond(
    request: &Request,
    found: &Lookup<'_>,
    policy: &HeaderValue,
) -> Result<Response, Problem> {
    let (asset, varies_by) = match found.target {
        Target::Missing => {
            return Err(Problem::new(
                StatusCode::NOT_FOUND,
                "no_such_path",
                "the app has no page or file at this path",
            ));
        }
        _ if !is_read(request) => return Ok(wrong_method("GET, HEAD")),
        Target::Directory => {
            let location = with_query(format!("{}/", request.uri().path()), request.uri());
            return Ok((
                StatusCode::FOUND,
                [(header::LOCATION, location.into_bytes())],
            )
                .into_response());
        }
        Target::NotFound(page) => {
            let headers = [
                (header::CONTENT_TYPE, page.content_type.clone()),
                (header::CONTENT_SECURITY_POLICY, policy.clone()),
            ];
            return Ok((StatusCode::NOT_FOUND, headers, page.plain.body.clone()).into_response());
        }
        Target::File(asset) => (asset, const { HeaderValue::from_static("accept-encoding") }),
        Target::Fallback(asset) => (
            asset,
            const { HeaderValue::from_static("accept, accept-encoding") },
        ),
    };

    let gzip = match &asset.gzip {
        Some(gzip) if accepts_gzip(request.headers()) => Some(gzip),
        Some(_) | None => None,
    };
    let Representation { etag, body } = gzip.unwrap_or(&asset.plain);
    let size = body.len() as u64;

    let mut response = Response::new(Body::empty());
    *response.headers_mut() = HeaderMap::with_capacity(12);
    match range::requested(request.headers(), etag.as_bytes(), size) {
        _ if etag::is_excluded(request.headers(), etag.as_bytes()) => {
            *response.status_mut() = StatusCode::PRECONDITION_FAILED;
        }
        _ if etag::is_known(request.headers(), etag.as_bytes()) => {
            *response.status_mut() = StatusCode::NOT_MODIFIED
        }
        RequestedRange::Unsatisfiable => return Ok(range::unsatisfiable(size)),
        RequestedRange::Whole => *response.body_mut() = body.clone().into(),
        RequestedRange::Part(bytes) => {
            let [start, end] =
                [bytes.start, bytes.end].map(|at| usize::try_from(at).unwrap_or(body.len()));
            *response.body_mut() = body.slice(start..end).into();
            range::mark_partial(&mut response, &bytes, size);
        }
    }

    if body.len() > SMALL_BYTES {
        response.extensions_mut().insert(SharedBody);
    }
    range::advertise(&mut response);

    // A browser revalidates each use, because a rollback can change any file.
    let caching = if found.is_public {
        "no-cache"
    } else {
        "private, no-cache"
    };
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(caching));
    headers.insert(header::ETAG, etag.clone());
    headers.insert(header::VARY, varies_by);
    headers.insert(header::CONTENT_TYPE, asset.content_type.clone());
    headers.insert(header::CONTENT_SECURITY_POLICY, policy.clone());
    if gzip.is_some() {
        headers.insert(
            header::CONTENT_ENCODING,
            const { HeaderValue::from_static("gzip") },
        );
    }
    Ok(response)
}

/// Whether the response may be compressed. A range always refers to the plain file.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let is_gzip = |coding: &str| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight
            .split_once('=')
            .and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
    };

    let codings = headers
        .get(header::ACCEPT_ENCODING)
        .and_then(|codings| codings.to_str().ok());
    codings.is_some_and(|codings| codings.split(',').any(is_gzip))
        && !headers.contains_key(header::RANGE)
}
