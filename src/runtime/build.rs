//! Embeds the commit, the target and the kind of linking (static or dynamic) in the binary. The
//! build is not always static: the flags in `.cargo/config.toml` are ignored by `cargo install`,
//! and whenever `RUSTFLAGS` is set.

use std::env;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=RUSTFLAGS");
    println!("cargo:rerun-if-env-changed=CARGO_ENCODED_RUSTFLAGS");
    println!("cargo:rerun-if-env-changed=RINGFORT_COMMIT");
    println!("cargo:rerun-if-changed=build.rs");
    // The key files in this directory are compiled into the binary, so a new file needs a rebuild.
    println!("cargo:rerun-if-changed=../../installer/keys");

    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let is_static = features.split(',').any(|feature| feature == "crt-static")
        && flags.contains("linux_getrandom");
    println!(
        "cargo:rustc-env=RINGFORT_LINKED={}",
        if is_static { "static" } else { "dynamic" }
    );

    println!("cargo:rustc-env=RINGFORT_COMMIT={}", commit_hash());
    println!(
        "cargo:rustc-env=RINGFORT_TARGET={}",
        env::var("TARGET").unwrap_or_default()
    );
}

/// Returns `RINGFORT_COMMIT` if it is set. Otherwise returns `debug` for a debug build, and for
/// other builds the git commit, or `unknown` outside a git checkout.
fn commit_hash() -> String {
    if let Ok(commit) = env::var("RINGFORT_COMMIT") {
        return commit;
    }

    // Debug builds omit the commit hash. Otherwise every new commit would rebuild this crate and
    // its dependents.
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        return "debug".to_owned();
    }

    if let Some(reflog_path) = run_git(&["rev-parse", "--git-path", "logs/HEAD"]) {
        println!("cargo:rerun-if-changed={reflog_path}");
    }
    run_git(&["rev-parse", "--short=12", "HEAD"]).unwrap_or_else(|| "unknown".to_owned())
}

fn run_git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
