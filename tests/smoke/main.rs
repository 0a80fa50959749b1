//! The end-to-end tests of `cargo test`: one pass through the real binary for each main use, and
//! the source rules.
//!
//! They need neither root nor another program, and must pass with an unoptimised binary on a busy
//! machine. Tests that need more belong in `tests/it`.
#![expect(
    clippy::cast_possible_truncation,
    clippy::disallowed_methods,
    reason = "tests use the real clock, and small numbers"
)]

mod cluster;
mod node;
#[path = "../it"]
mod shared {
    #[expect(dead_code, unused_imports, reason = "`tests/it` uses the rest")]
    pub mod support;
}
mod tidy;

use shared::support;
