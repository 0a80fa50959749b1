//! The routes for a pair of primary and standby.

use crate::standby;
use ringfort_http::route::Route;
use ringfort_proto::access::scope::Need;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(standby::PATH, Need::Observe, "The standby", standby::show),
        Route::post(
            "/standby/invite",
            Need::Admin,
            "Invite a standby, shown only once",
            standby::create_invite,
        ),
        Route::post(
            "/standby/link",
            Need::Admin,
            "Become a standby",
            standby::link,
        ),
        Route::post(
            "/standby/switch",
            Need::Admin,
            "Take over from the running primary",
            standby::switch,
        ),
        Route::post(
            "/standby/promote",
            Need::Admin,
            "Take over from a lost primary",
            standby::promote,
        ),
        Route::post(
            "/standby/continue",
            Need::Admin,
            "Open a primary that waits for its standby",
            standby::continue_as_primary,
        ),
        Route::post(
            "/standby/rejoin",
            Need::Admin,
            "Make this former primary the standby",
            standby::rejoin,
        ),
        Route::post(
            "/standby/drop-unsent",
            Need::Admin,
            "Drop the unsent writes",
            standby::drop_unsent,
        ),
        Route::post(
            "/standby/remove",
            Need::Admin,
            "Remove the standby",
            standby::remove,
        ),
    ]
}
