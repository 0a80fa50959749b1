//! Drives Chromium and inspects the pages that it shows.

pub mod driver;
pub mod house;
pub mod inspect;
