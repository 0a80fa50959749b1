//! Paths of the data sets and programs that tests use.

use std::path::{Path, PathBuf};

/// The real data of the README: 28,298 rows.
pub fn airports() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/airports.csv")
}

pub fn client_program(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/it/clients")
        .join(name)
}
