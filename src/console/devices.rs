//! `/devices`: one searchable list of the devices of all fleets. A fleet is a named group of client
//! devices.

use std::collections::BTreeSet;

use askama::Template;
use askama::filters::HtmlSafe;
use axum::extract::State;
use axum::http::Uri;

use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use crate::{data, show};
use ringfort_apps::devices::DeviceState;
use ringfort_apps::devices::{DeviceList, DeviceQuery, DeviceRow, Filter};
use ringfort_base::units;
use ringfort_features::fleets::last_seen::DeviceCounts;
use ringfort_features::fleets::last_seen::table::ACTIVE_WINDOW_S;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::row::REPEATED_FAILURE_ALARM;

pub const PATH: &str = "/devices";
const ROWS_PER_PAGE: usize = 50;

#[derive(Template)]
#[template(path = "devices/page.html")]
struct DevicesPage {
    page: Page,
    query: DeviceQuery,
    fleet_names: Vec<String>,
    list: DeviceList,
    success_message: &'static str,
}

#[derive(Template)]
#[template(path = "devices/table.html")]
pub struct DeviceTable<'a> {
    page: &'a Page,
    list: &'a DeviceList,
}

impl HtmlSafe for DeviceTable<'_> {}

pub fn table<'a>(page: &'a Page, list: &'a DeviceList) -> DeviceTable<'a> {
    DeviceTable { page, list }
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let parameters = Query::parse(
        &uri,
        &["fleet", "search", "only", "within", "after", "done"],
    )?;
    let query = ringfort_http::devices::parse(&parameters, ROWS_PER_PAGE)?;
    let success_message = page::success_message_from_query(
        &parameters,
        &[(
            "removed",
            "The device is off the list until its next request.",
        )],
    )?;

    let list = node.devices.list(&query).await?;
    let fleet_names = node
        .control
        .state()
        .sections
        .fleets
        .keys()
        .cloned()
        .collect();
    page::render(&DevicesPage {
        page: Page::new(&node, &context, Section::Devices, "Devices"),
        query,
        fleet_names,
        list,
        success_message,
    })
}

/// Formats `number`, which is one of the device counts in `counts`. If these counts are estimates,
/// rounds `number` to two significant digits.
pub fn count(counts: &DeviceCounts, number: u64) -> String {
    if counts.is_exact {
        return units::count(number);
    }
    let rounding_step = 10_u64.pow(number.checked_ilog10().unwrap_or(0).saturating_sub(1));
    format!(
        "≈ {}",
        units::count((number + rounding_step / 2) / rounding_step * rounding_step)
    )
}

/// The CSS class and the label of a device's state.
pub fn state(device: &DeviceRow) -> (&'static str, &'static str) {
    match device.state {
        DeviceState::Online => ("ok", "Online"),
        DeviceState::Active => ("ok", "Active"),
        DeviceState::Quiet => ("info", "Quiet"),
        DeviceState::Blocked => ("bad", "Blocked"),
        DeviceState::TokenRefused => ("bad", "Token refused"),
        DeviceState::RateLimited => ("warn", "Rate limited"),
        DeviceState::NotSeen | DeviceState::Newer(_) => ("info", "Not seen"),
    }
}

pub fn alarm_label(alarm: &str) -> &str {
    if alarm == REPEATED_FAILURE_ALARM {
        "the timer keeps failing"
    } else {
        alarm
    }
}

impl DevicesPage {
    fn url(&self, filter: Filter, after_id: &str) -> String {
        let [fleet, search_text, after_id] = [
            self.query.fleet.as_deref().unwrap_or_default(),
            &self.query.text,
            after_id,
        ]
        .map(show::escaped);
        let window_parameter = self
            .query
            .active_window_s
            .map(|seconds| format!("&within={seconds}s"))
            .unwrap_or_default();
        format!(
            "{PATH}?fleet={fleet}&search={search_text}&only={}{window_parameter}&after={after_id}",
            filter.name()
        )
    }

    fn active_window_s(&self) -> u32 {
        self.query.active_window_s.unwrap_or(ACTIVE_WINDOW_S)
    }

    /// The selectable activity windows, in seconds. A device counts as active if it was seen within
    /// the window. A custom window from the URL is included.
    fn window_choices_s(&self) -> BTreeSet<u32> {
        BTreeSet::from([
            ACTIVE_WINDOW_S,
            2 * 3600,
            2 * 24 * 3600,
            30 * 24 * 3600,
            self.active_window_s(),
        ])
    }

    /// The label and URL of each filter, and whether that filter is selected.
    fn filter_links(&self) -> Vec<(&'static str, String, bool)> {
        let labels = ["All", "Active", "Quiet", "Alarm", "Refused", "Blocked"];
        labels
            .into_iter()
            .zip(Filter::ALL)
            .map(|(label, filter)| (label, self.url(filter, ""), filter == self.query.filter))
            .collect()
    }

    fn first_page_url(&self) -> Option<String> {
        (!self.query.after_id.is_empty()).then(|| self.url(self.query.filter, ""))
    }

    fn next_page_url(&self) -> Option<String> {
        self.list
            .next
            .as_ref()
            .map(|after_id| self.url(self.query.filter, after_id))
    }
}

impl DeviceTable<'_> {
    fn device_url(&self, device: &DeviceRow) -> Option<String> {
        let fleet = device.fleet.as_ref()?;
        if !self.page.caller.may(Need::ReadData) {
            return None;
        }

        Some(format!(
            "/fleets/{fleet}/device?id={}",
            data::escape(device.id.as_bytes())
        ))
    }
}
