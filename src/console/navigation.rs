//! The console's navigation: the main menu of sections, and each section's tabs. Only pages that
//! the caller may open are listed.

use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::documents::routes;
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::caller::Caller;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    Overview,
    Machines,
    Devices,
    App,
    Data,
    Diagnostics,
    Settings,
    /// For pages outside the menu, such as the sign-in page.
    Standalone,
}

/// A link in the navigation. For a tab or a subpage, `name` must equal the title of the linked
/// page, because `Tabs::of` finds the current tab by that title.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MenuEntry {
    pub name: &'static str,
    pub path: &'static str,
    /// The permission that the page requires.
    pub permission: Need,
    pub section: Section,
}

/// The tab bar above a page.
pub struct Tabs {
    pub visible: Vec<MenuEntry>,
    /// The tabs of features that the cluster does not use. They are collapsed into a "More" menu.
    pub collapsed: Vec<MenuEntry>,
    /// The name of the highlighted tab. On a subpage, this is the subpage's parent tab.
    pub current: &'static str,
    /// The subpages of the highlighted tab: less frequently used pages without a tab of their own.
    pub subpages: Vec<MenuEntry>,
}

const fn entry(
    section: Section,
    name: &'static str,
    path: &'static str,
    permission: Need,
) -> MenuEntry {
    MenuEntry {
        name,
        path,
        permission,
        section,
    }
}

const MENU: [MenuEntry; 7] = [
    entry(Section::Overview, "Overview", "/", Need::Observe),
    entry(Section::Machines, "Machines", "/members", Need::Observe),
    entry(Section::Devices, "Devices", "/devices", Need::ReadData),
    entry(Section::App, "App", "/application", Need::Observe),
    entry(Section::Data, "Data", "/data", Need::ReadData),
    entry(
        Section::Diagnostics,
        "Diagnostics",
        "/outcomes",
        Need::Observe,
    ),
    entry(Section::Settings, "Settings", "/settings", Need::Observe),
];

const TABS: [MenuEntry; 25] = [
    entry(Section::Machines, "Machines", "/members", Need::Observe),
    entry(Section::Machines, "Ring", "/ring", Need::Observe),
    entry(Section::Machines, "Copies", "/convergence", Need::Observe),
    entry(Section::Machines, "Standby", "/standby", Need::Observe),
    entry(Section::Machines, "Second site", "/site", Need::Observe),
    entry(Section::Devices, "Devices", "/devices", Need::ReadData),
    entry(Section::Devices, "Fleets", "/fleets", Need::Admin),
    entry(Section::Devices, "Presence", "/presence", Need::ReadData),
    entry(Section::App, "App", "/application", Need::Observe),
    entry(Section::App, "Objects", "/application/objects", Need::Data),
    entry(Section::App, "Queues", "/queues", Need::Observe),
    entry(Section::App, "Tasks", "/tasks", Need::Observe),
    entry(Section::Data, "Data", "/data", Need::ReadData),
    entry(Section::Data, "Documents", "/documents", Need::ReadData),
    entry(Section::Data, "Routes", "/routes", Need::ReadData),
    entry(Section::Data, "Sources", "/sources", Need::Observe),
    entry(Section::Data, "Sinks", "/sinks", Need::Observe),
    entry(Section::Diagnostics, "Outcomes", "/outcomes", Need::Observe),
    entry(Section::Diagnostics, "Timeline", "/timeline", Need::Observe),
    entry(Section::Diagnostics, "Logs", "/logs", Need::Observe),
    entry(Section::Diagnostics, "Crashes", "/crashes", Need::Observe),
    entry(Section::Diagnostics, "Support", "/support", Need::Observe),
    entry(Section::Settings, "Settings", "/settings", Need::Observe),
    entry(Section::Settings, "Users", "/settings/users", Need::Admin),
    entry(Section::Settings, "Tokens", "/settings/tokens", Need::Admin),
];

