//! The cluster drivers run membership, joining, ring changes, handoff, repair and the durability check.
//! `proto::cluster` makes their decisions.

pub mod announce;
pub(crate) mod clock;
pub(crate) mod control_contact;
pub(crate) mod damaged_files;
pub mod durability;
pub mod find;
pub mod handle;
pub mod handoff;
pub mod hints;
pub mod invites;
pub mod join;
pub(crate) mod links;
pub mod locate;
pub mod members;
pub mod peers;
pub mod plan;
pub mod questions;
pub mod recover;
pub mod redirect;
pub mod repair;
pub mod restart;
pub mod ring;
pub mod survival;
pub mod view;
