//! `/fleets`: all fleets, and one fleet with its devices and its blocked ids.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::fleets::devices::{Devices, IdPattern, PresenceFilter};
use crate::form;
use crate::form::stale;
use crate::form::{Form, is_same_text};
use crate::page::{Answer, Page, Section, Visit};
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

const FLEET_PARAM: Param = Param::from_pattern(ONE);

pub mod device;
pub mod devices;

pub const LIST: &str = "/fleets";
pub const ONE: &str = "/fleets/{name}";
pub const DEVICE: &str = "/fleets/{name}/device";
pub const REMOVE: &str = "/fleets/{name}/remove";
const DEVICES_SHOWN: usize = 10;
const BLOCKED_SHOWN: usize = 100;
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
    all: Vec<FleetView>,
    /// The selected fleet, or `None` on the list of all fleets.
    fleet: Option<FleetView>,
    /// A page of the fleet's blocked ids, and whether more follow.
    blocked: (Vec<String>, bool),
    choice: PresenceFilter,
    /// The devices that presence knows, or `None` if the fleet does not use presence. An error
    /// leaves the rest of the page usable.
    devices: Option<Result<Devices, NodeError>>,
    /// The first page of the fleet's devices.
    contacts: Option<DeviceList>,
    done: &'static str,
}

impl FleetsPage {
    async fn of(
        node: &Node,
        visit: &Visit,
        name: Option<&str>,
        after: &str,
    ) -> Result<Self, NodeError> {
        let title = name.map_or_else(|| "Fleets".to_owned(), |name| format!("Fleet {name}"));
        let page = Page::new(node, visit, Section::Devices, title);
        let (fleet, blocked) = match name {
            Some(name) => (
                Some(node.fleets.view(name).await?),
                node.fleets.blocked(name, after, BLOCKED_SHOWN).await?,
            ),
            None => Default::default(),
        };
        Ok(Self {
            page,
            all: node.fleets.views(),
            fleet,
            blocked,
            choice: PresenceFilter::default(),
            devices: None,
            contacts: None,
            done: "",
        })
    }

    fn value(&self, field: &str) -> String {
        match (&self.fleet, field) {
            (Some(fleet), "keys") => fleet.keys.concat(),
            (Some(fleet), "read") => fleet.read.join("\n"),
            (Some(fleet), "write") => fleet.write.join("\n"),
            (Some(fleet), "rate") => fleet.rate.to_string(),
            (Some(fleet), "volume") => size::describe_limit(fleet.volume),
            _ => String::new(),
        }
    }

    /// The definition that the form asks for. Untouched fields keep their stored values, because
    /// the form rounds the volume and trims the patterns.
    fn edited(&self, form: &Form) -> Result<Document, Problem> {
        let mut document = document(form)?;
        let Some(fleet) = &self.fleet else {
            return Ok(document);
        };
        let is_untouched = |field| is_same_text(form.text(field), &self.value(field));

        if is_untouched("volume") || stale::is_untouched(form, "volume") {
            document.volume = None;
        }
        if is_untouched("read") {
            document.read.clone_from(&fleet.read);
        }
        if is_untouched("write") {
            document.write.clone_from(&fleet.write);
        }
        Ok(document)
    }
}

/// The page of the bucket or document that a pattern opens.
fn pattern_url(pattern: &str) -> String {
    match pattern.strip_prefix(rights::DOCUMENT) {
        Some(document) => format!("/documents/{}", data::escape(document.as_bytes())),
        None => data::bucket_url(
            pattern
                .split_once('/')
                .map_or(pattern, |(bucket, _)| bucket),
        ),
    }
}

fn document(form: &Form) -> Result<Document, Problem> {
    let lines = |field: &str| {
        form.text(field)
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect()
    };
    let rate = form.number("rate")?;
    let volume = form.given("volume").map(size::parse_limit).transpose();
    let volume = volume.map_err(|why| form::invalid("volume", format!("volume: {why}")))?;
    Ok(Document {
        keys: vec![form.text("keys").to_owned()],
        read: lines("read"),
        write: lines("write"),
        rate,
        volume,
    })
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    page::render(&FleetsPage {
        done: page::done(&uri, SUCCESS_MESSAGES)?,
        ..FleetsPage::of(&node, &visit, None, "").await?
    })
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let name = FLEET_PARAM.extract(&uri)?;
    let query = Query::parse(&uri, &["after", "done", "prefix", "only", "from"])?;
    let fleet_page =
        FleetsPage::of(&node, &visit, Some(&name), query.text_or_empty("after")?).await?;
    let choice = PresenceFilter::of(&query)?;

    let buckets = node.presence.bucket_names();
    let patterns = IdPattern::all_of(
        &node
            .control
            .state()
            .fleet(&name)
            .map_err(NodeError::from)?
            .definition,
    );
    let uses_presence = patterns
        .iter()
        .any(|pattern| buckets.contains(&pattern.bucket));
    let devices = if uses_presence {
        Some(Box::pin(Devices::of(&node, &name, &choice)).await)
    } else {
        None
    };

    let first = DeviceQuery {
        fleet: Some(name),
        limit: DEVICES_SHOWN,
        ..DeviceQuery::default()
    };
    let contacts = Some(Box::pin(node.devices.list(&first)).await?);
    page::render(&FleetsPage {
        done: page::done_of(&query, SUCCESS_MESSAGES)?,
        choice,
        devices,
        contacts,
        ..fleet_page
    })
}

pub async fn create(State(node): State<Node>, visit: Visit, form: Form) -> Answer {
    let visit = visit.conditional(&node).await;
    let name = form.text("name").trim();
    if node.fleets.view(name).await.is_ok() {
        return Err(form::name_is_taken("fleet", name).into());
    }

    node.fleets
        .put(&visit.caller, name, &document(&form)?)
        .await?;
    Ok(page::see_done(&format!("{LIST}/{name}"), "create"))
}

pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = FLEET_PARAM.extract(&uri)?;
    let edited = FleetsPage::of(&node, &visit, Some(&name), "")
        .await?
        .edited(&form)?;

    node.fleets.put(&visit.caller, &name, &edited).await?;
    Ok(page::see_done(&format!("{LIST}/{name}"), "change"))
}

pub async fn remove(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = FLEET_PARAM.extract(&uri)?;
    form.confirm("confirm", "fleet", &name)?;
    node.fleets.remove(&visit.caller, &name).await?;
    Ok(page::see_done(LIST, "remove"))
}

/// `POST /fleets/{name}/device`: blocks or unblocks a device, or removes it from the list.
pub async fn change_device(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = FLEET_PARAM.extract(&uri)?;
    let id = form.text("id");
    if form.text("do") == "remove" {
        node.devices.forget(&visit.caller, &name, id).await?;
        return Ok(page::see_done(crate::devices::PATH, "removed"));
    }

    let blocks = form.text("do") != "unblock";
    node.fleets
        .set_blocked(&visit.caller, &name, vec![id.to_owned()], blocks)
        .await?;
    let done = if blocks { "block" } else { "unblock" };
    Ok(page::see_done(&devices::url(&name, id), done))
}
