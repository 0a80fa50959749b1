//! `/fleets/{name}/device`: one device with its presence (online status), latest values, jobs and
//! app objects.
//!
//! The page has one *part* for each set of keys that the fleet's access patterns grant to this
//! device. For example, the pattern `readings/{id}/` gives device `d7` the part `readings/d7/`.
//!
//! A part that cannot be read does not fail the page, so that an admin can still block the device.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use super::devices::{LastKnownStatus, Standing};
use crate::data::listing;
use crate::data::preview::{self, Preview, PreviewMode};
use crate::data::queue::QueuePage;
use crate::data::survey::{KeyScan, KeyScanBudget, KeyScope};
use crate::data::table::{Table, TableEntry};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_apps::devices::DeviceRow;
use ringfort_apps::objects::view::ObjectView;
use ringfort_base::sort;
use ringfort_features::fleets::manage::{DeviceView, PatternView};
use ringfort_features::queues::view::JobView;
use ringfort_http::path::Param;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::turn::Refusal;
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::cluster::queries::Unanswered;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

const FLEET_PARAM: Param = Param::from_pattern("/fleets/{name}");

/// The maximum number of values, jobs or departures (records of the device going offline) that are
/// listed for one part. A link leads to the rest.
const ROWS_MAX: usize = 10;
/// The maximum total size of the value tables of all parts.
const VALUE_TABLES_BYTES_MAX: usize = 48 * 1024;
/// The maximum total size of the state previews of all app objects.
const STATE_PREVIEWS_BYTES_MAX: usize = 12 * 1024;

#[derive(Template)]
#[template(path = "fleets/device.html")]
struct DevicePage {
    page: Page,
    device: DeviceView,
    /// The device's entry in the device list, with the time of its last request.
    list_entry: DeviceRow,
    /// The machines that did not respond to the query for `list_entry`.
    unresponsive_machines: Vec<Unanswered>,
    /// The content of each entry of `device.parts`, in the same order.
    contents: Vec<PartContent>,
    presence: Vec<PresenceRow>,
    /// The app objects whose id equals the device id, each with a preview of its state.
    objects: Vec<(ObjectView, Option<Preview>)>,
    /// The access patterns without an `{id}` placeholder, which the whole fleet shares. Each is
    /// paired with the URL of its bucket or document.
    shared_patterns: Vec<(String, String)>,
    /// The errors from reading departures and app objects. A part's read error is in `contents`.
    errors: Vec<String>,
    success_message: &'static str,
}

/// What the page shows for one part.
enum PartContent {
    /// The part's latest values.
    Values {
        table: Table,
        /// The number of keys in the part, formatted for display.
        key_count_text: String,
        /// The number of keys scanned, or `None` if the scan was complete. An incomplete scan may
        /// have missed newer values.
        scanned_key_count: Option<u64>,
    },
    Jobs {
        jobs: Vec<JobView>,
        job_count: u64,
    },
    /// The part is in a file or register bucket. The page lists only its keys, which
    /// [`PatternView::keys`] already holds.
    Keys,
    /// The part is a single key in a bucket with presence enabled, and no value is stored under
    /// that key.
    OnlyPresence,
    Failed(String),
}

/// The online status of one presence id. A device reports that it is online under one or more such
/// ids, each in a bucket with presence enabled.
struct PresenceRow {
    bucket: String,
    id: String,
    sighting: LastKnownStatus,
    machines: String,
    value: String,
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let fleet_name = FLEET_PARAM.extract(&uri)?;
    let query = Query::parse(&uri, &["id", "done"])?;
    let mut device = node
        .fleets
        .device_view(&fleet_name, query.text_or_empty("id")?)
        .await?;

    // Show the parts that the device writes before those that it only reads.
    sort::by_key(&mut device.parts, |part| (!part.write, part.read));
    let mut contents = Vec::new();
    for part in &device.parts {
        let content = Box::pin(load_content(&node, part, device.parts.len())).await;
        contents.push(content.unwrap_or_else(|error| PartContent::Failed(error.to_string())));
    }

    let (list_entry, unresponsive_machines) = node.devices.get_row(&fleet_name, &device.id).await;
    let mut device_page = DevicePage {
        list_entry,
        unresponsive_machines,
        page: Page::new(
            &node,
            &context,
            Section::Devices,
            format!("Device {}", device.id),
        ),
        device,
        contents,
        presence: Vec::new(),
        objects: Vec::new(),
        shared_patterns: shared_patterns(&node, &fleet_name)?,
        errors: Vec::new(),
        success_message: page::success_message_from_query(&query, super::SUCCESS_MESSAGES)?,
    };

    if let Err(error) = device_page.add_presence(&node).await {
        device_page
            .errors
            .push(format!("its departures could not be read: {error}"));
    }
    if context.caller.may(Need::Data) {
        device_page.add_objects(&node, &context).await;
    }
    page::render(&device_page)
}

fn shared_patterns(node: &Node, fleet_name: &str) -> Result<Vec<(String, String)>, NodeError> {
    let state = node.control.state();
    let patterns = state
        .fleet(fleet_name)?
        .definition
        .patterns()
        .filter(|pattern| !pattern.has_id())
        .map(ToString::to_string);

    let mut shared_patterns: Vec<_> = patterns
        .map(|pattern| (pattern.clone(), super::pattern_url(&pattern)))
        .collect();
    shared_patterns.sort();
    shared_patterns.dedup();
    Ok(shared_patterns)
}

