//! The console's sections and their tabs. A visitor sees only the pages that they may open.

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
    /// The page belongs to no section of the menu, like the sign-in page.
    Standalone,
}

/// A page in the navigation. `name` equals the title of the page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MenuEntry {
    pub name: &'static str,
    pub path: &'static str,
    /// The permission that the page requires.
    pub need: Need,
    pub section: Section,
}

/// The navigation above one page.
pub struct Tabs {
    pub visible: Vec<MenuEntry>,
    /// The tabs of features that the cluster does not use. They are collapsed into a "More" menu.
    pub collapsed: Vec<MenuEntry>,
    /// The name of the highlighted tab: the page's own tab, or the tab under which the page is
    /// listed.
    pub current: &'static str,
    /// The less frequently used pages that are listed under the highlighted tab.
    pub subpages: Vec<MenuEntry>,
}

const fn entry(section: Section, name: &'static str, path: &'static str, need: Need) -> MenuEntry {
    MenuEntry {
        name,
        path,
        need,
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

const TABS: [MenuEntry; 24] = [
    entry(Section::Machines, "Machines", "/members", Need::Observe),
    entry(Section::Machines, "Ring", "/ring", Need::Observe),
    entry(Section::Machines, "Copies", "/convergence", Need::Observe),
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

/// Less frequently used pages that have no tab of their own, each with the name of the tab under
/// which it is listed. Most settings pages are in neither table, because `/settings` links to them.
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

/// Returns the main menu. Each section links to the first of its pages that the visitor may open.
pub fn menu(caller: &Caller) -> Vec<MenuEntry> {
    let first_allowed_page = |entry: &MenuEntry| {
        let first_page = [entry]
            .into_iter()
            .chain(&TABS)
            .find(|page| page.section == entry.section && caller.may(page.need))?;
        Some(MenuEntry {
            name: entry.name,
            ..*first_page
        })
    };
    MENU.iter().filter_map(first_allowed_page).collect()
}

/// Returns the paths of the tabs whose feature the cluster does not use.
pub fn unused_tab_paths(node: &Node) -> Vec<&'static str> {
    let state = node.control.state();
    let documents = &state.sections.documents.all;
    let sinks = &state.sections.sinks.by_name;

    let features = [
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

    features
        .into_iter()
        .filter(|(_, is_used)| !is_used)
        .map(|(path, _)| path)
        .collect()
}

impl Tabs {
    /// Returns the tabs for the page with this title, or `None` if the page belongs to no tab.
    pub fn of(
        section: Section,
        title: &str,
        caller: &Caller,
        unused_paths: &[&str],
    ) -> Option<Self> {
        let is_allowed = |entry: &MenuEntry| entry.section == section && caller.may(entry.need);
        let own_tab = TABS
            .iter()
            .find(|tab| is_allowed(tab) && tab.name == title)
            .map(|tab| tab.name);
        let parent_tab = SUBPAGES
            .iter()
            .find(|(_, page)| is_allowed(page) && page.name == title)
            .map(|(tab, _)| *tab);
        let current = own_tab
            .or(parent_tab)
            .or((section == Section::Settings).then_some("Settings"))?;

        let (collapsed, visible) = TABS
            .into_iter()
            .filter(is_allowed)
            .partition(|tab| tab.name != current && unused_paths.contains(&tab.path));
        let subpages = SUBPAGES
            .iter()
            .filter(|(tab, page)| *tab == current && is_allowed(page))
            .map(|(_, page)| *page);
        Some(Self {
            visible,
            collapsed,
            current,
            subpages: subpages.collect(),
        })
    }
}
