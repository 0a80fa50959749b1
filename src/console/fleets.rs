//! `/fleets`: the list of fleets, and the page of one fleet with its devices and blocked device
//! ids.
//!
//! A fleet is a group of devices that share token signing keys and access patterns. An access
//! pattern, such as `readings/{id}/`, names the data that each device may read or write.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::fleets::devices::{IdPattern, PresenceDevices, PresenceFilter};
use crate::form;
use crate::form::stale;
use crate::form::{Form, is_same_text};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_apps::devices::{DeviceList, DeviceQuery};
use ringfort_base::size;
use ringfort_features::fleets::manage::{Document, FleetView};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::rights;
use ringfort_proto::control::editable::Editable;
use ringfort_runtime::error::NodeError;

const FLEET_PARAM: Param = Param::from_pattern(DETAIL_PATH);

pub mod device;
pub mod devices;

pub const LIST_PATH: &str = "/fleets";
pub const DETAIL_PATH: &str = "/fleets/{name}";
pub const DEVICE_PATH: &str = "/fleets/{name}/device";
pub const REMOVE_PATH: &str = "/fleets/{name}/remove";
const DEVICES_SHOWN_MAX: usize = 10;
const BLOCKED_IDS_SHOWN_MAX: usize = 100;
const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    (
        "create",
        "The fleet is created. Its devices can connect now.",
    ),
    ("change", "The fleet is saved."),
    ("remove", "The fleet is removed. Its data stays."),
    ("block", "The device is blocked on all machines."),
    ("unblock", "The device can connect again."),
];

#[derive(Template)]
#[template(path = "fleets/page.html")]
struct FleetsPage {
    page: Page,
    fleets: Vec<FleetView>,
    /// The selected fleet, or `None` on the list of all fleets.
    fleet: Option<FleetView>,
    /// One page of the fleet's blocked device ids, and whether more ids follow.
    blocked_ids: (Vec<String>, bool),
    presence_filter: PresenceFilter,
    /// The devices that have reported presence (online status), or `None` if the fleet does not use
    /// presence. A read error is stored here, so that the rest of the page still renders.
    presence_devices: Option<Result<PresenceDevices, NodeError>>,
    /// The first few of the fleet's devices that have contacted the cluster.
    device_list: Option<DeviceList>,
    success_message: &'static str,
}

impl FleetsPage {
    async fn load(
        node: &Node,
        context: &RequestContext,
        fleet_name: Option<&str>,
        after_blocked_id: &str,
    ) -> Result<Self, NodeError> {
        let title = fleet_name.map_or_else(
            || "Fleets".to_owned(),
            |fleet_name| format!("Fleet {fleet_name}"),
        );
        let page = Page::new(node, context, Section::Devices, title);
        let (fleet, blocked_ids) = match fleet_name {
            Some(fleet_name) => (
                Some(node.fleets.view(fleet_name).await?),
                node.fleets
                    .list_blocked_ids(fleet_name, after_blocked_id, BLOCKED_IDS_SHOWN_MAX)
                    .await?,
            ),
            None => Default::default(),
        };
        Ok(Self {
            page,
            fleets: node.fleets.views(),
            fleet,
            blocked_ids,
            presence_filter: PresenceFilter::default(),
            presence_devices: None,
            device_list: None,
            success_message: "",
        })
    }

    fn field_value(&self, field: &str) -> String {
        match (&self.fleet, field) {
            (Some(fleet), "keys") => fleet.keys.concat(),
            (Some(fleet), "read") => fleet.read.join("\n"),
            (Some(fleet), "write") => fleet.write.join("\n"),
            (Some(fleet), "rate") => fleet.rate.to_string(),
            (Some(fleet), "volume") => size::describe_limit(fleet.volume),
            _ => String::new(),
        }
    }

    /// Builds the new fleet definition from the form.
    ///
    /// The write quota (`volume`) and the access patterns keep their stored values unless the user
    /// edited them. A round trip through the form would round the quota and trim the patterns.
    fn edited_definition(&self, form: &Form) -> Result<Document, Problem> {
        let mut definition = parse_definition(form)?;
        let Some(fleet) = &self.fleet else {
            return Ok(definition);
        };
        let is_untouched = |field| is_same_text(form.text(field), &self.field_value(field));

        if is_untouched("volume") || stale::is_untouched(form, "volume") {
            definition.volume = None;
        }
        if is_untouched("read") {
            definition.read.clone_from(&fleet.read);
        }
        if is_untouched("write") {
            definition.write.clone_from(&fleet.write);
        }
        Ok(definition)
    }
}

