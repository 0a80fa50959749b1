//! Rebuilds the manual when a page is added to a folder, because rust-embed watches only the files
//! that it has already embedded.

fn main() {
    // Watch all of `static`, because its folder `legal` may not exist yet.
    println!("cargo:rerun-if-changed=../../static");
    for folder in ["guides", "operation", "reference", "internals"] {
        println!("cargo:rerun-if-changed=../../docs/{folder}");
    }
}
