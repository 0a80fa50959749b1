//! `status` and `version`.

use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};

use crate::client::{Client, Target};
use crate::output;
use crate::output::Done;
use crate::place::RunArguments;
use ringfort_base::listen::EVERYWHERE;
use ringfort_base::units::lasting;
use ringfort_base::{release, time, units};
use ringfort_cluster::members::state_for_people;
use ringfort_proto::diagnostics::alarm::code::Code;
use ringfort_proto::diagnostics::logline::text;
use ringfort_runtime::program::{COMMIT, LINKED, TARGET};

/// `version` must answer also when the service hangs.
const VERSION_PATIENCE: Duration = Duration::from_secs(2);

/// Runs `ringfort status`: the cluster on one screen, with `verbose` every alarm in full.
pub async fn status(client: &Client, as_json: bool, verbose: bool) -> Done {
    let status = client.ask(Method::GET, "/v1/status").await?;
    if as_json {
        output::json(&status);
        return Ok(());
    }
    let machines = client.ask(Method::GET, "/v1/members").await?;
    // Where the others cannot be asked, what this one says is all there is.
    let all = client.ask(Method::GET, "/v1/alarms").await.unwrap_or_default();
    let told: Vec<&Value> = match list(&all, "/alarms").filter_map(|told| told.get("alarm")).collect::<Vec<_>>() {
        told if told.is_empty() => list(&status, "/alarms").collect(),
        told => told,
    };
    let name = |node: &Value| {
        let mut all = list(&machines, "/members");
        let found = all.find(|machine| machine.get("id") == Some(node)).map(|machine| word(machine, "/name"));
        found.unwrap_or_else(|| format!("machine {node}"))
    };
    if told.is_empty() {
        output::line("All is well.");
    }
    let of_alarms: Vec<Value> = told.iter().filter_map(|alarm| alarm.get("node").cloned()).collect();
    for alarm in told {
        show_alarm(alarm, &name, verbose);
    }
    for (node, why) in all.pointer("/unanswered").and_then(Value::as_object).into_iter().flatten() {
        let node = node.parse::<u64>().map_or(Value::Null, Value::from);
        if !of_alarms.contains(&node) {
            output::line(format_args!("{} does not answer: {}.", name(&node), why.as_str().unwrap_or_default()));
        }
    }
    output::line("");
    output::table(&table(&machines, status.get("node")));
    output::line("");
    show_rest(&status);
    Ok(())
}

/// What follows from another one is in its sentence.
fn show_alarm(alarm: &Value, name: &impl Fn(&Value) -> String, verbose: bool) {
    if !verbose && !word(alarm, "/follows_from").is_empty() {
        return;
    }
    let node = alarm.get("node").filter(|node| !node.is_null()).map(name);
    let code = Code::named(&word(alarm, "/code"));
    let summary = code.map_or_else(|| word(alarm, "/cause"), |code| code.summary(node.as_deref()));
    let severity = word(alarm, "/severity").to_uppercase();
    output::line(format_args!("{severity}: {summary}, for {}.", ago(alarm, "/since")));
    if verbose {
        output::line(format_args!("  {}", text::with_names(&word(alarm, "/cause"))));
    }
    output::line(format_args!("  {}", text::with_names(&word(alarm, "/to_do"))));
}

/// `asked` is the machine that answers. It knows its own uptime, but of the others only when it noticed their state.
fn table(machines: &Value, asked: Option<&Value>) -> Vec<Vec<String>> {
    let head = ["MACHINE", "STATE", "REQUESTS", "LOAD", "DISK FREE", "RELEASE"].map(str::to_owned).to_vec();
    let row = |machine: &Value| {
        let is_there = matches!(word(machine, "/state").as_str(), "up" | "suspect");
        let figure = |at: &str| machine.pointer(at).and_then(Value::as_u64).filter(|_| is_there);
        let dash = |figure: Option<String>| figure.unwrap_or_else(|| "-".to_owned());
        let serving = match word(machine, "/serving").as_str() {
            "yes" => String::new(),
            _ if !is_there => String::new(),
            other => format!(", {other}"),
        };
        let state = word(machine, "/state");
        let age = ago(machine, "/since");
        let lasts = if machine.get("id") == asked { format!("for {age}") } else { format!("(noticed {age} ago)") };
        vec![
            word(machine, "/name"),
            format!("{} {lasts}{serving}", state_for_people(&state)),
            dash(figure("/figures/requests_per_s").map(|rate| format!("{rate}/s"))),
            dash(figure("/figures/load").map(|load| format!("{load} %"))),
            dash(figure("/figures/disk_free").map(units::size)),
            word(machine, "/release"),
        ]
    };
    std::iter::once(head).chain(list(machines, "/members").map(row)).collect()
}

