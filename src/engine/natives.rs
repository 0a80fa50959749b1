//! The native functions that the prelude (the built-in JavaScript runtime) calls.
//! `prelude/globals.d.ts` describes them. They must not run JavaScript while they borrow [`Calls`],
//! because JavaScript can call back into Rust, and a second borrow would panic.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use rquickjs::function::Func;
use rquickjs::{Coerced, Ctx, Error, FromJs, Object, Result, TypedArray, Value};

use crate::calls::{Calls, Exception};
use crate::heap;
use crate::wire::{
    self, BODY_BYTES_MAX, Content, HEAD_BYTES_MAX, NESTED_REQUESTS_MAX, TEXT_BYTES_MAX,
    ThrownError, ToNode,
};

mod crypto;
mod intl;
mod web;

/// A JavaScript string in which U+FFFD replaces each lone surrogate.
struct Text(String);

impl<'js> FromJs<'js> for Text {
    fn from_js(ctx: &Ctx<'js>, value: Value<'js>) -> Result<Self> {
        let encoded = Coerced::<rquickjs::String>::from_js(ctx, value)?
            .0
            .to_cstring()?;
        let mut text = String::with_capacity(encoded.len());
        for chunk in encoded.as_bytes().utf8_chunks() {
            text.push_str(chunk.valid());
            // QuickJS encodes a lone surrogate as three invalid bytes, of which 0xED is the first.
            if chunk.invalid().starts_with(&[0xed]) {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        Ok(Self(text))
    }
}

/// The bytes of a `Uint8Array`, or of a string encoded as UTF-8.
struct Bytes(Vec<u8>);

impl<'js> FromJs<'js> for Bytes {
    fn from_js(ctx: &Ctx<'js>, value: Value<'js>) -> Result<Self> {
        if value.is_string() {
            return Ok(Self(Text::from_js(ctx, value)?.0.into_bytes()));
        }
        Ok(Self(heap::copy_bytes(&TypedArray::from_js(ctx, value)?)))
    }
}

impl<'js> rquickjs::IntoJs<'js> for Bytes {
    fn into_js(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        // Copy the bytes into the JavaScript heap, so that they count towards its limit.
        Ok(TypedArray::<u8>::new_copy(ctx.clone(), self.0)?.into_value())
    }
}

impl<'js> FromJs<'js> for Exception {
    fn from_js(_: &Ctx<'js>, value: Value<'js>) -> Result<Self> {
        Ok(exception_from_value(&value))
    }
}

pub(crate) fn exception_from_error(ctx: &Ctx<'_>, error: Error) -> Exception {
    if error.is_exception() {
        return exception_from_value(&ctx.catch());
    }
    Exception {
        thrown: ThrownError {
            message: error.to_string(),
            ..ThrownError::default()
        },
        upstream_status: None,
    }
}

/// Converts a thrown value. An app can throw any value, and the value's getters can throw again.
pub(crate) fn exception_from_value(value: &Value<'_>) -> Exception {
    let thrown = ThrownError {
        causes: causes_of(value).iter().map(describe_thrown).collect(),
        ..describe_thrown(value)
    };

    let status: Option<u16> = match get_property(value, "status") {
        Some(status) if thrown.class == "RingfortError" => {
            status.as_int().and_then(|number| number.try_into().ok())
        }
        _ => None,
    };

    // An upstream error is not the current call's fault. It is either a transient error of
    // Ringfort's API, or has the code `method_failed`. That code means that another method of the
    // app threw, and that method's process has already reported the failure.
    let is_upstream_error = |status: &u16| {
        [429, 503, 504, 507].contains(status)
            || to_limited_string(get_property(value, "code")) == "method_failed"
    };
    Exception {
        thrown,
        upstream_status: status.filter(is_upstream_error),
    }
}

fn describe_thrown(value: &Value<'_>) -> ThrownError {
    let message = match get_property(value, "message") {
        Some(message) => to_limited_string(Some(message)),
        None => fallback_message(value),
    };
    ThrownError {
        class: to_limited_string(get_property(value, "name")),
        message,
        stack: to_limited_string(get_property(value, "stack")),
        ..ThrownError::default()
    }
}

/// Describes a thrown value that has no `message`, with a bounded amount of work. Describing a huge
/// value in full could exceed the call's CPU or memory limit, and that error would hide the app's
/// real failure.
fn fallback_message(value: &Value<'_>) -> String {
    const PROPERTIES_MAX: usize = 8;

    let object = match value.as_object() {
        Some(object) if !value.is_function() => object,
        _ => return to_limited_string(Some(value.clone())),
    };
    if let Some(length) = get_property(value, "length").and_then(|length| length.as_number()) {
        return format!("a list of {length} items");
    }

    // Use JSON, because the parent process parses the properties to group similar failures.
    let ctx = value.ctx();
    let as_json = || -> Result<Option<rquickjs::String<'_>>> {
        let summary = rquickjs::Object::new(ctx.clone())?;
        for name in object.keys::<String>().take(PROPERTIES_MAX) {
            let name = name?;
            match object.get::<_, Value<'_>>(&name)? {
                property if property.is_object() => summary.set(name, "…")?,
                property if property.is_number() || property.is_bool() || property.is_null() => {
                    summary.set(name, property)?
                }
                property => summary.set(
                    name,
                    truncate_with_ellipsis(&to_limited_string(Some(property))),
                )?,
            }
        }
        if summary.is_empty() {
            Ok(None)
        } else {
            ctx.json_stringify(summary)
        }
    };

