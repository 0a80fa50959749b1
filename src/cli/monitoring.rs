//! `ringfort refused` and `ringfort availability`.

use hyper::Method;
use serde_json::Value;

use crate::client::Client;
use crate::output;
use crate::output::Done;
use crate::tasks::{cell, print_table, text};
use ringfort_admin::access::refusals::table::RefusalView;
use ringfort_base::units::lasting;
use ringfort_diagnostics::availability::OutageView;

pub async fn refused(client: &Client, as_json: bool) -> Done {
    let answer = client.ask(Method::GET, "/v1/refused").await?;
    if as_json {
        output::json(&answer);
        return Ok(());
    }
    let row = |it: RefusalView| {
        let token = it.token_in_words();
        let state = if it.keeps_failing { "keeps failing" } else { "" }.to_owned();
        [it.code, token, text(it.bucket), it.count.to_string(), it.first, it.last, text(it.from), state]
    };
    let head = ["CODE", "TOKEN", "BUCKET", "COUNT", "FIRST", "LAST", "LAST FROM", "STATE"];
    print_table(answer.get("refused"), head, row, "no request was refused since the machines started")?;
    note_unanswered(&answer);
    Ok(())
}

pub async fn availability(client: &Client, as_json: bool) -> Done {
    let answer = client.ask(Method::GET, "/v1/availability").await?;
    if as_json {
        output::json(&answer);
        return Ok(());
    }
    let percent = answer.get("percent").and_then(Value::as_f64);
    let since = answer.get("since").and_then(Value::as_str);
    output::line(format_args!(
        "All data could be read and written {} % of the time since {}.",
        text(percent),
        cell(&text(since))
    ));
    let row = |it: OutageView| [it.at, lasting(it.seconds * 1000), it.cause];
    print_table(answer.get("outages"), ["OUTAGE AT", "FOR", "CAUSE"], row, "there was no outage")?;
    note_unanswered(&answer);
    Ok(())
}

pub(crate) fn note_unanswered(answer: &Value) {
    for silent in answer.get("unanswered").and_then(Value::as_array).into_iter().flatten() {
        let field = |name: &str| cell(&text(silent.get(name).and_then(Value::as_str)));
        output::note(format_args!("{} is left out: {}", field("machine"), field("why")));
    }
}
