//! Builds the error responses (RFC 9457 problem documents) that many handlers share.

use std::borrow::Cow;

use axum::http::StatusCode;

use ringfort_http::problem::Problem;

pub(crate) fn out_of_range(detail: impl Into<Cow<'static, str>>) -> Problem {
    Problem::unprocessable("out_of_range", detail)
}

pub(crate) fn not_found(code: &'static str, detail: impl Into<Cow<'static, str>>) -> Problem {
    Problem::new(StatusCode::NOT_FOUND, code, detail)
}
