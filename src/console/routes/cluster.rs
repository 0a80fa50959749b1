//! The routes for the static assets, the overview, the machines and the ring.

use crate::members::one;
use crate::{asset, members, overview, ring};
use ringfort_http::route::Route;
use ringfort_proto::access::scope::Need;

pub(super) fn routes() -> Vec<Route> {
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
            one::DETAIL_PATH,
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
            one::INVITE_REPLACEMENT,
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
    ]
}
