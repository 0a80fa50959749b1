//! The types of the diagnostic messages between nodes. The logic that uses these types is in the
//! crate `observe`.

pub mod dates;
pub mod diagnosis;
pub mod facts;
pub mod search;
pub mod stamp;
