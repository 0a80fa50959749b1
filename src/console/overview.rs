//! `/`: the cluster's health, traffic, app, devices and machines. The page is built from counters,
//! without reading any stored data.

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
use ringfort_diagnostics::history::series::{DiskForecast, Range};
use ringfort_diagnostics::verdict::{self, Verdict};
use ringfort_features::fleets::last_seen::DeviceCounts;
use ringfort_features::standby::view::{SiteRole, StandbyView};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_hub::view::PendingDecisions;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::resource::ResourceKind;

mod workload;

/// The maximum number of machines that are shown as tiles. Machines that need attention come first.
const TILES_MAX: usize = 12;
/// The maximum number of causes that are listed under the cluster's health status. More would push
/// the machine tiles off the first screen. A link leads to the rest.
const CAUSES_SHOWN: usize = 1;
/// The timeout for collecting the machines' device counts. It is short, because the page must load
/// promptly even when a machine hangs.
const DEVICE_COUNT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    page: Page,
    range: Range,
    checklist: Option<SetupChecklist>,
    view: OverviewView,
}

struct OverviewView {
    /// The software vendor's support bundle requests and version offers that await an operator's
    /// decision.
    pending_vendor_decisions: PendingDecisions,
    /// The cluster's overall health, with its causes.
    verdict: Verdict,
    alarms: Vec<AlarmView>,
    /// Whether requests are refused because too few machines are up. The page then hides
    /// `verdict.causes`, because the alarms are more informative.
    lacks_quorum: bool,
    /// Whether the deployed app has raised an alarm about one of its stored objects.
    has_alarmed_objects: bool,
    workload: Workload,
    device_counts: DeviceCounts,
    may_read_data: bool,
    availability: AvailabilityView,
    pair: StandbyView,
    /// The software upgrade or rollback in progress, if any.
    software_update: Option<RolloutView>,
    /// Whether this machine listens on loopback addresses only.
    is_loopback_only: bool,
    /// Advice on how to make the cluster fault tolerant, as (text, path of the page to act on).
    /// `None` if the cluster can survive a machine failure, or already lacks a quorum.
    redundancy_advice: Option<(String, String)>,
    is_single_machine: bool,
    /// The name of a bucket that has only one replica, if there is such a bucket.
    unreplicated_bucket: Option<String>,
    tiles: Vec<MachineTile>,
    hidden_machine_count: usize,
    totals: Totals,
    /// A note that the charts lack the data of machines that were removed from the cluster.
    removed_machines_note: Option<String>,
    charts: Charts,
}

impl OverviewPage {
    /// Whether the setup checklist is shown at the top of the page instead of at the bottom. It is
    /// at the top while the cluster is unused and has no alarms.
    fn shows_checklist_first(&self) -> bool {
        self.view.alarms.is_empty()
            && self
                .checklist
                .as_ref()
                .is_some_and(|checklist| !checklist.is_in_use())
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
    /// When the machine's liveness (such as up or down) last changed.
    liveness_changed_at: String,
    needs_attention: bool,
    release: String,
    /// The machine's load and disk usage, or `None` if the machine is not running.
    figures: Option<FiguresView>,
}

/// The totals of the whole cluster.
struct Totals {
    /// The formatted number of keys.
    key_count_text: String,
    /// The formatted size of the stored data.
    stored_size_text: String,
    /// The percentage of all partition replicas that are available and complete.
    replicas_percent: u64,
    /// A description of the replicas, with the reason if some are missing.
    replicas_text: String,
    /// A sentence that predicts when this machine's disk will be full, or empty if there is no
    /// forecast.
    disk_forecast: String,
}

/// The setup checklist of a new cluster. It is hidden once the cluster has all of these: a bucket,
/// client credentials, data, automatic backups and alarm emails.
struct SetupChecklist {
    /// The name of the first bucket, if there is one.
    first_bucket_name: Option<String>,
    /// Whether clients have credentials: a token or a device fleet exists.
    has_token: bool,
    has_data: bool,
    /// One entry for backups and one for alarm emails: (settings page path, label, is configured).
    safeguards: [(&'static str, &'static str, bool); 2],
    machine_count: usize,
    /// An example command that writes a value. It works once a bucket and a token exist.
    example_command: String,
}

impl SetupChecklist {
    fn is_in_use(&self) -> bool {
        self.first_bucket_name.is_some() && self.has_token && self.has_data
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let range = parse_range(&Query::parse(&uri, &["range"])?)?;
    let is_admin = context.caller.may(Need::Admin);
    let page = Page::live(&node, &context, Section::Overview, "Overview");
    let checklist = if is_admin {
        setup_checklist(&node).await
    } else {
        None
    };

    page::render(&OverviewPage {
        page,
        range,
        checklist,
        view: view(&node, range, context.caller.may(Need::ReadData)).await,
    })
}

/// Parses the query parameter `range`, which selects the time range of the charts.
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
    let (activity, availability, alarms, trends_snapshot, device_counts) = tokio::join!(
        node.activity_collector.recent(range),
        node.availability.recent_view(),
        node.alarms.list_for_verdict(),
        node.trends.recent_snapshot(),
        node.fleets
            .last_seen
            .count_devices(None, DEVICE_COUNT_TIMEOUT),
    );
    let machine_names = node.control.node_names();

