//! The JSON API serves devices and programs. A handler parses the request, calls one method of `Node` and writes the
//! response. `http::gate` checks access before any handler runs, using the rows of [`routes`].

pub mod admin;
pub mod audit;
pub mod backup;
pub mod batch;
pub mod bucket;
pub mod bundle;
pub mod cluster;
pub mod config;
pub mod crashes;
pub mod events;
pub mod kv;
pub mod logs;
pub mod nodes;
pub mod openapi;
pub mod rescue;
pub mod routes;
pub mod shared;
pub mod status;
pub mod tasks;
pub mod timeline;
pub mod transfer;
pub mod update;
