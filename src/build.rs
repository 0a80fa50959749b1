//! Options for the linker that only the release binary gets.

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        // Each crate has its own copies of generic functions. Folding equal ones keeps fewer pages in memory.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    }
}
