//! Rules about the sources and manifests that the compiler does not check.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const LINES_MAX: usize = 620;

/// Lower this when a subsystem gets a struct of its own. Never raise it.
const FILES_WITH_NODE_METHODS: usize = 80;

/// The layers that each may use. Cargo forbids only circles.
const LAYERS: [(&str, &str); 11] = [
    ("base", ""),
    ("proto", "base"),
    ("store", "base proto"),
    ("net", "base proto"),
    ("config", "base proto"),
    ("control", "base proto store"),
    ("node", "base config control net proto store"),
    ("http", "base node proto"),
    ("api", "base http node proto"),
    ("console", "base config http node proto"),
    ("cli", "base config net node proto store"),
];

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
fn the_pure_cores_do_no_io_and_read_no_clock() {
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

#[test]
fn no_further_file_adds_methods_to_node() {
    let sources = sources();
    let count = sources.iter().filter(|(_, text)| text.contains("\nimpl Node {")).count();
    assert_eq!(count, FILES_WITH_NODE_METHODS, "a new subsystem is a struct of its own: see ARCHITECTURE.md");
}

#[test]
fn one_function_mints_versions() {
    let mints = |text: &str| text.contains("apply::apply(") || text.contains("apply::remint(");
    let files = sources().into_iter().filter(|(file, text)| file.starts_with("src/node/") && mints(text));
    assert_eq!(files.map(|(file, _)| file).collect::<Vec<_>>(), ["src/node/kv/mint.rs"]);
}

/// The keys of one table of the manifest in `dir`.
fn keys(dir: &str, table: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(dir).join("Cargo.toml")).unwrap();
    let lines = text.lines().skip_while(|line| *line != table).skip(1).take_while(|line| !line.starts_with('['));
    lines
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| Some(line.split_once(['.', ' '])?.0.to_owned()))
        .collect()
}

#[test]
fn each_layer_uses_only_the_layers_that_it_may() {
    for (layer, allowed) in LAYERS {
        let dependencies = keys(&format!("src/{layer}"), "[dependencies]");
        let used: Vec<&str> = dependencies.iter().filter_map(|name| name.strip_prefix("ringfort-")).collect();
        assert_eq!(used.join(" "), allowed, "{layer}");
    }
}

#[test]
fn all_tests_share_one_build_of_the_dependencies() {
    let mut all = keys(".", "[workspace.dependencies]");
    all.retain(|name| !name.starts_with("ringfort-"));
    assert_eq!(keys("tests/deps", "[dependencies]"), all);
}

#[test]
fn no_mutant_can_be_switched_on_in_the_product() {
    // It is a `const fn` only without the feature.
    const { assert!(!ringfort::proto::mutant::Mutant::SkipTheFsync.is_on()) };
    assert_eq!(keys("src/proto", "[features]"), BTreeSet::new());
}
