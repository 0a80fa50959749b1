//! Rules about the sources that the compiler does not check. Cargo enforces the order of the layers.

use std::fs;
use std::path::{Path, PathBuf};

const LINES_MAX: usize = 620;

fn sources() -> Vec<(String, String)> {
    fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    walk(&root.join("src"), &mut found);
    found.sort();
    let name = |path: &Path| path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
    found.iter().map(|path| (name(path), fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn only_their_owners_use_the_crates_that_touch_disk_and_consensus() {
    for (file, text) in sources() {
        let code: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
        let index = file.starts_with("src/store/index/");
        assert!(index || (!code.contains("use fjall::") && !code.contains("use lsm_tree::")), "{file} uses fjall");
        assert!(file.starts_with("src/control/") || !code.contains("openraft::"), "{file} uses openraft");
        let member = file.starts_with("src/proto/cluster/member");
        assert!(member || (!code.contains("use foca::") && !code.contains("use rand_core::")), "{file} uses foca");
    }
}

#[test]
fn the_ground_floors_do_no_io_and_read_no_clock() {
    for (file, text) in sources().iter().filter(|(file, _)| file.starts_with("src/proto")) {
        for banned in
            ["std::fs", "std::net", "tokio::", "std::thread", "Instant", "SystemTime", "async fn", "Mutex", "rng::"]
        {
            assert!(!text.contains(banned), "{file} contains {banned}");
        }
    }
}

#[test]
fn every_file_says_what_it_owns_and_fits_a_sitting() {
    for (file, text) in sources() {
        assert!(text.starts_with("//!"), "{file} does not begin with what it owns");
        assert!(text.lines().count() <= LINES_MAX, "{file} has {} lines", text.lines().count());
        assert!(!file.ends_with("/mod.rs"), "{file}: modules are named, not mod.rs");
    }
}
