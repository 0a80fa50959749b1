//! The network layer: the transport between the nodes of a cluster, the HTTP client for outgoing
//! requests, TLS and name resolution. No other layer opens sockets to peers.

pub mod call;
pub mod client;
pub mod half_open;
pub mod interfaces;
mod neighbours;
pub mod peer;
pub mod resolve;
pub mod roots;
mod routes;
mod task;
pub mod tls;
pub mod wire;
