//! `/`: whether all is well with the cluster, in one view; live where script runs. No page looks at data: machines tell what
//! they do and hold.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_admin::update::view::RolloutView;
use ringfort_diagnostics::availability::AvailabilityView;

use crate::alarms::{AlarmView, Harm};
use crate::chart::{Chart, Unit};
use crate::members::Light;
use crate::overview::charts::Slots;
use crate::page::{Answer, Page, Refused, Section, Visit};
use crate::{alarms, members, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::time::WallTime;
use ringfort_base::{sort, units};
use ringfort_cluster::members::{FiguresView, MemberView};
use ringfort_cluster::ring::Copies;
use ringfort_diagnostics::activity::Activity;
use ringfort_diagnostics::series::{Forecast, OperationSample, Range};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::telemetry::OPERATIONS;

mod charts;

/// Names and colours of the operations, in the order of [`OPERATIONS`].
const NAMES: [(&str, &str); OPERATIONS.len()] =
    [("Reads", "c1"), ("Writes", "c2"), ("Deletes", "c3"), ("Lists", "c4"), ("Batches", "c5"), ("Other", "c6")];

/// Machines with a tile; those that need a look come first.
const TILES_MAX: usize = 12;

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    page: Page,
    range: Range,
    /// Not live: it has a field to type in.
    steps: Option<FirstSteps>,
    view: View,
}

/// What changes while somebody watches.
#[derive(Template)]
#[template(path = "overview.html", block = "live")]
pub struct Live {
    view: View,
}

struct View {
    at: String,
    verdict: Verdict,
    alarms: Vec<AlarmView>,
    /// Lasting changes of what clients get.
    changes: Vec<String>,
    availability: AvailabilityView,
    /// An update that has begun and is not finished.
    update: Option<RolloutView>,
    /// Devices on other machines do not reach this one.
    loopback_only: bool,
    /// Where no machine may fail: what to do about that, and where.
    weak: Option<(String, String)>,
    /// Whether there is one machine only.
    is_one: bool,
    tiles: Vec<Tile>,
    more_machines: usize,
    totals: Totals,
    rows: Vec<Row>,
    charts: Vec<Chart>,
}

/// How the cluster is, in one or two sentences.
struct Verdict {
    kind: &'static str,
    sentence: String,
}

/// One machine.
struct Tile {
    id: u64,
    name: String,
    /// The one that is asked.
    me: bool,
    state: Light,
    since: String,
    needs_a_look: bool,
    release: String,
    figures: Option<FiguresView>,
}

/// Stands where nothing was measured.
const NONE: &str = "–";

/// All machines together.
struct Totals {
    requests: String,
    /// How fast reads and writes were; empty where there were none.
    latency: String,
    keys: String,
    stored: String,
    /// Parts of 100 of all copies that are there and complete, and why not all are.
    copies_percent: u64,
    copies: String,
    /// When the disk of this machine is full, where that can be said.
    forecast: String,
}

/// One operation over the last minute.
struct Row {
    name: &'static str,
    class: &'static str,
    rate: String,
    p50: String,
    p99: String,
    failed: u32,
}

/// What a new cluster needs; gone when it has it.
struct FirstSteps {
    /// The first bucket.
    bucket: Option<String>,
    has_token: bool,
    has_data: bool,
    /// The pages where backups and alarm mail are set up, each with whether that is done.
    guards: [(&'static str, &'static str, bool); 2],
    machines: usize,
    /// A command that writes a value, once there are a bucket and a token.
    command: String,
}

