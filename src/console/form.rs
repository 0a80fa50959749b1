//! Decodes the form fields that a browser submits. A handler receives them as an argument of type
//! [`Form`].

use std::sync::Arc;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};

use crate::page::Refused;
use crate::settings::shared;
use crate::upload::Upload;
use crate::{app, data, dispatch, documents};
use ringfort_base::limits::IMPORT_STALL_TIMEOUT;
use ringfort_features::files::UPLOAD_STALL_TIMEOUT;
use ringfort_http::problem::Problem;
use ringfort_http::{body, path};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::typed_time::{ACCEPTED_FORMS, Period};

pub(crate) mod controls;
pub(crate) mod edits;
pub(crate) mod refill;
pub(crate) mod results;
pub(crate) mod stale;

/// The media type of a form without files.
const MEDIA_TYPE: &str = "application/x-www-form-urlencoded";

/// The problem code that [`name_taken_error`] returns.
pub(crate) const NAME_TAKEN_CODE: &str = "taken";

/// The form size limit in the rescue console, a small console that is served when a node cannot
/// start.
const RESCUE_BYTES_MAX: usize = 8 * 1024;
/// The size limit of ordinary forms. It fits the longest input (a URL, an invite or a list of
/// keys), even if every byte is percent-encoded.
const DEFAULT_BYTES_MAX: usize = 64 * 1024;
/// The routes whose forms carry user data, such as a value or a document, each with its size limit.
const LARGE_FORM_LIMITS: [(&str, usize); 9] = [
    (data::KEY_PATH, data::edit::FORM_BYTES_MAX),
    (data::NEW_KEY_PATH, data::edit::FORM_BYTES_MAX),
    (data::selection::PATH, data::selection::FORM_BYTES_MAX),
    (data::queue::PUT_JOB_PATH, data::queue::FORM_BYTES_MAX),
    (documents::LIST_PATH, documents::FORM_BYTES_MAX),
    (documents::DETAIL_PATH, documents::FORM_BYTES_MAX),
    (documents::ROUTING_TABLE_PATH, documents::FORM_BYTES_MAX),
    (shared::SAVE_PATH, shared::FORM_BYTES_MAX),
    (
        app::objects::PAGE_PATH,
        ringfort_apps::objects::CALL_BYTES_MAX,
    ),
];

/// The maximum number of fields in a form. The size limit alone is not enough, because a parsed
/// field takes more memory than its encoded text.
///
/// The console's largest form, the JSON object editor, needs about 120 fields: three for each of up
/// to 40 members.
const FIELDS_MAX: usize = 160;

/// The names and values of a form's fields, in the order of submission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Form(Arc<[(String, String)]>);

/// The request extension in which [`receive`] stores the form, or the error from reading the body.
/// The error fails the request only if the handler takes a [`Form`].
#[derive(Clone)]
struct ReceivedForm(Result<Form, Problem>);

/// Reads the fields of a `POST`, stores them in the request for its handler, and returns a copy. In
/// a file upload, the file itself is left unread.
pub(crate) async fn receive(node: &Node, parts: &mut Parts, body: Body) -> Form {
    let form_result = read_form(node, parts, body).await;
    parts.extensions.insert(ReceivedForm(form_result.clone()));
    form_result.unwrap_or_default()
}

async fn read_form(node: &Node, parts: &mut Parts, body: Body) -> Result<Form, Problem> {
    let route = dispatch::route_of("POST", parts.uri.path());
    let is_public = route.is_none_or(|route| route.required_rights == Need::Nothing);

    if !is_public && Upload::is_multipart(&parts.headers) {
        let takes_file = route.is_some_and(|route| route.has_file_body);
        let stall_timeout = if takes_file {
            UPLOAD_STALL_TIMEOUT
        } else {
            IMPORT_STALL_TIMEOUT
        };
        let mut upload = Upload::new(
            &parts.headers,
            body::forward_to_channel(body, stall_timeout),
        )?;
        let fields = upload.read_fields().await?;
        upload.store_in_request(parts);
        return Ok(fields);
    }

    check_media_type(&parts.headers)?;
    let route_limit = LARGE_FORM_LIMITS
        .iter()
        .find(|(path, _)| route.is_some_and(|route| route.path == *path));
    let bytes_max = route_limit.map_or(DEFAULT_BYTES_MAX, |(_, bytes_max)| *bytes_max);

    let buffered_body = body::read_all(node, &parts.headers, body, bytes_max).await?;
    Form::from_bytes(&buffered_body.bytes)
}

impl FromRequestParts<Node> for Form {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, _node: &Node) -> Result<Self, Refused> {
        let ReceivedForm(form) = parts
            .extensions
            .get()
            .cloned()
            .ok_or_else(not_a_form_error)?;
        Ok(form?)
    }
}

impl FromIterator<(String, String)> for Form {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(fields: I) -> Self {
        Self(fields.into_iter().collect())
    }
}

