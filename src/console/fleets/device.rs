//! `/fleets/{name}/device`: one device with its presence (online status), latest values, jobs and
//! app objects. A *part* is the set of keys to which one of the fleet's access patterns gives this
//! device access. An unreadable part shows its error instead of failing the page, so that an admin
//! can still block the device.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use super::devices::{Sighting, Standing};
use crate::data::listing;
use crate::data::preview::{self, Preview, PreviewMode};
use crate::data::queue::QueuePage;
use crate::data::survey::{KeyScope, Survey, SurveyBudget};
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

/// The most values, jobs or departures (ids that went offline) shown per part. A link leads to the
/// rest.
const ROWS_MAX: usize = 10;
/// The size budget that the tables of all parts share.
const TABLES_BYTES_MAX: usize = 48 * 1024;
/// The size budget that the previews of all app objects' states share.
const STATES_BYTES_MAX: usize = 12 * 1024;

#[derive(Template)]
#[template(path = "fleets/device.html")]
struct DevicePage {
    page: Page,
    device: DeviceView,
    /// The device's entry in the device list, with the time of its last request.
    contact: DeviceRow,
    /// The machines that did not respond to the query for `contact`.
    unanswered: Vec<Unanswered>,
    /// The content of each entry of `device.parts`, in the same order.
    contents: Vec<Content>,
    presence: Vec<PresenceRow>,
    /// The app objects that have the device's id, each with a preview of its state.
    objects: Vec<(ObjectView, Option<Preview>)>,
    /// The access patterns that contain no device id, and so are shared by the whole fleet. Each
    /// comes with the URL of its bucket or document.
    shared_patterns: Vec<(String, String)>,
    /// The errors from reading departures and objects. The errors of parts are in `contents`.
    errors: Vec<String>,
    success_message: &'static str,
}

/// What the page shows for one part.
enum Content {
    /// The latest values. `total` is the formatted count of all keys in the part.
    Values {
        table: Table,
        total: String,
        /// The number of keys scanned, if the scan stopped early and so may have missed newer
        /// values.
        scanned_keys: Option<u64>,
    },
    Jobs {
        jobs: Vec<JobView>,
        count: u64,
    },
    /// The part is in a file or register bucket. Nothing is loaded, because the page shows only the
    /// keys in [`PatternView::keys`].
    Keys,
    /// The part has no keys, and its bucket is used for presence.
    OnlyPresence,
    Failed(String),
}

/// The online status of one id that the device uses in a presence bucket.
struct PresenceRow {
    bucket: String,
    id: String,
    sighting: Sighting,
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
        contents.push(content.unwrap_or_else(|error| Content::Failed(error.to_string())));
    }

    let (contact, unanswered) = node.devices.get(&fleet_name, &device.id).await;
    let mut device_page = DevicePage {
        contact,
        unanswered,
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
        success_message: page::success_message_of(&query, super::SUCCESS_MESSAGES)?,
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

fn shared_patterns(node: &Node, fleet: &str) -> Result<Vec<(String, String)>, NodeError> {
    let state = node.control.state();
    let patterns = state
        .fleet(fleet)?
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
) -> Result<Content, NodeError> {
    if let Some(error) = &part.error {
        return Ok(Content::Failed(error.clone()));
    }

    match node.control.local_bucket(&part.bucket)?.definition.kind {
        Kind::Queue => load_jobs(node, part).await,
        _ if part.keys.is_empty()
            && part.is_one_key
            && node.presence.enabled_bucket_names().contains(&part.bucket) =>
        {
            Ok(Content::OnlyPresence)
        }
        Kind::File | Kind::Register => Ok(Content::Keys),
        Kind::Siblings | Kind::Lww | Kind::Strong | Kind::Map => {
            load_values(node, part, part_count).await
        }
    }
}

async fn load_values(
    node: &Node,
    part: &PatternView,
    part_count: usize,
) -> Result<Content, NodeError> {
    let PatternView { bucket, prefix, .. } = part;
    let (entries, survey) = if part.is_one_key {
        let entries =
            Vec::from_iter(TableEntry::read(node, bucket, prefix.clone().into_bytes()).await?);
        let survey = Survey {
            key_count: entries.len() as u64,
            is_complete: true,
            ..Survey::default()
        };
        (entries, survey)
    } else {
        let budget = SurveyBudget {
            duration_ms_max: SurveyBudget::FOR_NEWEST_KEYS.duration_ms_max / part_count as u64,
            ..SurveyBudget::FOR_NEWEST_KEYS
        };
        let survey = Survey::run(
            node,
            bucket,
            KeyScope::Prefix(prefix.as_bytes()),
            budget,
            None,
        )
        .await?;
        (survey.read_entries(node, bucket, ROWS_MAX).await?, survey)
    };

    Ok(Content::Values {
        table: Table::of(bucket, &entries, None, TABLES_BYTES_MAX / part_count),
        total: listing::format_key_count(survey.key_count, survey.is_complete),
        scanned_keys: (!survey.is_complete).then_some(survey.key_count),
    })
}

/// Lists the jobs of a part that is in a queue bucket. Each of the part's keys is the name of a
/// group of jobs in that queue.
async fn load_jobs(node: &Node, part: &PatternView) -> Result<Content, NodeError> {
    let queue = node.queues.by_name(&part.bucket).await?;
    let mut jobs = Vec::new();
    let mut count = 0;
    for group in &part.keys {
        let group_jobs = node.queues.list_group_jobs(&queue, &group.key).await?.jobs;
        count += group_jobs.len() as u64;
        jobs.extend(group_jobs);
        jobs.truncate(ROWS_MAX);
    }
    Ok(Content::Jobs { jobs, count })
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
                    sighting: Sighting::of_present(present),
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
                        sighting: Sighting::of_departure(departure),
                        machines: String::new(),
                        value: String::new(),
                    }),
            );
        }
        Ok(())
    }

    /// Adds the app objects that have the device's id. Every object class is searched, because
    /// nothing ties a class to a fleet.
    async fn add_objects(&mut self, node: &Node, context: &RequestContext) {
        let classes = node.objects.class_names();
        let views = join_all(
            classes
                .iter()
                .map(|class| node.objects.view(&context.caller, class, &self.device.id)),
        )
        .await;

        let bytes_max = STATES_BYTES_MAX / views.iter().flatten().count().max(1);
        for (class, view) in classes.iter().zip(views) {
            match view {
                Ok(view) => {
                    let json = view.state.as_ref().map(|state| state.get().as_bytes());
                    let state = json.map(|json| {
                        preview::render("application/json", json, PreviewMode::Formatted, bytes_max)
                    });
                    self.objects.push((view, state));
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
