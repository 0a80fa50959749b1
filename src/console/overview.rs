//! `/`: the health of the cluster, with its traffic, app, devices and machines. The page reads only
//! counters, and no stored data.

use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_admin::update::view::RolloutState;
use ringfort_admin::update::view::RolloutView;
use ringfort_diagnostics::history::availability::AvailabilityView;

use crate::alarms::AlarmView;
use crate::curves::{ChartBuilder, Charts};
use crate::machine_charts::{self, TimeSlots};
use crate::members::{StatusIndicator, Tone};
use crate::overview::workload::Workload;
use crate::page::{HandlerResult, Page, Refused, RequestContext, Section};
use crate::{alarms, members, page, show};
use ringfort_base::id::NodeId;
use ringfort_base::time::WallTime;
use ringfort_base::{sort, units};
use ringfort_cluster::members::{FiguresView, MemberView};
use ringfort_cluster::ring::ReplicaCounts;
use ringfort_diagnostics::activity::Activity;
use ringfort_diagnostics::history::series::{Forecast, Range};
use ringfort_diagnostics::verdict::{self, Verdict};
use ringfort_features::fleets::last_seen::DeviceCounts;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_hub::view::PendingDecisions;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::resource::ResourceKind;

mod workload;

/// The most machines that get a tile. Those that need attention come first.
const TILES_MAX: usize = 12;
/// How many causes of the cluster's health status are shown under the summary. More would push the
/// machines off the first screen, and a link leads to the rest.
const CAUSES_SHOWN: usize = 1;
/// How long to wait for the machines' device counts. It is short, so that a frozen machine does not
/// delay the page that reports the problem.
const DEVICE_COUNT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    page: Page,
    range: Range,
    steps: Option<SetupChecklist>,
    view: OverviewView,
}

struct OverviewView {
    /// The software vendor's pending request for a support bundle, and its offers of new versions.
    vendor_pending: PendingDecisions,
    /// The cluster's overall health, with its causes.
    verdict: Verdict,
    alarms: Vec<AlarmView>,
    /// Whether requests are refused because too few machines are up. The page then hides
    /// `verdict.causes`, because the alarms explain more.
    lacks_quorum: bool,
    /// Whether the app has raised an alarm on any of its objects.
    has_alarmed_objects: bool,
    workload: Workload,
    devices: DeviceCounts,
    may_read_data: bool,
    availability: AvailabilityView,
    /// A software update that has begun and is not finished.
    update: Option<RolloutView>,
    /// Whether this machine listens on loopback addresses only.
    loopback_only: bool,
    /// If the cluster cannot survive a machine failure: the advice on what to do, and the path of
    /// the page on which to do it.
    redundancy_advice: Option<(String, String)>,
    is_single_machine: bool,
    /// A bucket that keeps only one copy.
    unreplicated_bucket: Option<String>,
    tiles: Vec<MachineTile>,
    hidden_machine_count: usize,
    totals: Totals,
    /// A note that the charts lack the counts of machines that have left.
    departed_note: Option<String>,
    charts: Charts,
}

impl OverviewPage {
    /// Whether the setup checklist is shown at the top of the page. That is the case while the
    /// cluster is not yet in use and has no alarm.
    fn shows_steps_first(&self) -> bool {
        self.view.alarms.is_empty() && self.steps.as_ref().is_some_and(|steps| !steps.is_in_use())
    }
}

impl OverviewView {
    fn health_css_class(&self) -> &'static str {
        match self.verdict.state {
            verdict::ClusterHealth::Ok => "ok",
            verdict::ClusterHealth::Notice => "info",
            verdict::ClusterHealth::Degraded => "warn",
            verdict::ClusterHealth::Failing => "bad",
        }
    }
}

/// The summary of one machine on the overview.
struct MachineTile {
    id: u64,
    name: String,
    /// Whether this is the machine that serves the page.
    is_local: bool,
    state: StatusIndicator,
    since: String,
    needs_attention: bool,
    release: String,
    figures: Option<FiguresView>,
}

/// The totals of the whole cluster.
struct Totals {
    /// The formatted number of keys.
    keys: String,
    /// The formatted size of the stored data.
    stored: String,
    /// The percentage of all partition replicas that are available and complete.
    copies_percent: u64,
    /// A description of the replicas, with the reason if some are missing.
    copies: String,
    /// A sentence on when this machine's disk will be full, or empty if there is no forecast.
    forecast: String,
}

/// The setup checklist of a new cluster. It is hidden once the cluster is in use and has backups
/// and alarm mail.
struct SetupChecklist {
    /// The name of the first bucket, if there is one.
    bucket: Option<String>,
    has_token: bool,
    has_data: bool,
    /// For backups and for alarm mail: the path of the settings page, the label, and whether the
    /// feature is set up.
    safeguards: [(&'static str, &'static str, bool); 2],
    machine_count: usize,
    /// An example command that writes a value. It works once a bucket and a token exist.
    command: String,
}