async fn load_content(
    node: &Node,
    part: &PatternView,
    part_count: usize,
) -> Result<PartContent, NodeError> {
    if let Some(error) = &part.error {
        return Ok(PartContent::Failed(error.clone()));
    }

    match node.control.local_bucket(&part.bucket)?.definition.kind {
        Kind::Queue => load_jobs(node, part).await,
        _ if part.keys.is_empty()
            && part.is_one_key
            && node.presence.enabled_bucket_names().contains(&part.bucket) =>
        {
            Ok(PartContent::OnlyPresence)
        }
        Kind::File | Kind::Register => Ok(PartContent::Keys),
        Kind::Siblings | Kind::Lww | Kind::Strong | Kind::Map => {
            load_values(node, part, part_count).await
        }
    }
}

async fn load_values(
    node: &Node,
    part: &PatternView,
    part_count: usize,
) -> Result<PartContent, NodeError> {
    let PatternView { bucket, prefix, .. } = part;
    let (entries, key_scan) = if part.is_one_key {
        let entries =
            Vec::from_iter(TableEntry::read(node, bucket, prefix.clone().into_bytes()).await?);
        let key_scan = KeyScan {
            key_count: entries.len() as u64,
            is_complete: true,
            ..KeyScan::default()
        };
        (entries, key_scan)
    } else {
        let budget = KeyScanBudget {
            duration_ms_max: KeyScanBudget::FOR_NEWEST_KEYS.duration_ms_max / part_count as u64,
            ..KeyScanBudget::FOR_NEWEST_KEYS
        };
        let key_scan = KeyScan::run(
            node,
            bucket,
            KeyScope::Prefix(prefix.as_bytes()),
            budget,
            None,
        )
        .await?;
        (
            key_scan.read_entries(node, bucket, ROWS_MAX).await?,
            key_scan,
        )
    };

    Ok(PartContent::Values {
        table: Table::of(bucket, &entries, None, VALUE_TABLES_BYTES_MAX / part_count),
        key_count_text: listing::format_key_count(key_scan.key_count, key_scan.is_complete),
        scanned_key_count: (!key_scan.is_complete).then_some(key_scan.key_count),
    })
}

/// Lists the jobs of a part in a queue bucket. Each key of the part names a job group in that
/// queue.
async fn load_jobs(node: &Node, part: &PatternView) -> Result<PartContent, NodeError> {
    let queue = node.queues.find_queue(&part.bucket).await?;
    let mut jobs = Vec::new();
    let mut job_count = 0;
    for group in &part.keys {
        let group_jobs = node.queues.list_group_jobs(&queue, &group.key).await?.jobs;
        job_count += group_jobs.len() as u64;
        jobs.extend(group_jobs);
        jobs.truncate(ROWS_MAX);
    }
    Ok(PartContent::Jobs { jobs, job_count })
}

impl DevicePage {
    async fn add_presence(&mut self, node: &Node) -> Result<(), NodeError> {
        let presence_buckets = node.presence.enabled_bucket_names();
        for part in &self.device.parts {
            if part.error.is_some() || !presence_buckets.contains(&part.bucket) {
                continue;
            }

            let mut departures = node
                .presence
                .recent_departures(&part.bucket, &part.prefix)
                .await?;
            departures.retain(|departure| !part.is_one_key || *departure.id == *part.prefix);
            departures.retain(|departure| {
                part.present
                    .iter()
                    .all(|present| *present.id != *departure.id)
            });

            self.presence
                .extend(part.present.iter().map(|present| PresenceRow {
                    bucket: part.bucket.clone(),
                    id: present.id.clone(),
                    sighting: LastKnownStatus::of_present(present),
                    machines: present.machines.join(", "),
                    value: data::shown_short(present.shown().as_bytes()),
                }));
            self.presence.extend(
                departures
                    .iter()
                    .take(ROWS_MAX)
                    .map(|departure| PresenceRow {
                        bucket: part.bucket.clone(),
                        id: departure.id.to_string(),
                        sighting: LastKnownStatus::of_departure(departure),
                        machines: String::new(),
                        value: String::new(),
                    }),
            );
        }
        Ok(())
    }

    /// Adds the app objects whose id equals the device id. Every object class is searched, because
    /// classes are not associated with fleets.
    async fn add_objects(&mut self, node: &Node, context: &RequestContext) {
        let classes = node.objects.class_names();
        let views = join_all(
            classes
                .iter()
                .map(|class| node.objects.view(&context.caller, class, &self.device.id)),
        )
        .await;

        let bytes_max = STATE_PREVIEWS_BYTES_MAX / views.iter().flatten().count().max(1);
        for (class, view) in classes.iter().zip(views) {
            match view {
                Ok(view) => {
                    let json = view.state.as_ref().map(|state| state.get().as_bytes());
                    let state_preview = json.map(|json| {
                        preview::render("application/json", json, PreviewMode::Formatted, bytes_max)
                    });
                    self.objects.push((view, state_preview));
                }
                Err(NodeError::AppObject(ObjectError::Refused(Refusal::NoSuchObject))) => {}
                Err(error) => self.errors.push(format!(
                    "its object of class {class} could not be read: {error}"
                )),
            }
        }
    }

    fn presence_status(&self) -> Option<Standing> {
        self.presence.iter().map(|row| row.sighting.standing).max()
    }

    fn has_failures(&self) -> bool {
        !self.errors.is_empty() || self.device.parts.iter().any(|part| part.error.is_some())
    }
}
