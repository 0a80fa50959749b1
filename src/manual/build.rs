//! Rebuilds the manual when a folder gains a page: rust-embed watches only the files that it has
//! seen.

fn main() {
    // Watch all of `static`, because its folder `legal` may not exist yet.
    println!("cargo:rerun-if-changed=../../static");
    for folder in ["guides", "operation", "reference", "internals"] {
        println!("cargo:rerun-if-changed=../../docs/{folder}");
    }
}