impl SetupChecklist {
    fn is_in_use(&self) -> bool {
        self.bucket.is_some() && self.has_token && self.has_data
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let range = parse_range(&Query::parse(&uri, &["range"])?)?;
    let is_admin = context.caller.may(Need::Admin);
    let page = Page::live(&node, &context, Section::Overview, "Overview");
    let steps = if is_admin {
        setup_checklist(&node).await
    } else {
        None
    };

    page::render(&OverviewPage {
        page,
        range,
        steps,
        view: view(&node, range, context.caller.may(Need::ReadData)).await,
    })
}

/// Parses the parameter `range`, which selects the period of the charts.
pub fn parse_range(query: &Query) -> Result<Range, Refused> {
    let Some(name) = query.text("range")? else {
        return Ok(Range::FifteenMinutes);
    };

    let range = Range::ALL.into_iter().find(|range| range.name() == name);
    range.ok_or_else(|| {
        let names = Range::ALL.map(Range::name).join(", ");
        Refused(Problem::bad_parameter(format!("`range` is one of {names}")))
    })
}

async fn view(node: &Node, range: Range, may_read_data: bool) -> OverviewView {
    let (activity, availability, alarms, trends_snapshot, devices) = tokio::join!(
        node.activities.recent(range),
        node.availability.recent_view(),
        node.alarms.list_for_verdict(),
        node.trends.snapshot(),
        node.fleets
            .last_seen
            .count_devices(None, DEVICE_COUNT_TIMEOUT),
    );
    let names = node.control.node_names();

    let mut verdict = node
        .health_verdicts
        .evaluate(trends_snapshot.as_deref(), &alarms);
    if node.stopping.has_begun() {
        verdict.state = verdict::ClusterHealth::Degraded;
        "This machine takes no new requests, because it is stopping.".clone_into(&mut verdict.text);
    }

    let lacks_quorum = alarms.iter().any(|alarm| alarm.code == Code::NoQuorum);
    let has_alarmed_objects = alarms.iter().any(|alarm| {
        alarm.code == Code::AppAlarm
            && alarm
                .facts
                .resources
                .iter()
                .any(|resource| resource.kind == ResourceKind::Class)
    });

    let mut time_series = ChartBuilder::new(trends_snapshot, range);
    time_series.marks = machine_charts::event_markers(&activity);
    let mut machine_charts =
        TimeSlots::of(&activity, range, WallTime::now().as_millis()).charts(&activity, &names);
    // The workload charts already show the request rate, with a separate line for the app's calls.
    machine_charts.retain(|chart| chart.id != "chart-rate");

    let fault_tolerance = node.ring.fault_tolerance();
    let mut tiles: Vec<MachineTile> = node
        .membership
        .list()
        .into_iter()
        .map(|member| tile(node.cluster.identity.node, member))
        .collect();
    let machine_count = tiles.len();
    sort::by_key(&mut tiles, |tile| !tile.needs_attention);
    tiles.truncate(TILES_MAX);

    OverviewView {
        vendor_pending: node.vendor_hub.pending_decisions(),
        verdict,
        workload: Workload::of(node, &time_series),
        devices,
        may_read_data,
        alarms: alarms::views_of_machine(&alarms, &names),
        lacks_quorum,
        has_alarmed_objects,
        availability,
        update: node
            .updates
            .view()
            .update
            .filter(|update| !update.is_preview && update.state != RolloutState::Finished),
        loopback_only: node.addresses.is_loopback_only(),
        redundancy_advice: (fault_tolerance.machines == 0 && !lacks_quorum)
            .then(|| (show::sentence(&fault_tolerance.next), fault_tolerance.page)),
        is_single_machine: machine_count == 1,
        unreplicated_bucket: node
            .ring
            .bucket_with_fewest_copies()
            .and_then(|(name, copy_count)| (copy_count == 1).then_some(name)),
        hidden_machine_count: machine_count - tiles.len(),
        tiles,
        totals: totals(node, &activity),
        departed_note: members::removed_machines_note(node, "share of these curves"),
        charts: Charts {
            charts: machine_charts,
            is_missing: false,
        },
    }
}

fn tile(local_id: NodeId, member: MemberView) -> MachineTile {
    let state = members::state_indicator(&member);
    let serving = members::serving_indicator(&member);
    // If a machine is up but does not serve normally, show that instead of its state.
    let state = if state.tone == Tone::Ok && serving.needs_attention() {
        serving
    } else {
        state
    };

    MachineTile {
        id: member.id.0,
        is_local: member.id == local_id,
        needs_attention: state.needs_attention()
            || member.figures.as_ref().is_some_and(members::is_low),
        figures: if members::is_running(&member) {
            member.figures
        } else {
            None
        },
        name: member.name,
        state,
        since: member.since,
        release: member.release,
    }
}

fn totals(node: &Node, activity: &Activity) -> Totals {
    let mut keys = 0;
    let mut bytes = 0;
    let buckets = node.control.buckets();
    for (_, bucket) in &buckets {
        if let Some(size) = activity.bucket_sizes.get(&bucket.id) {
            keys += size.keys;
            bytes += size.bytes;
        }
    }

    let count_prefix = if activity.uncounted_partitions > 0 {
        "counting, so far "
    } else {
        ""
    };

    let ReplicaCounts {
        wanted: expected,
        available: complete,
        wanted_per_partition: per_key,
    } = node.ring.replica_counts();
    let eta_max_s = node
        .ring
        .view()
        .transfers
        .iter()
        .filter_map(|transfer| transfer.eta_s)
        .max();
    let copies = match (complete == expected, eta_max_s) {
        (true, _) if per_key == 1 => "One copy of everything, on one machine".to_owned(),
        (true, _)
            if let Some((name, copy_count)) = node.ring.bucket_with_fewest_copies()
                && usize::from(copy_count) < per_key =>
        {
            format!("Up to {per_key} copies, on different machines; bucket {name} has {copy_count}")
        }
        (true, _) => format!("{per_key} copies of everything, on different machines"),
        (false, _) if node.handoff.current_pause().is_some() => "Copying is paused".to_owned(),
        (false, Some(seconds)) => format!("Being copied, about {} to go", units::duration(seconds)),
        (false, None) if node.membership.list().iter().all(members::is_running) => {
            "Being copied".to_owned()
        }
        (false, None) => "The rest are on machines that are down or still comparing".to_owned(),
    };

    Totals {
        keys: format!("{count_prefix}{}", units::count(keys)),
        stored: units::size(bytes),
        copies_percent: (complete as u64 * 100)
            .checked_div(expected as u64)
            .unwrap_or(100),
        copies,
        forecast: describe_forecast(&node.sampler.history(Range::FifteenMinutes).forecast),
    }
}

fn describe_update(update: &RolloutView) -> String {
    let state = match update.state {
        RolloutState::Running => "is running",
        RolloutState::Waiting => "is paused",
        RolloutState::Stopped => "has stopped",
        RolloutState::Complete | RolloutState::Finished | RolloutState::Newer(_) => {
            "waits for you to finish it"
        }
    };
    let kind = if update.is_rollback {
        "rollback"
    } else {
        "update"
    };
    format!("The {kind} to {} {state}.", update.release)
}

fn describe_forecast(forecast: &Forecast) -> String {
    match forecast {
        Forecast::NotEnoughHistory { .. } | Forecast::Steady { .. } => String::new(),
        Forecast::ReachesReserve { seconds, .. } => {
            format!(
                "At this rate this machine's disk is full in {}.",
                units::duration(seconds)
            )
        }
        Forecast::ReserveReached => "This machine's disk is full: new data is refused.".to_owned(),
    }
}

/// Builds an example command that writes a value into the first bucket.
fn example_write_command(node: &Node) -> String {
    let buckets = node.control.buckets();
    let bucket = buckets.first().map_or("BUCKET", |(name, _)| name);
    curl_command(node, "-X PUT -d 'hello' ", &format!("{bucket}/first"))
}

/// Builds an example `curl` command with `options`. `path` begins with the name of a bucket.
pub fn curl_command(node: &Node, options: &str, path: &str) -> String {
    let url = node.addresses.display_url().unwrap_or_default();
    // Pass the CA certificate, because a device does not yet trust a new cluster's certificate
    // authority.
    let ca_option = if url.starts_with("https:") {
        " --cacert ringfort-ca.pem"
    } else {
        ""
    };

    let bucket = node
        .control
        .local_bucket(path.split(['/', '?']).next().unwrap_or_default());
    let api_segment = if bucket.is_ok_and(|bucket| bucket.definition.kind == Kind::File) {
        "files"
    } else {
        "kv"
    };

    format!(
        "curl{ca_option} {options}-H \"Authorization: Bearer $RINGFORT_TOKEN\" '{url}/v1/{api_segment}/{path}'"
    )
}

async fn setup_checklist(node: &Node) -> Option<SetupChecklist> {
    let bucket = node
        .control
        .buckets()
        .first()
        .map(|(name, _)| name.to_string());
    let has_token =
        !node.access.tokens().is_empty() || !node.control.state().sections.fleets.is_empty();
    let has_data = node
        .activities
        .recent(Range::FifteenMinutes)
        .await
        .bucket_sizes
        .values()
        .any(|size| size.keys > 0);

    let settings = node.configuration.current();
    let settings = settings.configured();
    let has_mail = settings
        .mail
        .as_ref()
        .is_some_and(|mail| !mail.to.is_empty());
    let safeguards = [
        (
            "/settings/backups",
            "automatic backups",
            settings.backups.is_some() || settings.s3_backups.is_some(),
        ),
        ("/settings/mail", "alarm mail", has_mail),
    ];

    let steps = SetupChecklist {
        bucket,
        has_token,
        has_data,
        safeguards,
        machine_count: node.membership.list().len(),
        command: example_write_command(node),
    };

    let is_complete = steps.is_in_use() && safeguards.iter().all(|(.., is_set)| *is_set);
    if is_complete { None } else { Some(steps) }
}