/// The subpages (rarely used pages without a tab of their own), each with the name of its parent
/// tab. Most settings pages are neither subpages nor [`TABS`]: `/settings` links to them.
const SUBPAGES: [(&str, MenuEntry); 6] = [
    (
        "Machines",
        entry(
            Section::Machines,
            "Invites",
            "/settings/invites",
            Need::Admin,
        ),
    ),
    (
        "Outcomes",
        entry(
            Section::Diagnostics,
            "Refused requests",
            "/refused",
            Need::Observe,
        ),
    ),
    (
        "Outcomes",
        entry(
            Section::Diagnostics,
            "Slow and busy",
            "/requests",
            Need::Observe,
        ),
    ),
    (
        "Outcomes",
        entry(
            Section::Diagnostics,
            "Availability",
            "/availability",
            Need::Observe,
        ),
    ),
    (
        "Timeline",
        entry(Section::Diagnostics, "Activity", "/activity", Need::Observe),
    ),
    (
        "Support",
        entry(
            Section::Diagnostics,
            "Check-ins",
            "/support/check-ins",
            Need::Observe,
        ),
    ),
];

/// Returns the main menu. Each entry links to the first page in its section that `caller` may open.
pub fn menu(caller: &Caller) -> Vec<MenuEntry> {
    let first_allowed_page = |section_entry: &MenuEntry| {
        let first_page = [section_entry]
            .into_iter()
            .chain(&TABS)
            .find(|page| page.section == section_entry.section && caller.may(page.permission))?;
        Some(MenuEntry {
            name: section_entry.name,
            ..*first_page
        })
    };
    MENU.iter().filter_map(first_allowed_page).collect()
}

/// Returns the paths of the tabs for features that the cluster does not use.
pub fn unused_tab_paths(node: &Node) -> Vec<&'static str> {
    let state = node.control.state();
    let documents = &state.sections.documents.all;
    let sinks = &state.sections.sinks.by_name;

    let feature_usage = [
        ("/standby", state.sections.standby.pair.is_some()),
        ("/site", state.site_link().is_some()),
        (
            "/presence",
            !node.presence.enabled_bucket_names().is_empty(),
        ),
        (
            "/application/objects",
            !node.objects.class_names().is_empty(),
        ),
        (
            "/queues",
            state
                .buckets
                .values()
                .any(|bucket| bucket.definition.kind == Kind::Queue),
        ),
        (
            "/tasks",
            state
                .tasks
                .by_name
                .keys()
                .any(|name| !state.sections.sources.contains_key(name)),
        ),
        (
            "/documents",
            documents.keys().any(|name| name != routes::DOCUMENT_NAME),
        ),
        ("/routes", documents.contains_key(routes::DOCUMENT_NAME)),
        ("/sources", !state.sections.sources.is_empty()),
        ("/sinks", sinks.keys().any(|name| name != SITE_SINK_NAME)),
    ];

    feature_usage
        .into_iter()
        .filter(|(_, is_used)| !is_used)
        .map(|(path, _)| path)
        .collect()
}

impl Tabs {
    /// Returns the tab bar for the page with this title, or `None` if the page belongs to no tab.
    pub fn of(
        section: Section,
        title: &str,
        caller: &Caller,
        unused_paths: &[&str],
    ) -> Option<Self> {
        let is_allowed =
            |entry: &MenuEntry| entry.section == section && caller.may(entry.permission);
        let page_tab_name = TABS
            .iter()
            .find(|tab| is_allowed(tab) && tab.name == title)
            .map(|tab| tab.name);
        let parent_tab_name = SUBPAGES
            .iter()
            .find(|(_, page)| is_allowed(page) && page.name == title)
            .map(|(tab_name, _)| *tab_name);
        let current = page_tab_name
            .or(parent_tab_name)
            .or((section == Section::Settings).then_some("Settings"))?;

        let (collapsed, visible) = TABS
            .into_iter()
            .filter(is_allowed)
            .partition(|tab| tab.name != current && unused_paths.contains(&tab.path));
        let subpages = SUBPAGES
            .iter()
            .filter(|(tab_name, page)| *tab_name == current && is_allowed(page))
            .map(|(_, page)| *page);
        Some(Self {
            visible,
            collapsed,
            current,
            subpages: subpages.collect(),
        })
    }
}
