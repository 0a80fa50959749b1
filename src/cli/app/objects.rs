//! `ringfort app call`, `wake` and `show`. Each acts on an object of the app (the JavaScript
//! program in the cluster). An object is an instance of one of the app's classes, with stored state
//! and a timer.

use clap::Args;
use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{Client, NodeResponse, escape};
use crate::output::{self, CommandResult, Failure};
use ringfort_api::app::objects::{MethodCall, MethodResult, ObjectName};
use ringfort_apps::objects::view::ObjectView;
use ringfort_net::client::full_body;

#[derive(Args, Debug, Clone)]
pub struct ObjectArguments {
    /// The class name in app.toml
    class: String,
    /// The object's id
    id: String,
}

#[derive(Args, Debug, Clone)]
pub struct CallArguments {
    #[command(flatten)]
    object: ObjectArguments,
    /// The method's name
    method: String,
    /// The method's argument as JSON, such as 7, '"text"' or '{"wh":7}'
    #[arg(allow_negative_numbers = true)]
    argument: Option<String>,
    /// An idempotency key; a repeated call with this key returns the first call's result, or is
    /// refused if its argument differs
    #[arg(long, value_name = "KEY")]
    once: Option<String>,
}

/// Prints a response. With `as_json`, prints the raw body instead of going through
/// `serde_json::Value`. An object's state may be nested too deeply for that type, or contain
/// strings that `serde_json` rejects.
async fn print_response<T: DeserializeOwned>(
    response: NodeResponse,
    as_json: bool,
    print_text: impl FnOnce(T),
) -> CommandResult {
    let bytes = response.bytes().await?;
    let parsed = output::parse_body(&bytes)?;

    if as_json {
        output::line(String::from_utf8_lossy(&bytes))
    } else {
        print_text(parsed)
    }
    Ok(())
}

async fn post_and_print(
    client: &Client,
    path: &str,
    request: &impl Serialize,
    as_json: bool,
) -> CommandResult {
    let body = full_body(serde_json::to_vec(request).unwrap_or_default());
    let response = client
        .send(
            Method::POST,
            path,
            &[("content-type", "application/json")],
            body,
        )
        .await?;
    print_response(response, as_json, |MethodResult { result }| {
        output::line(result)
    })
    .await
}

pub(super) async fn call(
    client: &Client,
    CallArguments {
        object,
        method,
        argument,
        once: idempotency_key,
    }: CallArguments,
    as_json: bool,
) -> CommandResult {
    let to_failure = |error| {
        Failure::usage(format!(
            r#"the argument is no JSON ({error}); write a text as '"text"'"#
        ))
    };
    let argument = argument
        .as_deref()
        .map(serde_json::from_str)
        .transpose()
        .map_err(to_failure)?;

    let call = MethodCall {
        class: object.class,
        id: object.id,
        method,
        argument,
        idempotency_key,
    };
    post_and_print(client, "/v1/app/call", &call, as_json).await
}

pub(super) async fn wake(
    client: &Client,
    ObjectArguments { class, id }: ObjectArguments,
    as_json: bool,
) -> CommandResult {
    post_and_print(client, "/v1/app/wake", &ObjectName { class, id }, as_json).await
}

pub(super) async fn show(
    client: &Client,
    ObjectArguments { class, id }: &ObjectArguments,
    as_json: bool,
) -> CommandResult {
    let path = format!(
        "/v1/app/object?class={}&id={}",
        escape(class.as_bytes()),
        escape(id.as_bytes())
    );
    let response = client.send_get(&path).await?;
    print_response(response, as_json, print_object).await
}

fn print_object(object: ObjectView) {
    let state = object.state.as_ref().map_or("none", |json| json.get());
    let fields = [
        ("state", Some(state.to_owned())),
        (
            "format",
            object.state.is_some().then(|| object.format.to_string()),
        ),
        (
            "timer",
            Some(object.wake_at.unwrap_or_else(|| "none".to_owned())),
        ),
        ("next try", object.next_try),
        (
            "undelivered puts",
            (object.undelivered_puts > 0).then(|| object.undelivered_puts.to_string()),
        ),
        (
            "alarms",
            (!object.alarms.is_empty()).then(|| object.alarms.join(", ")),
        ),
        (
            "last failure",
            object
                .last_failure
                .map(|failure| format!("{}: {}", failure.at, failure.error)),
        ),
    ];
    let rows: Vec<_> = fields
        .into_iter()
        .filter_map(|(name, value)| Some(vec![name.to_owned(), value?]))
        .collect();
    output::table(&rows);

    for unresponsive_machine in &object.unanswered {
        output::note(format_args!(
            "{} is left out: {}",
            unresponsive_machine.machine, unresponsive_machine.why
        ));
    }
}