/// Returns the URL of the bucket or document that an access pattern names.
fn pattern_url(pattern: &str) -> String {
    match pattern.strip_prefix(rights::DOCUMENT_PREFIX) {
        Some(document) => format!("/documents/{}", data::escape(document.as_bytes())),
        None => data::bucket_url(
            pattern
                .split_once('/')
                .map_or(pattern, |(bucket, _)| bucket),
        ),
    }
}

fn parse_definition(form: &Form) -> Result<Document, Problem> {
    let non_empty_lines = |field: &str| {
        form.text(field)
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect()
    };
    let rate = form.number("rate")?;
    let volume = form.non_empty("volume").map(size::parse_limit).transpose();
    let volume =
        volume.map_err(|reason| form::field_error("volume", format!("volume: {reason}")))?;
    Ok(Document {
        keys: vec![form.text("keys").to_owned()],
        read: non_empty_lines("read"),
        write: non_empty_lines("write"),
        rate,
        volume,
    })
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    page::render(&FleetsPage {
        success_message: page::success_message(&uri, SUCCESS_MESSAGES)?,
        ..FleetsPage::load(&node, &context, None, "").await?
    })
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let name = FLEET_PARAM.extract(&uri)?;
    let query = Query::parse(&uri, &["after", "done", "prefix", "only", "from"])?;
    let fleet_page =
        FleetsPage::load(&node, &context, Some(&name), query.text_or_empty("after")?).await?;
    let presence_filter = PresenceFilter::of(&query)?;

    let presence_buckets = node.presence.enabled_bucket_names();
    let id_patterns = IdPattern::all_in_fleet(
        &node
            .control
            .state()
            .fleet(&name)
            .map_err(NodeError::from)?
            .definition,
    );
    let uses_presence = id_patterns
        .iter()
        .any(|pattern| presence_buckets.contains(&pattern.bucket));
    let presence_devices = if uses_presence {
        Some(Box::pin(PresenceDevices::of(&node, &name, &presence_filter)).await)
    } else {
        None
    };

    let first_page_query = DeviceQuery {
        fleet: Some(name),
        limit: DEVICES_SHOWN_MAX,
        ..DeviceQuery::default()
    };
    let device_list = Some(Box::pin(node.devices.list(&first_page_query)).await?);
    page::render(&FleetsPage {
        success_message: page::success_message_from_query(&query, SUCCESS_MESSAGES)?,
        presence_filter,
        presence_devices,
        device_list,
        ..fleet_page
    })
}

pub async fn create(
    State(node): State<Node>,
    context: RequestContext,
    form: Form,
) -> HandlerResult {
    let context = context.with_conflict_check(&node).await;
    let name = form.text("name").trim();
    if node.fleets.view(name).await.is_ok() {
        return Err(form::name_taken_error("fleet", name).into());
    }

    node.fleets
        .put(&context.caller, name, &parse_definition(&form)?)
        .await?;
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        "create",
    ))
}

pub async fn change(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = FLEET_PARAM.extract(&uri)?;
    let definition = FleetsPage::load(&node, &context, Some(&name), "")
        .await?
        .edited_definition(&form)?;

    node.fleets.put(&context.caller, &name, &definition).await?;
    Ok(page::redirect_with_success(
        &format!("{LIST_PATH}/{name}"),
        "change",
    ))
}

pub async fn remove(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = FLEET_PARAM.extract(&uri)?;
    form.require_typed_name("confirm", "fleet", &name)?;
    node.fleets.remove(&context.caller, &name).await?;
    Ok(page::redirect_with_success(LIST_PATH, "remove"))
}

/// `POST /fleets/{name}/device`: blocks or unblocks a device, or removes it from the list of
/// devices that have contacted the cluster.
pub async fn change_device(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let name = FLEET_PARAM.extract(&uri)?;
    let device_id = form.text("id");
    if form.text("do") == "remove" {
        node.devices
            .remove_from_list(&context.caller, &name, device_id)
            .await?;
        return Ok(page::redirect_with_success(crate::devices::PATH, "removed"));
    }

    let should_block = form.text("do") != "unblock";
    node.fleets
        .set_blocked(
            &context.caller,
            &name,
            vec![device_id.to_owned()],
            should_block,
        )
        .await?;
    let success_key = if should_block { "block" } else { "unblock" };
    Ok(page::redirect_with_success(
        &devices::device_url(&name, device_id),
        success_key,
    ))
}
