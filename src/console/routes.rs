//! The web console's routes, each with the permission that it requires.

use ringfort_http::route::Route;

mod cluster;
mod data;
mod diagnostics;
mod settings;

pub(crate) fn all() -> Vec<Route> {
    let sections = [
        cluster::routes(),
        data::routes(),
        diagnostics::routes(),
        settings::routes(),
    ];
    sections.into_iter().flatten().collect()
}