    let json = as_json().inspect_err(|_| drop(ctx.catch())).ok().flatten();
    to_limited_string(Some(
        json.map_or_else(|| value.clone(), rquickjs::String::into_value),
    ))
}

/// Truncates a long text and appends an ellipsis. The parent process masks secrets in error texts,
/// and needs the ellipsis to recognize a truncated secret.
fn truncate_with_ellipsis(text: &str) -> String {
    const BYTES_MAX: usize = 200;

    if text.len() <= BYTES_MAX {
        text.to_owned()
    } else {
        format!("{}…", wire::truncate(text, BYTES_MAX))
    }
}

/// Collects an error's causes by following the properties `cause` and `errors`, breadth first. The
/// limit on their number also stops a cycle.
fn causes_of<'js>(error: &Value<'js>) -> Vec<Value<'js>> {
    const CAUSES_MAX: usize = 4;

    let mut error_and_causes = vec![error.clone()];
    for position in 0..CAUSES_MAX {
        let Some(error) = error_and_causes.get(position).cloned() else {
            break;
        };
        error_and_causes.extend(get_property(&error, "cause"));

        if let Some(errors) = get_property(&error, "errors")
            && error.is_error()
        {
            error_and_causes.extend(
                (0..CAUSES_MAX).filter_map(|index| get_property(&errors, &index.to_string())),
            );
        }
    }
    error_and_causes
        .into_iter()
        .skip(1)
        .take(CAUSES_MAX)
        .collect()
}

/// Reads a property of an object. If its getter throws, this discards the exception and returns
/// `None`.
fn get_property<'js>(value: &Value<'js>, name: &str) -> Option<Value<'js>> {
    value
        .as_object()?
        .get(name)
        .inspect_err(|_| drop(value.ctx().catch()))
        .ok()?
}

/// Converts a value to a string of limited length. A missing or unconvertible value yields an empty
/// string.
fn to_limited_string(value: Option<Value<'_>>) -> String {
    let Some(value) = value else {
        return String::new();
    };
    let ctx = value.ctx().clone();
    let text = Text::from_js(&ctx, value).inspect_err(|_| drop(ctx.catch()));
    text.map(|text| wire::truncate(&text.0, TEXT_BYTES_MAX).to_owned())
        .unwrap_or_default()
}

