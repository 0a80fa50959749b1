//! The routes for static assets, the cluster overview, the machines and the partition ring.

use crate::members::one;
use crate::{asset, members, overview, ring};
use ringfort_http::route::Route;
use ringfort_proto::access::scope::Need;

pub(super) fn routes() -> Vec<Route> {
    let mut routes = vec![
        Route::get(
            asset::PATH,
            Need::Nothing,
            "Style, script and icons of the console",
            asset::show,
        ),
        Route::get("/", Need::Observe, "Cluster overview", overview::show),
        Route::get(
            members::LIST_PATH,
            Need::Observe,
            "All machines with their state and health",
            members::list,
        ),
        Route::post(
            members::INVITE_PATH,
            Need::Admin,
            "Create a join command, shown only once",
            members::invite,
        ),
        Route::get(
            one::DETAIL_PATH,
            Need::Observe,
            "One machine: its partitions, transfers and history",
            one::show,
        ),
        Route::post(
            one::DRAIN_PATH,
            Need::Operate,
            "Drain a machine",
            one::drain,
        ),
        Route::post(
            one::RESTART_PATH,
            Need::Operate,
            "Restart a machine",
            one::restart,
        ),
        Route::post(
            one::UNDRAIN_PATH,
            Need::Operate,
            "Let devices use a drained machine again",
            one::undrain,
        ),
        Route::post(
            one::LEAVE_PATH,
            Need::Operate,
            "Hand off a machine's data, then remove it",
            one::leave,
        ),
        Route::post(
            one::REMOVE_PATH,
            Need::Operate,
            "Remove a permanently lost machine",
            one::remove,
        ),
        Route::post(
            one::REPLACE_PATH,
            Need::Operate,
            "Replace a machine with another",
            one::replace,
        ),
        Route::post(
            one::INVITE_REPLACEMENT_PATH,
            Need::Admin,
            "Create a replacement's join command, shown only once",
            one::invite,
        ),
    ];
    routes.extend(ring_routes());
    routes
}

fn ring_routes() -> Vec<Route> {
    vec![
        Route::get(
            ring::RING_PATH,
            Need::Observe,
            "Ring diagram, key lookup, plan and transfers",
            ring::show,
        ),
        Route::post(
            ring::STAGE_PATH,
            Need::Operate,
            "Stage a plan for all machines",
            ring::stage,
        ),
        Route::post(
            ring::COMMIT_PATH,
            Need::Operate,
            "Commit the staged plan",
            ring::commit,
        ),
        Route::post(
            ring::CLEAR_PATH,
            Need::Operate,
            "Discard the staged plan",
            ring::clear,
        ),
        Route::post(
            ring::PAUSE_PATH,
            Need::Operate,
            "Pause handoff on all machines for a time",
            ring::pause,
        ),
        Route::post(
            ring::RESUME_PATH,
            Need::Operate,
            "Resume handoff",
            ring::resume,
        ),
    ]
}