    let mut verdict = node
        .health_assessor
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

    let mut chart_builder = ChartBuilder::new(trends_snapshot, range);
    chart_builder.marks = machine_charts::event_marks(&activity);
    let mut machine_charts = TimeSlots::of(&activity, range, WallTime::now().as_millis())
        .charts(&activity, &machine_names);
    // Drop the request rate chart, because the charts in `Workload` already show that rate.
    machine_charts.retain(|chart| chart.id != "chart-rate");

    let fault_tolerance = node.ring.fault_tolerance();
    let mut tiles: Vec<MachineTile> = node
        .membership
        .list()
        .into_iter()
        .map(|member| machine_tile(node.cluster.identity.node, member))
        .collect();
    let machine_count = tiles.len();
    sort::by_key(&mut tiles, |tile| !tile.needs_attention);
    tiles.truncate(TILES_MAX);

    OverviewView {
        pending_vendor_decisions: node.vendor_hub.pending_decisions(),
        verdict,
        workload: Workload::of(node, &chart_builder),
        device_counts,
        may_read_data,
        alarms: alarms::views_of_machine(&alarms, &machine_names),
        lacks_quorum,
        has_alarmed_objects,
        availability,
        pair: node.standby.local_view(),
        software_update: node
            .upgrades
            .view()
            .update
            .filter(|rollout| !rollout.is_preview && rollout.state != RolloutState::Finished),
        is_loopback_only: node.addresses.is_loopback_only(),
        redundancy_advice: (fault_tolerance.machines == 0 && !lacks_quorum).then(|| {
            (
                show::sentence(&fault_tolerance.next_step),
                fault_tolerance.page,
            )
        }),
        is_single_machine: machine_count == 1,
        unreplicated_bucket: node
            .ring
            .bucket_with_fewest_copies()
            .and_then(|(name, replica_count)| (replica_count == 1).then_some(name)),
        hidden_machine_count: machine_count - tiles.len(),
        tiles,
        totals: totals(node, &activity),
        removed_machines_note: members::removed_machines_note(node, "share of these curves"),
        charts: Charts {
            charts: machine_charts,
            is_missing: false,
        },
    }
}

fn machine_tile(local_id: NodeId, member: MemberView) -> MachineTile {
    let state = members::state_indicator(&member);
    let serving = members::serving_indicator(&member);
    // If a machine is up but not serving normally, show its serving status instead of "up".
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
        liveness_changed_at: member.since,
        release: member.release,
    }
}

