//! The web console renders its pages on the server, and a small script keeps them live. A handler parses the request,
//! calls `Node` and renders the result. It holds no business logic. Each page has one handler file and one template.

use std::sync::Arc;

use axum::{Extension, Router, middleware};

use crate::data::imports::Imports;
use crate::inside::{convergence, runtime, timeline};
use crate::live::Drawn;
use crate::members::one;
use crate::settings::{
    audit, backups, certificates, invites, labels, password, running, shared, tokens, updates, users,
};
use ringfort_http::route::{Route, RouteSet};
use ringfort_http::routing::{get, post};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub mod activity;
pub mod alarms;
mod app;
pub mod asset;
pub mod chart;
pub mod crashes;
pub mod data;
mod definition;
pub mod documents;
mod fleets;
pub mod form;
pub mod inside;
pub mod live;
pub mod login;
pub mod logs;
pub mod manual;
pub mod members;
mod monitoring;
pub mod overview;
pub mod page;
mod parts;
pub mod presence;
mod queues;
pub mod rescue;
pub mod ring;
pub mod settings;
pub mod show;
pub mod sinks;
pub mod site;
pub mod sources;
pub mod support;
pub mod tasks;
pub mod theme;
mod under_path;
pub mod upload;

/// Every page, and what it needs.
const ROUTES: &[Route] = &[
    Route::new("GET", asset::PATH, Need::Nothing, "Style, script and icons of the console", || get(asset::show)),
    Route::new("GET", "/", Need::Observe, "Overview: how the cluster is", || get(overview::show)),
    Route::new(
        "GET",
        members::LIST,
        Need::Observe,
        "Every machine, whether it is there and serves, and how it does",
        || get(members::list),
    ),
    Route::new(
        "POST",
        members::INVITE,
        Need::Admin,
        "Make the line that brings in a machine; it is shown once",
        || post(members::invite),
    ),
    Route::new("GET", one::ONE, Need::Observe, "One machine: what it owns, what comes to it, how it was seen", || {
        get(one::show)
    }),
    Route::new("POST", one::DRAIN, Need::Operate, "Ask devices to use other machines", || post(one::drain)),
    Route::new("POST", one::RESTART, Need::Operate, "Restart it", || post(one::restart)),
    Route::new("POST", one::UNDRAIN, Need::Operate, "Let devices use it again", || post(one::undrain)),
    Route::new("POST", one::LEAVE, Need::Operate, "Let it give away what it owns and go", || post(one::leave)),
    Route::new("POST", one::REMOVE, Need::Operate, "Strike it off", || post(one::remove)),
    Route::new("POST", one::REPLACE, Need::Operate, "Put another machine in its places", || post(one::replace)),
    Route::new(
        "POST",
        one::SUCCESSOR,
        Need::Admin,
        "Make the line for a new machine in its place; it is shown once",
        || post(one::invite),
    ),
    Route::new("GET", ring::RING, Need::Observe, "Who owns what, drawn; where a key is; plan and transfers", || {
        get(ring::show)
    }),
    Route::new("POST", ring::STAGE, Need::Operate, "Stage a plan for all machines", || post(ring::stage)),
    Route::new("POST", ring::COMMIT, Need::Operate, "Begin what is staged", || post(ring::commit)),
    Route::new("POST", ring::CLEAR, Need::Operate, "Drop what is staged", || post(ring::clear)),
    Route::new("POST", ring::PAUSE, Need::Operate, "Let transfers wait, on all machines, for a time", || {
        post(ring::pause)
    }),
    Route::new("POST", ring::RESUME, Need::Operate, "Let them go on", || post(ring::resume)),
    Route::new("GET", data::BUCKETS, Need::ReadData, "All buckets, and what each promises", || {
        get(data::buckets::show)
    }),
    Route::new("GET", data::NEW_BUCKET, Need::Data, "What a new bucket would promise, by plain questions", || {
        get(data::wizard::show)
    }),
    Route::new("POST", data::NEW_BUCKET, Need::Data, "Make that bucket", || post(data::wizard::make)),
    Route::new("GET", data::BUCKET, Need::ReadData, "A bucket's keys by prefix, page by page", || {
        get(data::keys::show)
    }),
    Route::new("GET", "/data/{bucket}/changes", Need::ReadData, "Events that keep a list of keys live", || {
        get(data::keys::changes)
    }),
    Route::new("GET", data::ABOUT, Need::ReadData, "A bucket's definition, import and export", || {
        get(data::about::show)
    }),
    Route::new("POST", data::ABOUT, Need::Data, "Change a bucket", || post(data::about::change)),
    Route::new("GET", data::IMPORT_NEW, Need::Data, "The form of an import", || get(data::upload::ask)),
    Route::new("POST", data::IMPORT, Need::Data, "Import a file", || post(data::upload::import)),
    Route::new("POST", data::IMPORT_NEW, Need::Data, "Import a file into a bucket of any name", || {
        post(data::upload::import_new)
    }),
    Route::new("GET", data::IMPORTED, Need::Data, "An import, while it runs and when it is over", || {
        get(data::imports::show)
    }),
    Route::new("GET", data::IMPORT_ERRORS, Need::Data, "Its rows that were not stored, as a file", || {
        get(data::imports::errors)
    }),
    Route::new("POST", data::REMOVE, Need::Data, "Remove a bucket and its data", || post(data::about::remove)),
    Route::new("GET", data::NEW_KEY, Need::Data, "The form of a new key", || get(data::edit::blank)),
    Route::new("POST", data::NEW_KEY, Need::Data, "Write a new key", || post(data::edit::make)),
    Route::new(
        "GET",
        data::KEY,
        Need::ReadData,
        "One key: its values, what is known of it, code that reaches it",
        || get(data::value::show),
    ),
    Route::new("POST", data::KEY, Need::Data, "Write a key", || post(data::edit::save)),
    Route::new("GET", data::RAW, Need::ReadData, "The bytes of a value, as a download or a picture", || {
        get(data::value::raw)
    }),
    Route::new("GET", data::record::PATH, Need::Data, "The fields of a record, each with its form", || {
        get(data::record::show)
    }),
    Route::new("POST", data::record::PATH, Need::Data, "Change one field", || post(data::record::change)),
    Route::new("GET", data::indexes::PATH, Need::ReadData, "A bucket's indexes, and how far they are built", || {
        get(data::indexes::show)
    }),
    Route::new("POST", data::indexes::PATH, Need::Data, "Create an index", || post(data::indexes::create)),
    Route::new("POST", data::indexes::REMOVE, Need::Data, "Remove an index", || post(data::indexes::remove)),
    Route::new("POST", data::KEEP, Need::Data, "Keep one of several values", || post(data::edit::keep)),
    Route::new("POST", data::DELETE, Need::Data, "Delete a key", || post(data::edit::delete)),
    Route::new("POST", data::selection::PATH, Need::Data, "Delete selected keys", || post(data::selection::delete)),
    Route::new("POST", data::files::UPLOAD, Need::Data, "Upload a file", || post(data::files::upload)).taking_a_file(),
    Route::new("POST", data::files::DELETE, Need::Data, "Delete a file", || post(data::files::delete)),
    Route::new("POST", data::queue::PUT, Need::Data, "Put a job", || post(data::queue::put)),
    Route::new("POST", data::queue::ORDER, Need::Data, "Retry, drop or cancel jobs", || post(data::queue::order)),
    Route::new("POST", data::register::RESTORE, Need::Operate, "Restore a refused state", || post(data::register::act)),
    Route::new("POST", data::register::FREE, Need::Operate, "Free an id of a register", || post(data::register::act)),
    Route::new("POST", data::register::DISCARD, Need::Data, "Discard a refused state", || post(data::register::act)),
    Route::new("GET", presence::PATH, Need::ReadData, "Who is online", || get(presence::show)),
    Route::new("GET", documents::LIST, Need::ReadData, "All documents", || get(documents::list)),
    Route::new("POST", documents::LIST, Need::Data, "Make a document", || post(documents::make)),
    Route::new("GET", documents::ONE, Need::ReadData, "A document's versions, a diff and an editor", || {
        get(documents::show)
    }),
    Route::new("POST", documents::ONE, Need::Data, "Add, cancel or remove a version", || post(documents::change)),
    Route::new("GET", documents::ROUTES, Need::ReadRoutes, "The routing table, and where a path leads", || {
        get(documents::show)
    }),
    Route::new("POST", documents::ROUTES, Need::Routes, "Replace it, or cancel a staged one", || {
        post(documents::change)
    }),
    Route::new("GET", sinks::LIST, Need::Observe, "All sinks", || get(sinks::list)),
    Route::new("POST", sinks::LIST, Need::Operate, "Make a sink", || post(sinks::create)),
    Route::new("GET", sinks::ONE, Need::Observe, "One sink, its parked events and its balance", || get(sinks::show)),
    Route::new("POST", sinks::ONE, Need::Operate, "Change a sink", || post(sinks::change)),
    Route::new("POST", sinks::ACTION, Need::Operate, "Pause, copy, resend, park, retry, drop or remove", || {
        post(sinks::act)
    }),
    Route::new("GET", sources::LIST, Need::Observe, "All sources", || get(sources::list)),
    Route::new("POST", sources::LIST, Need::Operate, "Make a source", || post(sources::create)),
    Route::new("GET", sources::ONE, Need::Observe, "One source and its runs", || get(sources::show)),
    Route::new("POST", sources::ONE, Need::Operate, "Change a source", || post(sources::change)),
    Route::new("POST", sources::ACTION, Need::Operate, "Run, pause, resume, approve or remove it", || {
        post(sources::act)
    }),
    Route::new("GET", "/queues", Need::Observe, "All job queues", || get(queues::list)),
    Route::new("GET", tasks::LIST, Need::Observe, "All tasks and programs", || get(tasks::list)),
    Route::new("POST", tasks::LIST, Need::Operate, "Create a task", || post(tasks::create)),
    Route::new("POST", tasks::ONE, Need::Operate, "Change a task", || post(tasks::change)),
    Route::new("GET", site::PATH, Need::Observe, "The second site", || get(site::show)),
    Route::new("POST", "/site/invite", Need::Operate, "Make the line for it; it is shown once", || post(site::invite)),
    Route::new("POST", "/site/link", Need::Operate, "Link to the site that invites", || post(site::link)),
    Route::new("POST", "/site/compare", Need::ReadData, "Compare the sites", || post(site::compare)),
    Route::new("POST", "/site/copy", Need::Operate, "Send all linked keys again", || post(site::copy)),
    Route::new("POST", "/site/remove", Need::Operate, "Remove the link", || post(site::remove)),
    Route::new("GET", tasks::ONE, Need::Observe, "One task and its ledger", || get(tasks::show)),
    Route::new("POST", tasks::ACTION, Need::Operate, "Run, pause, resume or remove a task", || post(tasks::act)),
    Route::new("GET", page::LIVE_PATH, Need::Observe, "Events that keep an open page live", || get(live::stream)),
    Route::new("GET", "/sign-in", Need::Nothing, "The way in", || get(login::ask)),
    Route::new("POST", "/sign-in", Need::Nothing, "Sign in with name and password", || post(login::sign_in)),
    Route::new("GET", login::LINK, Need::Nothing, "Sign in with a one-time link", || get(login::open_link)),
    Route::new(
        "POST",
        login::LINK,
        Need::Nothing,
        "The same by a button, where the link was not opened by hand",
        || post(login::use_link),
    ),
    Route::new("GET", "/sign-in/oidc", Need::Nothing, "Begin a single sign-on", || get(login::sign_on::begin)),
    Route::new("GET", login::sign_on::CALLBACK, Need::Nothing, "Return from the provider", || {
        get(login::sign_on::finish)
    }),
    Route::new("POST", "/sign-out", Need::SignedIn, "Sign out", || post(login::sign_out)),
    Route::new("GET", "/claim", Need::Nothing, "The first run: who owns this node?", || get(login::ask_claim)),
    Route::new("POST", "/claim", Need::Nothing, "Make the first user with the claim code", || post(login::claim)),
    Route::new("GET", inside::SHARED, Need::Observe, "Leads to whether all machines hold the same", || {
        get(inside::moved)
    }),
    Route::new(
        "GET",
        activity::ACTIVITY,
        Need::Observe,
        "What happened: changes, logs and crashes, with one search",
        || get(activity::show),
    ),
    Route::new("GET", timeline::TIMELINE, Need::Observe, "What changed, and what it follows from", || {
        get(timeline::show)
    }),
    Route::new(
        "GET",
        convergence::CONVERGENCE,
        Need::Observe,
        "Whether all machines hold the same, and where not",
        || get(convergence::show),
    ),
    Route::new("GET", "/refused", Need::Observe, "Refused requests", || get(monitoring::refused)),
    Route::new("GET", "/outcomes", Need::Observe, "What clients get", || get(monitoring::outcomes)),
    Route::new("GET", "/requests", Need::Observe, "Slow requests and busy keys", || get(monitoring::requests)),
    Route::new("GET", "/availability", Need::Observe, "Availability and outages", || get(monitoring::availability)),
    Route::new("GET", crashes::LIST, Need::Observe, "What failed in the cluster, by cause", || get(crashes::list)),
    Route::new("GET", crashes::ONE, Need::Observe, "One crash report, to read", || get(crashes::show)),
    Route::new(
        "GET",
        runtime::RUNTIME,
        Need::Observe,
        "What runs inside a machine, how busy it is, and what failed",
        || get(runtime::runtime),
    ),
    Route::new("GET", runtime::INSIDE, Need::Observe, "What a machine uses, and its configuration", || {
        get(runtime::within)
    }),
    Route::new("GET", inside::LAB, Need::Observe, "Leads to *What if…* on the ring", || get(inside::moved)),
    Route::new("GET", logs::LOGS, Need::Observe, "What all machines said, filtered, page by page", || get(logs::show)),
    Route::new("GET", logs::DOWNLOAD, Need::Observe, "The same lines as a file", || get(logs::download)),
    Route::new("GET", support::PATH, Need::Observe, "Files for the vendor's support", || get(support::show)),
    Route::new("POST", support::PATH, Need::Observe, "Make one", || post(support::make)),
    Route::new("POST", support::SEND, Need::Operate, "Send one", || post(support::send)),
    Route::new("GET", "/settings", Need::Observe, "What is set up, and where", || get(settings::summary::show)),
    Route::new("GET", "/settings/users", Need::Admin, "All users", || get(users::list)),
    Route::new("POST", "/settings/users", Need::Admin, "Add a user", || post(users::add)),
    Route::new("GET", users::ONE, Need::Admin, "One user", || get(users::show)),
    Route::new("POST", users::PASSWORD, Need::Admin, "Give a user a new password", || post(users::new_password)),
    Route::new("POST", users::SCOPES, Need::Admin, "Change what a user may do", || post(users::change_scopes)),
    Route::new("POST", users::LINK, Need::Admin, "Make a one-time sign-in link", || post(users::make_link)),
    Route::new("POST", users::REMOVE, Need::Admin, "Remove a user", || post(users::remove)),
    Route::new("GET", "/settings/tokens", Need::Admin, "All tokens", || get(tokens::list)),
    Route::new("POST", "/settings/tokens", Need::Admin, "Make a token; its secret is shown once", || post(tokens::add)),
    Route::new("GET", tokens::ONE, Need::Admin, "One token", || get(tokens::show)),
    Route::new("POST", tokens::REMOVE, Need::Admin, "Remove a token", || post(tokens::remove)),
    Route::new("GET", fleets::LIST, Need::Admin, "All fleets", || get(fleets::list)),
    Route::new("POST", fleets::LIST, Need::Admin, "Create a fleet", || post(fleets::create)),
    Route::new("GET", fleets::ONE, Need::Admin, "One fleet and its blocked devices", || get(fleets::show)),
    Route::new("POST", fleets::ONE, Need::Admin, "Change a fleet", || post(fleets::change)),
    Route::new("POST", fleets::REMOVE, Need::Admin, "Remove a fleet", || post(fleets::remove)),
    Route::new("GET", fleets::DEVICE, Need::Admin, "One device", || get(fleets::device::show)),
    Route::new("POST", fleets::DEVICE, Need::Admin, "Block a device, or unblock it", || post(fleets::block)),
    Route::new("GET", app::PAGE, Need::Observe, "The app", || get(app::show)),
    Route::new("GET", app::LOG, Need::Data, "The app's log", || get(app::log)),
    Route::new("GET", app::objects::PAGE, Need::Data, "An object of the app", || get(app::objects::show)),
    Route::new("POST", app::objects::PAGE, Need::Data, "Call or wake it", || post(app::objects::call)),
    Route::new("POST", app::SERVER, Need::Admin, "Set or remove the address of a server", || post(app::set_server)),
    Route::new("POST", app::PLAN, Need::Admin, "Upload a package and see its plan", || post(app::plan)),
    Route::new("POST", app::PAGE, Need::Admin, "Apply the package, roll the app back, or remove it", || {
        post(app::order)
    }),
    Route::new("GET", "/settings/invites", Need::Admin, "Open invites", || get(invites::list)),
    Route::new("POST", "/settings/invites/{id}/remove", Need::Admin, "Remove an invite", || post(invites::remove)),
    Route::new("GET", certificates::PATH, Need::Observe, "Authority and certificate", || get(certificates::show)),
    Route::new("POST", certificates::PATH, Need::Admin, "Upload a certificate for this machine", || {
        post(certificates::upload)
    }),
    Route::new("POST", certificates::REPLACE, Need::Admin, "A step in replacing the authority", || {
        post(certificates::replace)
    }),
    Route::new("POST", certificates::REMOVE, Need::Admin, "Remove the uploaded certificate", || {
        post(certificates::remove)
    }),
    Route::new("GET", labels::SIGN_ON, Need::Admin, "Settings of single sign-on", || get(shared::show)),
    Route::new("GET", "/settings/contacts", Need::Observe, "What the cluster may contact", || {
        get(settings::contacts::show)
    }),
    Route::new("GET", "/settings/about", Need::Observe, "This release and its parts", || get(settings::about::show)),
    Route::new("GET", "/settings/about/sbom", Need::Observe, "The bill of materials", || {
        get(settings::about::bill_of_materials)
    }),
    Route::new("GET", "/settings/about/notices", Need::Observe, "The licence notices", || {
        get(settings::about::notices)
    }),
    Route::new("GET", labels::MAIL, Need::Observe, "Settings of alarm mail", || get(shared::show)),
    Route::new("GET", labels::VENDOR, Need::Observe, "The vendor's addresses", || get(shared::show)),
    Route::new("GET", labels::CONNECTIONS, Need::Observe, "SNMP, CORS and what the owner allows", || get(shared::show)),
    Route::new("POST", shared::CHANGE, Need::Admin, "Save a group of settings, and test it", || post(shared::change)),
    Route::new("GET", "/settings/configuration", Need::Observe, "The configuration, and where it came from", || {
        get(running::configuration)
    }),
    Route::new("GET", "/settings/backups", Need::Admin, "Backups, and the way back", || get(backups::show)),
    Route::new("GET", backups::PROGRESS, Need::Admin, "Backups and restores in progress", || get(backups::progress)),
    Route::new("POST", "/settings/backups/restore", Need::Admin, "Restore a backup", || post(backups::restore)),
    Route::new("GET", updates::PATH, Need::Observe, "Which release runs where, and the update to another", || {
        get(updates::show)
    }),
    Route::new("POST", updates::PATH, Need::Admin, "Bring a release", || post(updates::upload)),
    Route::new("POST", updates::ORDER, Need::Admin, "Let the update begin, wait, or go back", || post(updates::order)),
    Route::new("GET", "/settings/audit", Need::Admin, "Who changed what", || get(audit::list)),
    Route::new("GET", password::PATH, Need::SignedIn, "One's own password", || get(password::show)),
    Route::new("POST", password::PATH, Need::SignedIn, "Change it, which ends one's other sessions", || {
        post(password::change)
    }),
    Route::new("POST", running::RELOAD, Need::Admin, "Read the configuration again", || post(running::reload)),
    Route::new("GET", manual::WITHOUT_SLASH, Need::Nothing, "Leads to the manual", || get(manual::add_slash)),
    Route::new("GET", manual::HOME, Need::Nothing, "The manual's index and search", || get(manual::show)),
    Route::new("GET", manual::PAGE, Need::Nothing, "A page of the manual", || get(manual::show)),
    Route::new("POST", "/theme", Need::Nothing, "Keep the choice of a theme", || post(theme::choose)),
];

/// What is served to browsers.
#[must_use]
pub fn route_set() -> RouteSet {
    RouteSet { rows: ROUTES, layers, refuse: page::refuse_at_the_gate, under: "/" }
}

fn layers(node: &Node, router: Router<Node>) -> Router<Node> {
    let router = router.layer(Extension(Arc::<Drawn>::default())).layer(Extension(Arc::<Imports>::default()));
    let router = router.layer(middleware::from_fn_with_state(node.clone(), page::wrap_response));
    router.layer(middleware::from_fn(under_path::add_prefix))
}
