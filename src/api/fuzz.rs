//! Provides the fuzzer's entry point for a request's query and headers.

use axum::http::{HeaderMap, Uri};

use crate::parameter;
use ringfort_http::etag;
use ringfort_runtime::caller::Caller;

use crate::headers::{header_value, stored_content_type};
use crate::kv::{WRITE_PARAMETERS, parse_write_options};
use crate::value::is_executable;

/// Parses a request's query and headers as the handlers do, without a node.
pub fn parse_query_and_headers(uri: &Uri, headers: &HeaderMap) {
    let _options = parameter::parse(uri, WRITE_PARAMETERS)
        .and_then(|query| parse_write_options(&query, headers, Some(&Caller::anonymous(None))));
    let _etag_matches = etag::matches_if_none_match(headers, b"\"\"");
    let _range = ringfort_http::range::requested_range(headers, b"\"\"", 1000);
    let _condition = crate::files::parse_precondition(headers);
    let _digests = crate::files::expected_digests(uri, headers);
    if let Ok(content_type) = stored_content_type(headers) {
        let _response_headers = (is_executable(&content_type), header_value(&content_type));
    }
}
