//! Rebuilds the console when `static` gains a file: rust-embed watches only the files that it has
//! seen.

fn main() {
    println!("cargo:rerun-if-changed=../../static");
}
