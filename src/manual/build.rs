//! Triggers a rebuild when a page is added to one of the manual's folders. rust-embed alone would
//! miss the new page, because it watches only the files that it has already embedded.

fn main() {
    // The embedded folder `static/legal` may not exist yet, so watch its parent.
    println!("cargo:rerun-if-changed=../../static");
    for folder in ["guides", "operation", "reference", "internals"] {
        println!("cargo:rerun-if-changed=../../docs/{folder}");
    }
}
