//! The native functions that the prelude calls; `prelude/globals.d.ts` describes them. They must not run JavaScript
//! while they borrow [`Calls`], because a nested borrow would panic.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use rquickjs::function::Func;
use rquickjs::{Coerced, Ctx, Error, FromJs, Object, Result, TypedArray, Value};

use crate::calls::{Calls, Exception};
use crate::heap;
use crate::wire::{
    self, BODY_BYTES_MAX, Content, HEAD_BYTES_MAX, NESTED_REQUESTS_MAX, TEXT_BYTES_MAX, ThrownError, ToNode,
};

mod crypto;
mod intl;
mod web;

/// A JavaScript string in which U+FFFD replaces each lone surrogate.
struct Text(String);

impl<'js> FromJs<'js> for Text {
    fn from_js(ctx: &Ctx<'js>, value: Value<'js>) -> Result<Self> {
        let encoded = Coerced::<rquickjs::String>::from_js(ctx, value)?.0.to_cstring()?;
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

/// A `Uint8Array`, or a string in UTF-8.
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
    Exception { thrown: ThrownError { message: error.to_string(), ..ThrownError::default() }, excused_status: None }
}

/// Extracts the class, message and stack of a thrown value. An app can throw any value, and its getters can throw
/// again.
pub(crate) fn exception_from_value<'js>(value: &Value<'js>) -> Exception {
    let ctx = value.ctx();
    let member =
        |name: &str| value.as_object()?.get::<_, Option<Value<'js>>>(name).inspect_err(|_| drop(ctx.catch())).ok()?;
    let text = |value: Option<Value<'js>>| {
        let text = value.and_then(|value| Text::from_js(ctx, value).inspect_err(|_| drop(ctx.catch())).ok());
        text.map(|text| wire::truncate(&text.0, TEXT_BYTES_MAX).to_owned()).unwrap_or_default()
    };

    let message = text(member("message").or_else(|| Some(value.clone())));
    let thrown = ThrownError { class: text(member("name")), message, stack: text(member("stack")), export: None };

    let status = (thrown.class == "RingfortError").then(|| member("status")?.as_int()?.try_into().ok()).flatten();
    // `method_failed` is not blamed on this call either, because the method's own process has already reported that
    // failure.
    let is_excused = |status: &u16| [429, 503, 504, 507].contains(status) || text(member("code")) == "method_failed";
    Exception { thrown, excused_status: status.filter(is_excused) }
}

/// Combines headers and body, or throws a `RangeError` if they are too large. `line_bytes` is the length of a request's
/// method and path.
fn checked_content<'c>(ctx: &Ctx<'_>, line_bytes: usize, headers: &'c Text, body: &'c Bytes) -> Result<Content<'c>> {
    if line_bytes + headers.0.len() > HEAD_BYTES_MAX || body.0.len() > BODY_BYTES_MAX {
        return Err(rquickjs::Exception::throw_range(ctx, wire::TOO_LARGE_MESSAGE));
    }
    Ok(Content { headers: &headers.0, body: &body.0 })
}

/// Creates the JavaScript object that holds all native functions.
pub(crate) fn create_bindings<'js>(ctx: &Ctx<'js>, shared: &Rc<RefCell<Calls>>) -> Result<Object<'js>> {
    let native = web::create_bindings(ctx)?;
    crypto::add_to(&native)?;
    intl::add_to(&native)?;
    native.set("makeUndetectable", Func::from(heap::make_undetectable))?;

    native.set("requestsMax", NESTED_REQUESTS_MAX.to_vec())?;
    let calls = Rc::clone(shared);
    native.set("senderOf", Func::from(move |call: u64| calls.borrow().sender_of(call)))?;

    let calls = Rc::clone(shared);
    let respond = move |ctx: Ctx<'js>, call: u64, status: u16, headers: Text, body: Bytes| {
        checked_content(&ctx, 0, &headers, &body).map(|content| calls.borrow_mut().respond(call, status, content))
    };
    native.set("respond", Func::from(respond))?;

    let calls = Rc::clone(shared);
    let request =
        move |ctx: Ctx<'js>, request: u64, call: u64, method: Text, path: Text, headers: Text, body: Bytes| {
            let content = checked_content(&ctx, method.0.len() + path.0.len(), &headers, &body);
            content.map(|content| calls.borrow_mut().send_request(request, call, (&method.0, &path.0), content))
        };
    native.set("request", Func::from(request))?;

    let calls = Rc::clone(shared);
    native.set("fail", Func::from(move |call: u64, error: Exception| calls.borrow_mut().fail(call, error)))?;
    let calls = Rc::clone(shared);
    native.set("noteUnhandled", Func::from(move |error: Exception| calls.borrow_mut().report_unhandled(error)))?;
    let calls = Rc::clone(shared);
    native.set("noteLogged", Func::from(move |error: Exception| calls.borrow().record_logged_error(error)))?;

    let calls = Rc::clone(shared);
    let log = move |level: Text, parts: Vec<Text>| {
        calls.borrow_mut().log(&level.0, &parts.into_iter().map(|part| part.0).collect::<Vec<_>>());
    };
    native.set("log", Func::from(log))?;

    let calls = Rc::clone(shared);
    let alarm = move |name: Text, is_on: bool| calls.borrow_mut().output.send(&ToNode::Alarm { name: &name.0, is_on });
    native.set("alarm", Func::from(alarm))?;

    let calls = Rc::clone(shared);
    let missing_secret =
        move |call: u64, name: Text| calls.borrow_mut().output.send(&ToNode::MissingSecret { call, name: &name.0 });
    native.set("missingSecret", Func::from(missing_secret))?;

    let calls = Rc::clone(shared);
    let set_timer =
        move |ms: f64| calls.borrow_mut().set_timer(Duration::try_from_secs_f64(ms / 1000.0).unwrap_or_default());
    native.set("setTimer", Func::from(set_timer))?;
    let calls = Rc::clone(shared);
    native.set("clearTimer", Func::from(move |id: u64| calls.borrow_mut().clear_timer(id)))?;
    Ok(native)
}
