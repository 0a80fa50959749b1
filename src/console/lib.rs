//! The web console renders its pages on the server, and a small script keeps them live. A handler
//! parses the request, calls `Node` and renders the result. It holds no business logic. Each page
//! has one handler file and one template.

use std::sync::{Arc, OnceLock};

use axum::{Extension, Router, middleware};

use crate::data::imports::Imports;
use crate::inside::{convergence, runtime, timeline};
use crate::members::one;
use crate::respond::Responder;
use crate::settings::{
    audit, backups, certificates, invites, labels, password, running, shared, tokens, updates,
    users,
};
use ringfort_http::route::{Route, RouteSet};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

pub mod activity;
mod advice;
pub mod alarms;
mod app;
pub mod asset;
pub mod chart;
pub mod check_ins;
pub mod crashes;
mod curves;
pub mod data;
mod definition;
mod devices;
mod dispatch;
pub mod documents;
mod fleets;
pub mod form;
mod html;
pub mod inside;
pub mod live;
pub mod login;
pub mod logs;
mod machine_charts;
pub mod manual;
pub mod members;
mod monitoring;
mod navigation;
mod outcomes;
pub mod overview;
pub mod page;
mod parts;
pub mod presence;
mod queues;
pub mod rescue;
mod respond;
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

/// The console's routes, each with the access that it requires.
#[expect(clippy::too_many_lines, reason = "a table")]
fn routes() -> Vec<Route> {
    vec![
        Route::get(
            asset::PATH,
            Need::Nothing,
            "Style, script and icons of the console",
            asset::show,
        ),
        Route::get("/", Need::Observe, "Cluster overview", overview::show),
        Route::get(
            members::LIST,
            Need::Observe,
            "All machines with their state and health",
            members::list,
        ),
        Route::post(
            members::INVITE,
            Need::Admin,
            "Create a join command, shown only once",
            members::invite,
        ),
        Route::get(
            one::ONE,
            Need::Observe,
            "One machine: its partitions, transfers and history",
            one::show,
        ),
        Route::post(one::DRAIN, Need::Operate, "Drain a machine", one::drain),
        Route::post(
            one::RESTART,
            Need::Operate,
            "Restart a machine",
            one::restart,
        ),
        Route::post(
            one::UNDRAIN,
            Need::Operate,
            "Let devices use a drained machine again",
            one::undrain,
        ),
        Route::post(
            one::LEAVE,
            Need::Operate,
            "Hand off a machine's data, then remove it",
            one::leave,
        ),
        Route::post(
            one::REMOVE,
            Need::Operate,
            "Remove a permanently lost machine",
            one::remove,
        ),
        Route::post(
            one::REPLACE,
            Need::Operate,
            "Replace a machine with another",
            one::replace,
        ),
        Route::post(
            one::SUCCESSOR,
            Need::Admin,
            "Create a replacement's join command, shown only once",
            one::invite,
        ),
        Route::get(
            ring::RING,
            Need::Observe,
            "Ring diagram, key lookup, plan and transfers",
            ring::show,
        ),
        Route::post(
            ring::STAGE,
            Need::Operate,
            "Stage a plan for all machines",
            ring::stage,
        ),
        Route::post(
            ring::COMMIT,
            Need::Operate,
            "Commit the staged plan",
            ring::commit,
        ),
        Route::post(
            ring::CLEAR,
            Need::Operate,
            "Discard the staged plan",
            ring::clear,
        ),
        Route::post(
            ring::PAUSE,
            Need::Operate,
            "Pause handoff on all machines for a time",
            ring::pause,
        ),
        Route::post(ring::RESUME, Need::Operate, "Resume handoff", ring::resume),
        Route::get(
            data::BUCKETS,
            Need::ReadData,
            "All buckets with their guarantees",
            data::buckets::show,
        ),
        Route::get(
            data::NEW_BUCKET,
            Need::Data,
            "Wizard for a new bucket",
            data::wizard::show,
        ),
        Route::post(
            data::NEW_BUCKET,
            Need::Data,
            "Create a bucket",
            data::wizard::make,
        ),
        Route::get(
            data::BUCKET,
            Need::ReadData,
            "A bucket's keys by prefix, page by page",
            data::keys::show,
        ),
        Route::get(
            "/data/{bucket}/changes",
            Need::ReadData,
            "Live updates for a key list",
            data::keys::changes,
        ),
        Route::get(
            data::ABOUT,
            Need::ReadData,
            "A bucket's definition, import and export",
            data::about::show,
        ),
        Route::get(
            data::export::PATH,
            Need::ReadData,
            "Download a bucket",
            data::export::download,
        ),
        Route::post(
            data::ABOUT,
            Need::Data,
            "Change a bucket",
            data::about::change,
        ),
        Route::get(
            data::IMPORT_NEW,
            Need::Data,
            "Import form",
            data::upload::ask,
        ),
        Route::post(
            data::IMPORT,
            Need::Data,
            "Import a file",
            data::upload::import,
        ),
        Route::post(
            data::IMPORT_NEW,
            Need::Data,
            "Import a file into a bucket of any name",
            data::upload::import_new,
        ),
        Route::get(
            data::IMPORTED,
            Need::Data,
            "An import's progress or result",
            data::imports::show,
        ),
        Route::get(
            data::IMPORT_ERRORS,
            Need::Data,
            "Download an import's rejected rows",
            data::imports::errors,
        ),
        Route::post(
            data::REMOVE,
            Need::Data,
            "Remove a bucket and its data",
            data::about::remove,
        ),
        Route::get(
            data::NEW_KEY,
            Need::Data,
            "Form for a new key",
            data::edit::blank,
        ),
        Route::post(
            data::NEW_KEY,
            Need::Data,
            "Write a new key",
            data::edit::make,
        ),
        Route::get(
            data::KEY,
            Need::ReadData,
            "One key: its values, metadata and sample code",
            data::value::show,
        ),
        Route::post(data::KEY, Need::Data, "Write a key", data::edit::save),
        Route::get(
            data::RAW,
            Need::ReadData,
            "The bytes of a value, as a download or a picture",
            data::value::raw,
        ),
        Route::get(
            data::record::PATH,
            Need::Data,
            "The fields of a record, each with its form",
            data::record::show,
        ),
        Route::post(
            data::record::PATH,
            Need::Data,
            "Change one field",
            data::record::change,
        ),
        Route::get(
            data::indexes::PATH,
            Need::ReadData,
            "A bucket's indexes and build progress",
            data::indexes::show,
        ),
        Route::post(
            data::indexes::PATH,
            Need::Data,
            "Create an index",
            data::indexes::create,
        ),
        Route::post(
            data::indexes::REMOVE,
            Need::Data,
            "Remove an index",
            data::indexes::remove,
        ),
        Route::post(
            data::KEEP,
            Need::Data,
            "Resolve siblings by keeping one",
            data::edit::keep,
        ),
        Route::post(data::DELETE, Need::Data, "Delete a key", data::edit::delete),
        Route::post(
            data::selection::PATH,
            Need::Data,
            "Delete selected keys",
            data::selection::delete,
        ),
        Route::post(
            data::files::UPLOAD,
            Need::Data,
            "Upload a file",
            data::files::upload,
        )
        .with_file_body(),
        Route::post(
            data::files::DELETE,
            Need::Data,
            "Delete a file",
            data::files::delete,
        ),
        Route::post(
            data::queue::PUT,
            Need::Data,
            "Enqueue a job",
            data::queue::put,
        ),
        Route::post(
            data::queue::CHANGE_JOBS,
            Need::Data,
            "Retry, drop or cancel jobs",
            data::queue::change_jobs,
        ),
        Route::post(
            data::register::RESTORE,
            Need::Operate,
            "Restore a refused state",
            data::register::act,
        ),
        Route::post(
            data::register::FREE,
            Need::Operate,
            "Free an id of a register",
            data::register::act,
        ),
        Route::post(
            data::register::DISCARD,
            Need::Data,
            "Discard a refused state",
            data::register::act,
        ),
        Route::get(
            presence::PATH,
            Need::ReadData,
            "Ids that are online",
            presence::show,
        ),
        Route::get(
            documents::LIST,
            Need::ReadData,
            "All documents",
            documents::list,
        ),
        Route::post(
            documents::LIST,
            Need::Data,
            "Create a document",
            documents::make,
        ),
        Route::get(
            documents::ONE,
            Need::ReadData,
            "A document's versions, a diff and an editor",
            documents::show,
        ),
        Route::post(
            documents::ONE,
            Need::Data,
            "Add, cancel or remove a version",
            documents::change,
        ),
        Route::get(
            documents::ROUTES,
            Need::ReadRoutes,
            "The routing table and a path tester",
            documents::show,
        ),
        Route::post(
            documents::ROUTES,
            Need::Routes,
            "Add or cancel a routing table version",
            documents::change,
        ),
        Route::get(sinks::LIST, Need::Observe, "All sinks", sinks::list),
        Route::post(sinks::LIST, Need::Operate, "Create a sink", sinks::create),
        Route::get(
            sinks::ONE,
            Need::Observe,
            "One sink, its parked events and its balance",
            sinks::show,
        ),
        Route::post(sinks::ONE, Need::Operate, "Change a sink", sinks::change),
        Route::post(
            sinks::ACTION,
            Need::Operate,
            "Pause, copy, resend, park, retry, drop or remove",
            sinks::act,
        ),
        Route::get(sources::LIST, Need::Observe, "All sources", sources::list),
        Route::post(
            sources::LIST,
            Need::Operate,
            "Create a source",
            sources::create,
        ),
        Route::get(
            sources::ONE,
            Need::Observe,
            "One source and its runs",
            sources::show,
        ),
        Route::post(
            sources::ONE,
            Need::Operate,
            "Change a source",
            sources::change,
        ),
        Route::post(
            sources::ACTION,
            Need::Operate,
            "Run, pause, resume, approve or remove a source",
            sources::act,
        ),
        Route::get("/queues", Need::Observe, "All job queues", queues::list),
        Route::get(
            tasks::LIST,
            Need::Observe,
            "All tasks and programs",
            tasks::list,
        ),
        Route::post(tasks::LIST, Need::Operate, "Create a task", tasks::create),
        Route::post(tasks::ONE, Need::Operate, "Change a task", tasks::change),
        Route::get(site::PATH, Need::Observe, "The second site", site::show),
        Route::post(
            "/site/invite",
            Need::Operate,
            "Create a site invite, shown only once",
            site::invite,
        ),
        Route::post(
            "/site/link",
            Need::Operate,
            "Accept another site's invite",
            site::link,
        ),
        Route::post(
            "/site/compare",
            Need::ReadData,
            "Compare the sites",
            site::compare,
        ),
        Route::post(
            "/site/copy",
            Need::Operate,
            "Send all linked keys again",
            site::copy,
        ),
        Route::post(
            "/site/remove",
            Need::Operate,
            "Remove the link",
            site::remove,
        ),
        Route::get(
            tasks::ONE,
            Need::Observe,
            "One task and its runs",
            tasks::show,
        ),
        Route::post(
            tasks::ACTION,
            Need::Operate,
            "Run, pause, resume or remove a task",
            tasks::act,
        ),
        Route::get(
            page::LIVE_PATH,
            Need::Observe,
            "Events that keep an open page live",
            live::stream,
        ),
        Route::get("/sign-in", Need::Nothing, "Sign-in form", login::ask),
        Route::post(
            "/sign-in",
            Need::Nothing,
            "Sign in with name and password",
            login::sign_in,
        ),
        Route::get(
            login::LINK,
            Need::Nothing,
            "Sign in with a one-time link",
            login::open_link,
        ),
        Route::post(
            login::LINK,
            Need::Nothing,
            "Confirm a sign-in link that was opened indirectly",
            login::use_link,
        ),
        Route::get(
            "/sign-in/oidc",
            Need::Nothing,
            "Begin a single sign-on",
            login::sign_on::begin,
        ),
        Route::get(
            login::sign_on::CALLBACK,
            Need::Nothing,
            "Finish a single sign-on",
            login::sign_on::finish,
        ),
        Route::get(
            login::TO_APP,
            Need::SignedIn,
            "Continue to the app's pages",
            login::continue_to_app,
        ),
        Route::post("/sign-out", Need::SignedIn, "Sign out", login::sign_out),
        Route::get(
            "/claim",
            Need::Nothing,
            "Form for creating the first user",
            login::ask_claim,
        ),
        Route::post(
            "/claim",
            Need::Nothing,
            "Create the first user with the claim code",
            login::claim,
        ),
        Route::get(
            activity::ACTIVITY,
            Need::Observe,
            "Search changes, logs and crashes",
            activity::show,
        ),
        Route::get(
            timeline::TIMELINE,
            Need::Observe,
            "Cluster changes with their causes",
            timeline::show,
        ),
        Route::get(
            convergence::CONVERGENCE,
            Need::Observe,
            "Differences between replicas",
            convergence::show,
        ),
        Route::get(
            "/refused",
            Need::Observe,
            "Refused requests",
            monitoring::refused,
        ),
        Route::get(
            "/outcomes",
            Need::Observe,
            "Request outcomes",
            outcomes::show,
        ),
        Route::get(
            "/requests",
            Need::Observe,
            "Slow requests and busy keys",
            monitoring::requests,
        ),
        Route::get(
            "/availability",
            Need::Observe,
            "Availability and outages",
            monitoring::availability,
        ),
        Route::get(
            crashes::LIST,
            Need::Observe,
            "Crash reports, grouped by cause",
            crashes::list,
        ),
        Route::get(
            crashes::ONE,
            Need::Observe,
            "One crash report",
            crashes::show,
        ),
        Route::get(
            runtime::RUNTIME,
            Need::Observe,
            "A machine's tasks, load and failures",
            runtime::runtime,
        ),
        Route::get(
            runtime::INSIDE,
            Need::Observe,
            "A machine's resource usage and configuration",
            runtime::within,
        ),
        Route::get(
            logs::LOGS,
            Need::Observe,
            "Search the log of all machines",
            logs::show,
        ),
        Route::get(
            logs::DOWNLOAD,
            Need::Observe,
            "Download the matching log lines",
            logs::download,
        ),
        Route::get(
            support::PATH,
            Need::Observe,
            "Support bundles",
            support::show,
        ),
        Route::post(
            support::PATH,
            Need::Observe,
            "Create a support bundle",
            support::make,
        ),
        Route::post(
            support::SEND,
            Need::Operate,
            "Send a support bundle to the vendor",
            support::send,
        ),
        Route::post(
            support::DECIDE,
            Need::Operate,
            "Send or decline a requested bundle",
            support::decide,
        ),
        Route::get(
            check_ins::PATH,
            Need::Observe,
            "Check-ins with the vendor, and its offers",
            check_ins::show,
        ),
        Route::post(
            check_ins::PATH,
            Need::Operate,
            "Check in with the vendor now",
            check_ins::check_in,
        ),
        Route::post(
            check_ins::OFFER,
            Need::Admin,
            "Download and check an offer",
            check_ins::check_offer,
        ),
        Route::get(
            "/settings",
            Need::Observe,
            "Settings overview",
            settings::summary::show,
        ),
        Route::get("/settings/users", Need::Admin, "All users", users::list),
        Route::post("/settings/users", Need::Admin, "Add a user", users::add),
        Route::get(users::ONE, Need::Admin, "One user", users::show),
        Route::post(
            users::PASSWORD,
            Need::Admin,
            "Give a user a new password",
            users::new_password,
        ),
        Route::post(
            users::SCOPES,
            Need::Admin,
            "Change a user's scopes",
            users::change_scopes,
        ),
        Route::post(
            users::LINK,
            Need::Admin,
            "Create a one-time sign-in link",
            users::make_link,
        ),
        Route::post(users::REMOVE, Need::Admin, "Remove a user", users::remove),
        Route::get("/settings/tokens", Need::Admin, "All tokens", tokens::list),
        Route::post(
            "/settings/tokens",
            Need::Admin,
            "Create a token; its secret is shown once",
            tokens::add,
        ),
        Route::get(tokens::ONE, Need::Admin, "One token", tokens::show),
        Route::post(
            tokens::REMOVE,
            Need::Admin,
            "Remove a token",
            tokens::remove,
        ),
        Route::get(
            devices::PATH,
            Need::ReadData,
            "Search the devices of all fleets",
            devices::list,
        ),
        Route::get(fleets::LIST, Need::Admin, "All fleets", fleets::list),
        Route::post(fleets::LIST, Need::Admin, "Create a fleet", fleets::create),
        Route::get(
            fleets::ONE,
            Need::Admin,
            "One fleet and its blocked devices",
            fleets::show,
        ),
        Route::post(fleets::ONE, Need::Admin, "Change a fleet", fleets::change),
        Route::post(
            fleets::REMOVE,
            Need::Admin,
            "Remove a fleet",
            fleets::remove,
        ),
        Route::get(
            fleets::DEVICE,
            Need::ReadData,
            "One device",
            fleets::device::show,
        ),
        Route::post(
            fleets::DEVICE,
            Need::Admin,
            "Block, unblock or remove a device",
            fleets::change_device,
        ),
        Route::get(app::PAGE, Need::Observe, "The app", app::show),
        Route::get(app::LOG, Need::Data, "The app's log", app::log::show),
        Route::get(
            app::objects::PAGE,
            Need::Data,
            "An object of the app",
            app::objects::show,
        ),
        Route::post(
            app::objects::PAGE,
            Need::Data,
            "Call or wake an object",
            app::objects::call,
        ),
        Route::post(
            app::SERVER,
            Need::Admin,
            "Set, test or remove the address of a server",
            app::submit_server,
        ),
        Route::post(
            app::SECRET,
            Need::Admin,
            "Set or remove a secret of the app",
            app::submit_secret,
        ),
        Route::post(
            app::PLAN,
            Need::Admin,
            "Upload a package and see its plan",
            app::plan,
        ),
        Route::post(
            app::PAGE,
            Need::Admin,
            "Apply the package, roll the app back, or remove it",
            app::submit_action,
        ),
        Route::get(
            "/settings/invites",
            Need::Admin,
            "Open invites",
            invites::list,
        ),
        Route::post(
            "/settings/invites/{id}/remove",
            Need::Admin,
            "Remove an invite",
            invites::remove,
        ),
        Route::get(
            certificates::PATH,
            Need::Observe,
            "The CA and this machine's certificate",
            certificates::show,
        ),
        Route::post(
            certificates::PATH,
            Need::Admin,
            "Upload a certificate for this machine",
            certificates::upload,
        ),
        Route::post(
            certificates::REPLACE,
            Need::Admin,
            "Run one step of a CA replacement",
            certificates::replace,
        ),
        Route::post(
            certificates::REMOVE,
            Need::Admin,
            "Remove the uploaded certificate",
            certificates::remove,
        ),
        Route::get(
            labels::SIGN_ON,
            Need::Admin,
            "Settings of single sign-on",
            shared::show,
        ),
        Route::get(
            "/settings/contacts",
            Need::Observe,
            "Outgoing connections",
            settings::contacts::show,
        ),
        Route::get(
            "/settings/about",
            Need::Observe,
            "This release and its components",
            settings::about::show,
        ),
        Route::get(
            "/settings/about/sbom",
            Need::Observe,
            "The bill of materials",
            settings::about::bill_of_materials,
        ),
        Route::get(
            "/settings/about/notices",
            Need::Observe,
            "The licence notices",
            settings::about::notices,
        ),
        Route::get(
            labels::MAIL,
            Need::Observe,
            "Settings of alarm mail",
            shared::show,
        ),
        Route::get(
            labels::VENDOR,
            Need::Observe,
            "The vendor's addresses",
            shared::show,
        ),
        Route::get(
            labels::CONNECTIONS,
            Need::Observe,
            "SNMP, CORS and what the machine owner allows",
            shared::show,
        ),
        Route::post(
            shared::CHANGE,
            Need::Admin,
            "Save a group of settings, and test it",
            shared::change,
        ),
        Route::get(
            "/settings/configuration",
            Need::Observe,
            "Configuration and its origin",
            running::configuration,
        ),
        Route::get(
            "/settings/backups",
            Need::Admin,
            "Backups and the restore form",
            backups::show,
        ),
        Route::get(
            backups::DOWNLOAD,
            Need::Admin,
            "Download a backup",
            backups::download,
        ),
        Route::get(
            backups::PROGRESS,
            Need::Admin,
            "Backups and restores in progress",
            backups::progress,
        ),
        Route::post(
            "/settings/backups/restore",
            Need::Admin,
            "Restore a backup",
            backups::restore,
        ),
        Route::post(
            "/settings/backups/promote",
            Need::Admin,
            "Let a restored copy replace the site",
            backups::promote,
        ),
        Route::get(
            updates::PATH,
            Need::Observe,
            "Each machine's release and the update status",
            updates::show,
        ),
        Route::post(
            updates::PATH,
            Need::Admin,
            "Upload a release",
            updates::upload,
        ),
        Route::post(
            updates::ORDER,
            Need::Admin,
            "Start, pause or roll back the update",
            updates::order,
        ),
        Route::get("/settings/audit", Need::Admin, "Audit log", audit::list),
        Route::get(
            password::PATH,
            Need::SignedIn,
            "Form for changing your password",
            password::show,
        ),
        Route::post(
            password::PATH,
            Need::SignedIn,
            "Change your password and end other sessions",
            password::change,
        ),
        Route::post(
            running::RELOAD,
            Need::Admin,
            "Reload the configuration",
            running::reload,
        ),
        Route::get(
            manual::WITHOUT_SLASH,
            Need::Nothing,
            "Redirect to the manual",
            manual::add_slash,
        ),
        Route::get(
            manual::HOME,
            Need::Nothing,
            "The manual's index and search",
            manual::show,
        ),
        Route::get(
            manual::PAGE,
            Need::Nothing,
            "A page of the manual",
            manual::show,
        ),
        Route::post(
            "/theme",
            Need::Nothing,
            "Save the chosen theme",
            theme::choose,
        ),
    ]
}

/// The console's routes and middleware, for the HTTP server.
pub fn route_set() -> RouteSet {
    static ROWS: OnceLock<Vec<Route>> = OnceLock::new();
    RouteSet {
        rows: ROWS.get_or_init(routes),
        layers,
        refuse: page::refuse_at_the_gate,
        under: "/",
    }
}

fn layers(node: &Node, router: Router<Node>) -> Router<Node> {
    let imports = Arc::<Imports>::default();
    let responder = Arc::new(Responder::new(node, Arc::clone(&imports)));

    let router = router.layer(Extension(imports));
    let router = router.layer(middleware::from_fn_with_state(
        responder,
        respond::middleware,
    ));
    router.layer(middleware::from_fn(under_path::add_prefix))
}
