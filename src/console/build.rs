//! Rebuilds the console when a file is added to `static`. rust-embed itself watches only the files
//! that existed at the last build.

fn main() {
    println!("cargo:rerun-if-changed=../../static");
}