fn show_rest(status: &Value) {
    let next = word(status, "/survives/next");
    match status.pointer("/survives/machines").and_then(Value::as_u64) {
        Some(1) => output::line("If any one machine fails, nothing is lost."),
        Some(0) | None => output::line(format_args!(
            "The cluster cannot do without any of its machines now. To change that: {}.",
            text::with_names(&next)
        )),
        Some(more) => output::line(format_args!("If any {more} machines fail, nothing is lost.")),
    }
    let addresses: Vec<&str> = list(status, "/addresses").filter_map(Value::as_str).collect();
    let buckets = match status.pointer("/buckets").and_then(Value::as_u64) {
        Some(0) => "There is no bucket yet.".to_owned(),
        Some(1) => "There is 1 bucket.".to_owned(),
        count => format!("There are {} buckets.", count.unwrap_or(0)),
    };
    output::line(format_args!("{buckets} Devices and browsers connect to {}", addresses.join(", ")));
    if status.get("loopback_only") == Some(&Value::Bool(true)) {
        output::line(format_args!(
            "Only programs on this machine reach it: `--listen {EVERYWHERE}` opens it to others."
        ));
    }
}

fn word(document: &Value, at: &str) -> String {
    document.pointer(at).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn ago(document: &Value, at: &str) -> String {
    let since_ms = time::parse_rfc3339(&word(document, at)).unwrap_or_default();
    lasting(time::wall_ms().saturating_sub(since_ms))
}

fn list<'v>(value: &'v Value, at: &str) -> impl Iterator<Item = &'v Value> {
    value.pointer(at).and_then(Value::as_array).into_iter().flatten()
}

/// The release of the service on this machine. After an update it is not that of the installed program.
async fn running_release() -> Option<String> {
    let client = Client::new(Target::Socket(RunArguments::default().load().ok()?.control_socket()), None);
    let seen = tokio::time::timeout(VERSION_PATIENCE, client.ask(Method::GET, "/v1/rescue")).await.ok()?.ok()?;
    Some(seen.get("release")?.as_str()?.to_owned())
}

/// Runs `ringfort version`.
pub async fn version(as_json: bool) {
    let running = running_release().await;
    if as_json {
        let own = release::own();
        output::json(
            &json!({ "release": own, "running": running, "commit": COMMIT, "linked": LINKED, "target": TARGET }),
        );
    } else {
        let linked =
            if LINKED == "static" { "" } else { ", linked dynamically: it runs only on systems like this one" };
        output::line(format_args!("ringfort {} ({COMMIT}){linked}", release::own()));
        if let Some(running) = running.filter(|running| running != release::own()) {
            output::line(format_args!("the service on this machine runs {running}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use ringfort_base::time;

    /// The column STATE, as machine 1 shows itself and a second machine.
    fn states(second: &str) -> Vec<String> {
        let since = time::rfc3339(time::wall_ms() - 59_000);
        let machine = |id: u64, state: &str| json!({ "id": id, "state": state, "serving": "yes", "since": since });
        let machines = json!({ "members": [machine(1, "up"), machine(2, second)] });
        super::table(&machines, Some(&json!(1))).iter().skip(1).map(|row| row[1].clone()).collect()
    }

    #[test]
    fn only_the_machine_that_answers_is_shown_with_an_uptime() {
        let states = states("up");
        assert!(states[0].starts_with("up for "), "{states:?}");
        assert!(states[1].starts_with("up (noticed ") && states[1].ends_with(" ago)"), "{states:?}");
    }

    #[test]
    fn a_machine_that_announced_its_stop_is_shown_as_stopped() {
        for state in ["leaving", "gone"] {
            assert!(states(state)[1].starts_with("stopped "), "{:?}", states(state));
        }
    }
}