fn totals(node: &Node, activity: &Activity) -> Totals {
    let mut key_count = 0;
    let mut stored_bytes = 0;
    let buckets = node.control.buckets();
    for (_, bucket) in &buckets {
        if let Some(size) = activity.bucket_sizes.get(&bucket.id) {
            key_count += size.keys;
            stored_bytes += size.bytes;
        }
    }

    let count_prefix = if activity.uncounted_partition_count > 0 {
        "counting, so far "
    } else {
        ""
    };

    let ReplicaCounts {
        desired: wanted_replicas,
        available: complete_replicas,
        desired_per_partition: replicas_per_key,
    } = node.ring.replica_counts();
    let eta_max_s = node
        .ring
        .view()
        .transfers
        .iter()
        .filter_map(|transfer| transfer.eta_s)
        .max();
    let replicas_text = match (complete_replicas == wanted_replicas, eta_max_s) {
        (true, _) if replicas_per_key == 1 => "One copy of everything, on one machine".to_owned(),
        (true, _)
            if let Some((name, replica_count)) = node.ring.bucket_with_fewest_copies()
                && usize::from(replica_count) < replicas_per_key =>
        {
            format!(
                "Up to {replicas_per_key} copies, on different machines; bucket {name} has {replica_count}"
            )
        }
        (true, _) => format!("{replicas_per_key} copies of everything, on different machines"),
        (false, _) if node.handoff.current_pause().is_some() => "Copying is paused".to_owned(),
        (false, Some(seconds)) => format!("Being copied, about {} to go", units::duration(seconds)),
        (false, None) if node.membership.list().iter().all(members::is_running) => {
            "Being copied".to_owned()
        }
        (false, None) => "The rest are on machines that are down or still comparing".to_owned(),
    };

    Totals {
        key_count_text: format!("{count_prefix}{}", units::count(key_count)),
        stored_size_text: units::size(stored_bytes),
        replicas_percent: (complete_replicas as u64 * 100)
            .checked_div(wanted_replicas as u64)
            .unwrap_or(100),
        replicas_text,
        disk_forecast: describe_forecast(&node.sampler.history(Range::FifteenMinutes).forecast),
    }
}

fn describe_update(rollout: &RolloutView) -> String {
    let state_phrase = match rollout.state {
        RolloutState::Running => "is running",
        RolloutState::Waiting => "is paused",
        RolloutState::Stopped => "has stopped",
        RolloutState::Complete | RolloutState::Finished | RolloutState::Newer(_) => {
            "waits for you to finish it"
        }
    };
    let kind = if rollout.is_rollback {
        "rollback"
    } else {
        "update"
    };
    format!("The {kind} to {} {state_phrase}.", rollout.release)
}

fn describe_forecast(forecast: &DiskForecast) -> String {
    match forecast {
        DiskForecast::NotEnoughHistory { .. } | DiskForecast::Steady { .. } => String::new(),
        DiskForecast::ReachesReserve { remaining_s, .. } => {
            format!(
                "At this rate this machine's disk is full in {}.",
                units::duration(remaining_s)
            )
        }
        DiskForecast::ReserveReached => {
            "This machine's disk is full: new data is refused.".to_owned()
        }
    }
}

/// Builds an example command that writes a value into the first bucket.
fn example_write_command(node: &Node) -> String {
    let buckets = node.control.buckets();
    let bucket_name = buckets.first().map_or("BUCKET", |(name, _)| name);
    curl_command(node, "-X PUT -d 'hello' ", &format!("{bucket_name}/first"))
}

/// Builds an example `curl` command with `options`. `path` begins with the name of a bucket.
pub fn curl_command(node: &Node, options: &str, path: &str) -> String {
    let url = node.addresses.display_url().unwrap_or_default();
    // Pass the CA certificate, because clients do not yet trust a new cluster's CA.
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
    let first_bucket_name = node
        .control
        .buckets()
        .first()
        .map(|(name, _)| name.to_string());
    let has_token =
        !node.access.tokens().is_empty() || !node.control.state().sections.fleets.is_empty();
    let has_data = node
        .activity_collector
        .recent(Range::FifteenMinutes)
        .await
        .bucket_sizes
        .values()
        .any(|size| size.keys > 0);

    let settings = node.configuration.current();
    let settings = settings.configured();
    let has_alarm_email = settings
        .mail
        .as_ref()
        .is_some_and(|mail| !mail.to.is_empty());
    let safeguards = [
        (
            "/settings/backups",
            "automatic backups",
            settings.local_backups.is_some() || settings.s3_backups.is_some(),
        ),
        ("/settings/mail", "alarm mail", has_alarm_email),
    ];

    let checklist = SetupChecklist {
        first_bucket_name,
        has_token,
        has_data,
        safeguards,
        machine_count: node.membership.list().len(),
        example_command: example_write_command(node),
    };

    let is_complete =
        checklist.is_in_use() && safeguards.iter().all(|(.., is_configured)| *is_configured);
    if is_complete { None } else { Some(checklist) }
}
