//! Sets linker options for the release binary.

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    // The option `--icf` (identical code folding) needs the linker lld. Other targets use GNU ld,
    // which rejects the option.
    let links_with_lld =
        std::env::var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu");
    if links_with_lld && std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        // Each crate has its own copies of generic functions. Folding identical copies reduces the
        // binary's resident memory.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    }
}