impl FirstSteps {
    fn is_in_use(&self) -> bool {
        self.bucket.is_some() && self.has_token && self.has_data
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let range = range(&Query::parse(&uri, &["range"])?)?;
    let may = visit.caller.may(Need::Admin);
    let live = format!("/live?view=overview&range={}", range.name());
    let page = Page { live, ..Page::new(&node, &visit, Section::Overview, "Overview") };
    let steps = if may { first_steps(&node).await } else { None };
    page::render(&Overview { page, range, steps, view: view(&node, range).await })
}

/// What changes while somebody watches, as it is now.
pub async fn live(node: &Node, range: Range) -> Live {
    Live { view: view(node, range).await }
}

/// How far back to look, by one of the names of [`Range`].
pub fn range(query: &Query) -> Result<Range, Refused> {
    let Some(name) = query.text("range")? else { return Ok(Range::Fine) };
    let known = Range::ALL.into_iter().find(|range| range.name() == name);
    known.ok_or_else(|| {
        let names = Range::ALL.map(Range::name).join(", ");
        Refused(Problem::bad_request("bad_parameter", format!("`range` is one of {names}")))
    })
}

async fn view(node: &Node, range: Range) -> View {
    let activity = node.activities.recent(range).await;
    let names = node.control.node_names();
    let mut alarms = node.alarms.list();
    let availability = node.availability.recent_view().await;
    if alarms.iter().any(|alarm| alarm.code.is_of_use() || alarm.code.is_shared()) {
        alarms = node.alarms.list_with_causes().await;
    }
    let alarms = alarms::of(&alarms, &names);
    let changes = node.trends.headlines().await;
    let verdict = verdict(node, &alarms, &changes);
    let slots = Slots::of(&activity, range, WallTime::now().as_millis());
    let survives = node.ring.survives();
    let rows: Vec<Row> = NAMES.iter().enumerate().map(|(index, name)| row(*name, &activity, index)).collect();
    let mut tiles: Vec<Tile> =
        node.membership.list().into_iter().map(|member| tile(node.cluster.who.node, member)).collect();
    let machines = tiles.len();
    sort::by_key(&mut tiles, |tile| !tile.needs_a_look);
    tiles.truncate(TILES_MAX);
    View {
        at: WallTime::now().rfc3339(),
        verdict,
        changes,
        alarms,
        availability,
        update: node.updates.view().update.filter(|update| !update.is_preview && update.state != "finished"),
        loopback_only: node.addresses.is_loopback_only(),
        weak: (survives.machines == 0).then(|| (show::sentence(&survives.next), survives.page)),
        is_one: machines == 1,
        more_machines: machines - tiles.len(),
        tiles,
        totals: totals(node, &activity, &rows),
        rows,
        charts: slots.charts(&activity, &names),
    }
}

fn verdict(node: &Node, alarms: &[AlarmView], changes: &[String]) -> Verdict {
    let harm = match alarms.iter().map(|alarm| alarm.harm).min() {
        Some(Harm::Now) => "Act now.",
        Some(Harm::Some) => "Some requests may be slow or refused.",
        Some(Harm::None) | None => "Everything still works.",
    };
    let kind = alarms.iter().map(|alarm| alarm.kind).min().unwrap_or("ok");
    let sentence = match alarms {
        _ if node.stopping.has_begun() => "This machine is stopping: it finishes what it has begun.".to_owned(),
        [] if changes.is_empty() => "All is well.".to_owned(),
        [] => "No alarm is raised.".to_owned(),
        [one] => format!("{}. {harm}", one.summary),
        several => format!("{} things need attention. {harm}", several.len()),
    };
    Verdict { kind: if node.stopping.has_begun() { "warn" } else { kind }, sentence }
}

fn tile(me: NodeId, member: MemberView) -> Tile {
    let state = members::state(&member);
    let serving = members::serving(&member);
    // Where it is there, what it does for devices says more.
    let state = if state.kind == "ok" && serving.kind != "ok" && !serving.kind.is_empty() { serving } else { state };
    Tile {
        id: member.id.0,
        me: member.id == me,
        needs_a_look: !matches!(state.kind, "ok" | "") || member.figures.as_ref().is_some_and(members::is_low),
        figures: member.figures.filter(|_| matches!(member.state.as_str(), "up" | "suspect")),
        name: member.name,
        state,
        since: member.since,
        release: member.release,
    }
}

fn totals(node: &Node, activity: &Activity, rows: &[Row]) -> Totals {
    let mut keys = 0;
    let mut bytes = 0;
    let buckets = node.control.buckets();
    for size in buckets.iter().filter_map(|(_, bucket)| activity.sizes.get(&bucket.id)) {
        (keys, bytes) = (keys + size.keys, bytes + size.bytes);
    }
    let about = if activity.uncounted > 0 { "counting, so far " } else { "" };
    let Copies { wanted, there, each } = node.ring.copies();
    let to_go = node.ring.view().transfers.iter().filter_map(|transfer| transfer.eta_s).max();
    let copies = match (there == wanted, to_go) {
        (true, _) if each == 1 => "One copy of everything, on one machine".to_owned(),
        (true, _) => format!("{each} copies of everything, on different machines"),
        (false, Some(seconds)) => format!("Being copied, about {} to go", units::duration(seconds)),
        (false, None) => "The rest are on machines that are down or still comparing".to_owned(),
    };
    let all: f64 = activity
        .machines
        .values()
        .filter_map(|machine| machine.minute)
        .map(|minute| minute.per_second(minute.operations.iter().map(|operation| u64::from(operation.count)).sum()))
        .sum();
    let named = rows.iter().zip(["reads", "writes"]).filter(|(row, _)| row.p99 != NONE);
    let latency: Vec<String> = named.map(|(row, name)| format!("{name} within {}", row.p99)).collect();
    Totals {
        requests: Unit::PerSecond.words(all),
        latency: if latency.is_empty() { String::new() } else { format!("99 % of {}", latency.join(", ")) },
        keys: format!("{about}{}", units::count(keys)),
        stored: units::size(bytes),
        copies_percent: (there as u64 * 100).checked_div(wanted as u64).unwrap_or(100),
        copies,
        forecast: forecast(&node.sampler.history(Range::Fine).forecast),
    }
}

fn row((name, class): (&'static str, &'static str), activity: &Activity, index: usize) -> Row {
    let mut all = OperationSample::default();
    let mut rate = 0.0;
    for minute in activity.machines.values().filter_map(|machine| machine.minute) {
        let operation = minute.operations.get(index).copied().unwrap_or_default();
        rate += minute.per_second(operation.count.into());
        all = all.and(&operation);
    }
    let latency = |us: Option<u32>| us.map_or_else(|| NONE.to_owned(), |us| units::latency(u64::from(us)));
    let rate = Unit::PerSecond.words(rate);
    Row { name, class, rate, p50: latency(all.p50_us), p99: latency(all.p99_us), failed: all.failed }
}

fn forecast(forecast: &Forecast) -> String {
    match forecast {
        Forecast::TooEarly { .. } | Forecast::Steady { .. } => String::new(),
        Forecast::In { seconds, .. } => {
            format!("At this rate this machine's disk is full in {}.", units::duration(seconds))
        }
        Forecast::Reached => "This machine's disk is full: new data is refused.".to_owned(),
    }
}

/// A command that writes a value into the first bucket.
fn first_command(node: &Node) -> String {
    let buckets = node.control.buckets();
    let bucket = buckets.first().map_or("BUCKET", |(name, _)| name);
    command(node, "-X PUT -d 'hello' ", &format!("{bucket}/first"))
}

/// What a device would send, about a place in the data.
#[must_use]
pub fn command(node: &Node, what: &str, place: &str) -> String {
    let url = node.addresses.first_to_open().unwrap_or_default();
    // No device knows the authority of a new cluster.
    let ca = if url.starts_with("https:") { " --cacert ringfort-ca.pem" } else { "" };
    let bucket = node.control.local_bucket(place.split(['/', '?']).next().unwrap_or_default());
    let api = if bucket.is_ok_and(|bucket| bucket.definition.kind == Kind::File) { "files" } else { "kv" };
    format!("curl{ca} {what}-H \"Authorization: Bearer $RINGFORT_TOKEN\" '{url}/v1/{api}/{place}'")
}

async fn first_steps(node: &Node) -> Option<FirstSteps> {
    let bucket = node.control.buckets().first().map(|(name, _)| name.to_string());
    let has_token = !node.access.tokens().is_empty();
    let has_data = node.activities.recent(Range::Fine).await.sizes.values().any(|size| size.keys > 0);
    let settings = node.configuration.now();
    let has_mail = settings.mail.as_ref().is_some_and(|mail| !mail.to.is_empty());
    let guards = [
        ("/settings/backups", "automatic backups", settings.backups.is_some()),
        ("/settings/mail", "alarm mail", has_mail),
    ];
    let steps = FirstSteps {
        bucket,
        has_token,
        has_data,
        guards,
        machines: node.membership.list().len(),
        command: first_command(node),
    };
    (!steps.is_in_use() || guards.iter().any(|(.., is_set)| !is_set)).then_some(steps)
}
