//! The web console's routes, each with the permission that it requires.

use ringfort_http::route::Route;

mod cluster;
mod data;
mod diagnostics;
mod settings;
mod standby;

pub(crate) fn all() -> Vec<Route> {
    let sections = [
        cluster::routes(),
        data::routes(),
        diagnostics::routes(),
        settings::routes(),
        standby::routes(),
    ];
    sections.into_iter().flatten().collect()
}