/// Combines headers and body, or throws a `RangeError` if they are too large. `request_line_bytes`
/// is the length of a request's method and path.
fn checked_content<'c>(
    ctx: &Ctx<'_>,
    request_line_bytes: usize,
    headers: &'c Text,
    body: &'c Bytes,
) -> Result<Content<'c>> {
    if request_line_bytes + headers.0.len() > HEAD_BYTES_MAX || body.0.len() > BODY_BYTES_MAX {
        return Err(rquickjs::Exception::throw_range(
            ctx,
            wire::TOO_LARGE_MESSAGE,
        ));
    }
    Ok(Content {
        headers: &headers.0,
        body: &body.0,
    })
}

/// Creates the JavaScript object that holds all native functions.
pub(crate) fn create_bindings<'js>(
    ctx: &Ctx<'js>,
    shared_calls: &Rc<RefCell<Calls>>,
) -> Result<Object<'js>> {
    let bindings = web::create_bindings(ctx)?;
    crypto::add_bindings(&bindings)?;
    intl::add_bindings(&bindings)?;
    bindings.set("makeUndetectable", Func::from(heap::make_undetectable))?;

    bindings.set("requestsMax", NESTED_REQUESTS_MAX.to_vec())?;

    let calls = Rc::clone(shared_calls);
    bindings.set(
        "senderOf",
        Func::from(move |call_id: u64| calls.borrow().sender_of(call_id)),
    )?;

    let calls = Rc::clone(shared_calls);
    let respond = move |ctx: Ctx<'js>, call_id: u64, status: u16, headers: Text, body: Bytes| {
        checked_content(&ctx, 0, &headers, &body)
            .map(|content| calls.borrow_mut().respond(call_id, status, content))
    };
    bindings.set("respond", Func::from(respond))?;

    let calls = Rc::clone(shared_calls);
    let send_request = move |ctx: Ctx<'js>,
                             request_id: u64,
                             call_id: u64,
                             method: Text,
                             path: Text,
                             headers: Text,
                             body: Bytes| {
        let content = checked_content(&ctx, method.0.len() + path.0.len(), &headers, &body);
        content.map(|content| {
            calls
                .borrow_mut()
                .send_request(request_id, call_id, (&method.0, &path.0), content)
        })
    };
    bindings.set("request", Func::from(send_request))?;

    let calls = Rc::clone(shared_calls);
    bindings.set(
        "fail",
        Func::from(move |call_id: u64, error: Exception| calls.borrow_mut().fail(call_id, error)),
    )?;

    let calls = Rc::clone(shared_calls);
    bindings.set(
        "noteUnhandled",
        Func::from(move |error: Exception| calls.borrow_mut().report_unhandled(error)),
    )?;

    let calls = Rc::clone(shared_calls);
    bindings.set(
        "noteLogged",
        Func::from(move |error: Exception| calls.borrow().record_logged_error(error)),
    )?;

    let calls = Rc::clone(shared_calls);
    let log = move |level: Text, parts: Vec<Text>| {
        calls.borrow_mut().log(
            &level.0,
            &parts.into_iter().map(|part| part.0).collect::<Vec<_>>(),
        );
    };
    bindings.set("log", Func::from(log))?;

    let calls = Rc::clone(shared_calls);
    let set_alarm = move |name: Text, is_on: bool| {
        calls.borrow_mut().output.send(&ToNode::Alarm {
            name: &name.0,
            is_on,
        })
    };
    bindings.set("alarm", Func::from(set_alarm))?;

    let calls = Rc::clone(shared_calls);
    let report_missing_secret = move |call_id: u64, name: Text| {
        calls.borrow_mut().output.send(&ToNode::MissingSecret {
            call: call_id,
            name: &name.0,
        })
    };
    bindings.set("missingSecret", Func::from(report_missing_secret))?;

    let calls = Rc::clone(shared_calls);
    let set_timer = move |delay_ms: f64| {
        calls
            .borrow_mut()
            .set_timer(Duration::try_from_secs_f64(delay_ms / 1000.0).unwrap_or_default())
    };
    bindings.set("setTimer", Func::from(set_timer))?;

    let calls = Rc::clone(shared_calls);
    bindings.set(
        "clearTimer",
        Func::from(move |timer_id: u64| calls.borrow_mut().clear_timer(timer_id)),
    )?;
    Ok(bindings)
}
