//! The diagnostic types that peer messages carry. The logic that uses them is in the crate
//! `observe`.

pub mod dates;
pub mod diagnosis;
pub mod facts;
pub mod search;
pub mod stamp;