impl Form {
    /// Reads a form for the rescue console. The size limit is small, because the rescue console
    /// lacks the node's accounting of request memory.
    pub async fn read_small(headers: &HeaderMap, body: Body) -> Result<Self, Problem> {
        check_media_type(headers)?;
        let bytes = body::read_small(body, RESCUE_BYTES_MAX).await?;
        Self::from_bytes(&bytes)
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, Problem> {
        let text = std::str::from_utf8(bytes).map_err(|_invalid| {
            Problem::bad_request("bad_form", "the form is not UTF-8; nothing was changed")
        })?;
        Self::parse(text)
    }

    /// Parses URL-encoded fields such as `a=1&b=2`.
    pub fn parse(text: &str) -> Result<Self, Problem> {
        if text.split('&').count() > FIELDS_MAX {
            let detail = format!("a form has {FIELDS_MAX} fields at most; nothing was changed");
            return Err(Problem::bad_request("bad_form", detail));
        }

        let fields = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok((decode_component(name)?, decode_component(value)?))
        });
        fields.collect()
    }

    /// Returns the first value of a field, or an empty string if the field is missing.
    pub fn text(&self, name: &str) -> &str {
        self.0
            .iter()
            .find(|(field, _)| field == name)
            .map_or("", |(_, value)| value)
    }

    /// Returns the trimmed value of a field, or `None` if it is empty or missing.
    pub fn non_empty(&self, name: &str) -> Option<&str> {
        Some(self.text(name).trim()).filter(|text| !text.is_empty())
    }

    /// Splits the value of a field at commas and white space.
    pub fn list(&self, name: &str) -> Vec<String> {
        self.text(name)
            .replace(',', " ")
            .split_whitespace()
            .map(str::to_owned)
            .collect()
    }

    pub fn has(&self, name: &str) -> bool {
        self.names().any(|field| field == name)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Parses a field as a whole number. Returns `None` if the field is empty.
    pub fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Problem> {
        let not_a_number_error = |_| field_error(name, format!("{name}: must be a whole number"));
        self.non_empty(name)
            .map(str::parse)
            .transpose()
            .map_err(not_a_number_error)
    }

    /// Parses a date or time field into the period that it covers, such as a whole day for a date.
    /// A time without an offset is in UTC. Returns `None` if the field is empty.
    pub fn period(&self, name: &str) -> Result<Option<Period>, Problem> {
        let Some(text) = self.non_empty(name) else {
            return Ok(None);
        };

        let not_a_time_error = || {
            field_error(
                name,
                format!(
                    "`{}` is no time; write {ACCEPTED_FORMS}",
                    text.escape_debug()
                ),
            )
        };
        Period::parse(text).map(Some).ok_or_else(not_a_time_error)
    }

    /// Fails unless the user has typed `resource_name` into `field`. Destructive actions
    /// require this confirmation, because a single click can be an accident.
    pub fn require_typed_name(
        &self,
        field: &str,
        resource_kind: &str,
        resource_name: &str,
    ) -> Result<(), Problem> {
        if self.text(field).trim() == resource_name {
            return Ok(());
        }

        let detail = format!(
            "type the {resource_kind}'s name, `{resource_name}`, to confirm; nothing was changed"
        );
        Err(Problem::unprocessable("not_confirmed", detail).with_field(field))
    }

    /// Returns all values of a repeated field, such as a group of check boxes.
    pub fn values<'f>(&'f self, name: &'f str) -> impl Iterator<Item = &'f str> {
        self.0
            .iter()
            .filter(move |(field, _)| field == name)
            .map(|(_, value)| value.as_str())
    }
}

/// Builds the error for an invalid value in `field`.
pub fn field_error(field: &str, reason: impl std::fmt::Display) -> Problem {
    Problem::unprocessable("out_of_range", format!("{reason}; nothing was changed"))
        .with_field(field)
}

/// Builds the error for creating a resource under a name that is already in use.
pub fn name_taken_error(resource_kind: &str, name: &str) -> Problem {
    let detail = format!("there is a {resource_kind} `{name}` already; nothing was changed");
    Problem::new(StatusCode::CONFLICT, NAME_TAKEN_CODE, detail).with_field("name")
}

/// Whether the user left a text area unchanged. Differences between CR, LF and CR LF are ignored,
/// because a browser sends every line end as CR LF.
pub fn is_same_text(submitted: &str, shown: &str) -> bool {
    normalize_newlines(submitted) == normalize_newlines(shown)
}

fn normalize_newlines(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn check_media_type(headers: &HeaderMap) -> Result<(), Problem> {
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();

    if media_type.eq_ignore_ascii_case(MEDIA_TYPE) {
        return Ok(());
    }
    Err(not_a_form_error())
}

fn not_a_form_error() -> Problem {
    let detail = format!("a form is sent as {MEDIA_TYPE}; nothing was changed");
    Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "not_a_form", detail)
}

fn decode_component(text: &str) -> Result<String, Problem> {
    let bytes = path::percent_decode(&text.replace('+', "%20"))?;
    String::from_utf8(bytes).map_err(|_invalid| {
        Problem::bad_request("bad_form", "a field is not UTF-8; nothing was changed")
    })
}

#[cfg(test)]
mod tests {
    use super::Form;

    #[test]
    fn fields_are_percent_decoded_exactly_once() {
        let form = Form::parse("a=1+2%2B3&b=%2525&scope=x&scope=y&c").unwrap();
        assert_eq!(
            (
                form.text("a"),
                form.text("b"),
                form.text("c"),
                form.text("d")
            ),
            ("1 2+3", "%25", "", "")
        );
        assert_eq!(form.values("scope").collect::<Vec<_>>(), ["x", "y"]);
        assert!(Form::parse("a=%f").is_err());
        assert!(Form::parse("a=%ff").is_err());
    }

    #[test]
    fn a_form_with_too_many_fields_is_refused() {
        assert!(Form::parse(&"a&".repeat(60)).is_ok());
        assert!(Form::parse(&"a&".repeat(1_000_000)).is_err());
    }
}
