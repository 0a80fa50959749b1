//! This crate is the HTTP/JSON API for devices and programs. A handler parses the request, calls
//! one subsystem of `Node` and builds the response. Each module declares its routes and their
//! OpenAPI descriptions with the types in [`endpoint`]. [`routes`] combines the routes of all
//! modules. The middleware `http::gate` checks access before any handler runs.

pub mod admin;
pub mod app;
pub mod audit;
pub mod backup;
pub mod batch;
pub mod bucket;
pub mod bundle;
mod cache;
pub mod changes;
pub mod cluster;
pub mod config;
pub mod crashes;
mod definitions;
mod describe;
mod devices;
mod direct;
pub mod documents;
pub mod endpoint;
pub mod events;
pub mod files;
pub mod fleets;
#[doc(hidden)]
pub mod fuzz;
mod headers;
pub mod hub;
pub mod indexes;
mod json_body;
pub mod kv;
pub mod lists;
pub mod logs;
pub mod machine;
mod maps;
mod monitoring;
pub mod nodes;
mod openapi;
mod parameter;
pub mod presence;
pub mod queues;
mod ranges;
mod refusal;
pub mod register;
pub mod rescue;
pub mod restore_points;
pub mod ring;
pub mod routes;
pub mod routing;
pub mod s3_backups;
pub mod settings;
pub mod shared;
pub mod sinks;
mod site;
pub mod sources;
pub mod standby;
pub mod status;
pub mod tasks;
pub mod timeline;
pub mod topics;
pub mod transfer;
pub mod update;
pub mod value;
