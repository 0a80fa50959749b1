//! Rules about the sources and manifests that the compiler does not check.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Blank lines and comments do not count, so that the limit never argues against an explanation.
const CODE_LINES_MAX: usize = 780;

/// The layers that each may use. Cargo forbids only circles.
const LAYERS: [(&str, &str); 24] = [
    ("base", ""),
    ("proto", "base"),
    ("observe", "base proto"),
    ("store", "base observe proto"),
    ("net", "base proto"),
    ("config", "base proto"),
    ("control", "base proto store"),
    ("runtime", "base config control net observe proto store"),
    ("kv", "base proto runtime store"),
    ("transfer", "base kv proto runtime store"),
    (
        "features",
        "base control kv net observe proto runtime store transfer",
    ),
    (
        "backup",
        "base config control features kv net observe proto runtime store transfer",
    ),
    ("engine", ""),
    (
        "apps",
        "backup base control engine features kv net observe proto runtime store transfer",
    ),
    ("cluster", "base control kv net observe proto runtime store"),
    (
        "admin",
        "base cluster control features net observe proto runtime store",
    ),
    (
        "diagnostics",
        "admin backup base cluster config control features kv net observe proto runtime store",
    ),
    (
        "hub",
        "admin apps base control diagnostics observe proto runtime",
    ),
    (
        "node",
        "admin apps backup base cluster config control diagnostics features hub kv net proto runtime store transfer",
    ),
    (
        "http",
        "admin apps base diagnostics features node observe proto runtime transfer",
    ),
    (
        "api",
        "admin apps backup base cluster diagnostics features http hub kv node observe proto runtime transfer",
    ),
    ("manual", ""),
    (
        "console",
        "admin apps backup base cluster config diagnostics features http hub kv manual node observe proto runtime transfer",
    ),
    (
        "cli",
        "admin api apps backup base cluster config diagnostics features http hub kv manual net observe proto runtime store transfer",
    ),
];

fn sources() -> Vec<(String, String)> {
    rust_files("src")
}

/// The path and the text of each Rust file below `dir`.
fn rust_files(dir: &str) -> Vec<(String, String)> {
    fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("node_modules") {
                walk(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    walk(&root.join(dir), &mut found);
    found.sort();
    let name = |path: &Path| {
        path.strip_prefix(root)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned()
    };
    found
        .iter()
        .map(|path| (name(path), fs::read_to_string(path).unwrap()))
        .collect()
}

#[test]
fn only_their_owners_use_the_crates_that_touch_disk_and_consensus() {
    for (file, text) in sources() {
        let code: String = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect();
        let index = file.starts_with("src/store/index/");
        assert!(
            index || (!code.contains("use fjall::") && !code.contains("use lsm_tree::")),
            "{file} uses fjall"
        );
        assert!(
            file.starts_with("src/control/") || !code.contains("openraft::"),
            "{file} uses openraft"
        );
        let member = file.starts_with("src/proto/cluster/member");
        assert!(
            member || (!code.contains("use foca::") && !code.contains("use rand_core::")),
            "{file} uses foca"
        );
    }
}

#[test]
fn the_pure_cores_do_no_io_and_read_no_clock() {
    for (file, text) in sources()
        .iter()
        .filter(|(file, _)| file.starts_with("src/proto") || file.starts_with("src/observe"))
    {
        for banned in [
            "std::fs",
            "std::net",
            "tokio::",
            "std::thread",
            "Instant",
            "SystemTime",
            "async fn",
            "Mutex",
            "rng::",
        ] {
            assert!(!text.contains(banned), "{file} contains {banned}");
        }
    }
}

#[test]
fn every_file_says_what_it_owns_and_fits_a_sitting() {
    for (file, text) in sources() {
        assert!(
            text.starts_with("//!"),
            "{file} does not begin with what it owns"
        );
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with("//"))
            .count();
        assert!(lines <= CODE_LINES_MAX, "{file} has {lines} lines of code");
        assert!(
            !file.ends_with("/mod.rs"),
            "{file}: modules are named, not mod.rs"
        );
    }
}

/// Figurative words for which the field has usual ones, such as request, send and timeout.
const PRIVATE_WORDS: [&str; 19] = [
    "birth",
    "hear",
    "heard",
    "hears",
    "judge",
    "judged",
    "look",
    "looked",
    "mend",
    "patience",
    "question",
    "questions",
    "said",
    "say",
    "says",
    "tell",
    "told",
    "unheard",
    "wish",
];

/// Names in the API, the command line or stored data, which cannot change.
const PUBLISHED_NAMES: [&str; 7] = [
    "LookView", "heard", "patience", "said_by", "said_s", "told_by", "unheard",
];

/// The name of the item, variable or public field that a line declares.
fn declared_name(line: &str) -> Option<&str> {
    const KEYWORDS: [&str; 14] = [
        "async", "const", "crate", "enum", "fn", "let", "mod", "mut", "pub", "static", "struct",
        "super", "trait", "type",
    ];
    let line = line.trim_start();
    let mut tokens = line.split(|c: char| !c.is_alphanumeric() && c != '_');
    if !KEYWORDS.contains(&tokens.next()?) {
        return None;
    }
    tokens.find(|token| !token.is_empty() && !KEYWORDS.contains(token))
}

/// The words of a name in any case, in lower case.
fn words_of(name: &str) -> Vec<String> {
    let mut snake_case = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && name.contains(char::is_lowercase) {
            snake_case.push('_');
        }
        snake_case.push(letter.to_ascii_lowercase());
    }
    snake_case.split('_').map(str::to_owned).collect()
}

fn has_private_word(line: &str) -> bool {
    declared_name(line).is_some_and(|name| {
        let is_private = |word: &String| PRIVATE_WORDS.contains(&word.as_str());
        !PUBLISHED_NAMES.contains(&name) && words_of(name).iter().any(is_private)
    })
}

#[test]
fn no_declared_name_has_a_private_word() {
    for planted in [
        "pub(crate) async fn tell_roots(",
        "struct SettingWish {",
        "const HEARD_MS: u64",
    ] {
        assert!(has_private_word(planted), "{planted}");
    }

    let mut found = Vec::new();
    for (file, text) in sources() {
        let lines = text.lines().filter(|line| has_private_word(line));
        found.extend(lines.map(|line| format!("{file}: {line}")));
    }
    assert_eq!(found, [""; 0]);
}

#[test]
fn node_only_holds_its_parts_and_dispatches_messages() {
    let files = sources()
        .into_iter()
        .filter(|(_, text)| text.contains("\nimpl Node {"))
        .map(|(file, _)| file);
    let files: Vec<_> = files.filter(|file| !file.ends_with("/tests.rs")).collect();
    assert_eq!(
        files,
        ["src/node/dispatch.rs", "src/node/lib.rs"],
        "a subsystem is a struct of its own"
    );
}

#[test]
fn no_crate_gains_a_circle_of_imports() {
    assert!(module_imports("http")["gate"].contains("route"));

    let crates = LAYERS.iter().map(|(name, _)| *name);
    let with_circles = Vec::from_iter(crates.filter(|name| !unordered_modules(name).is_empty()));

    assert_eq!(with_circles, ["store", "console"]);
}

/// The modules of a crate that are in a circle, or import one.
fn unordered_modules(name: &str) -> Vec<String> {
    let mut imports = module_imports(name);
    while let Some((leaf, _)) = imports
        .iter()
        .find(|(_, used)| !used.iter().any(|it| imports.contains_key(it)))
    {
        let leaf = leaf.clone();
        imports.remove(&leaf);
    }
    imports.into_keys().collect()
}

/// For each top-level module of a crate, the others that it uses outside its tests.
fn module_imports(name: &str) -> BTreeMap<String, BTreeSet<String>> {
    let dir = format!("src/{name}");
    let mut imports = BTreeMap::<String, BTreeSet<String>>::new();

    for (file, text) in rust_files(&dir) {
        if file.contains("/tests.rs") || file.contains("/tests/") {
            continue;
        }
        let module = first_name(&file[dir.len() + 1..]);
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let code: String = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect();

        let paths = code
            .split("crate::")
            .skip(1)
            .flat_map(|path| match path.strip_prefix('{') {
                Some(list) => list.split('}').next().unwrap().split(',').collect(),
                None => vec![path],
            });
        let used = paths.map(first_name).filter(|used| *used != module);
        imports
            .entry(module.to_owned())
            .or_default()
            .extend(used.map(str::to_owned));
    }
    imports
}

fn first_name(path: &str) -> &str {
    let mut names = path
        .trim_start()
        .split(|c: char| !c.is_alphanumeric() && c != '_');
    names.next().unwrap()
}

#[test]
fn integration_tests_share_code_only_through_support() {
    for (file, text) in rust_files("tests/it") {
        for path in text.split("crate::").skip(1) {
            assert!(
                path.starts_with("support"),
                "{file} imports crate::{}",
                path.lines().next().unwrap()
            );
        }

        let has_tests = text.contains("#[test]") || text.contains("#[tokio::test");
        if file.starts_with("tests/it/support") {
            assert!(
                !has_tests,
                "{file} has a test, which would run in two targets"
            );
        } else if has_tests {
            // An indented `use super::` belongs to an inline module, and stays within the file.
            assert!(!text.contains("\nuse super::"), "{file} shares code");
            assert!(!text.contains("\npub "), "{file} shares code");
        }
    }
}

#[test]
fn only_migrations_name_an_unsupported_release() {
    for (file, text) in sources()
        .iter()
        .filter(|(file, _)| !file.contains("/migrate"))
    {
        for release in (1..5).map(|minor| format!("0.{minor}.0")) {
            let is_release = |(at, _): &(usize, &str)| {
                !text[..*at].ends_with(|c: char| c == '.' || c.is_ascii_digit())
            };
            assert!(
                !text.match_indices(&release).any(|found| is_release(&found)),
                "{file} names {release}"
            );
        }
    }
}

#[test]
fn one_function_mints_versions() {
    let mints = |text: &str| text.contains("apply::apply(") || text.contains("apply::remint(");
    let files = sources()
        .into_iter()
        .filter(|(file, text)| !file.starts_with("src/proto/") && mints(text));
    assert_eq!(
        files.map(|(file, _)| file).collect::<Vec<_>>(),
        ["src/kv/mint.rs"]
    );
}

/// A write that bypasses the summaries leaves the Merkle trees and the field indexes behind.
#[test]
fn one_path_writes_the_storage_index() {
    let writes = |text: &str| {
        // A `ListedChange` only reports a change to a backup.
        let builds_change = text.replace("ListedChange {", "").contains("Change {");
        text.contains("apply_shared(") || (builds_change && text.contains("::index::"))
    };
    let is_candidate =
        |file: &str| !file.starts_with("src/store/index") && !file.ends_with("tests.rs");
    let writers = sources()
        .into_iter()
        .filter(|(file, text)| is_candidate(file) && writes(text));

    // The first two write trees of their own.
    let expected = ["fields/indexer.rs", "summaries/due.rs", "summaries.rs"];
    assert_eq!(
        writers.map(|(file, _)| file).collect::<Vec<_>>(),
        expected.map(|file| format!("src/store/partition/{file}"))
    );
}

/// The keys of one table of the manifest in `dir`.
fn keys(dir: &str, table: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join(dir)
            .join("Cargo.toml"),
    )
    .unwrap();
    let lines = text
        .lines()
        .skip_while(|line| *line != table)
        .skip(1)
        .take_while(|line| !line.starts_with('['));
    lines
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| Some(line.split_once(['.', ' '])?.0.to_owned()))
        .collect()
}

#[test]
fn each_layer_uses_only_the_layers_that_it_may() {
    for (layer, allowed) in LAYERS {
        let dependencies = keys(&format!("src/{layer}"), "[dependencies]");
        let used: Vec<&str> = dependencies
            .iter()
            .filter_map(|name| name.strip_prefix("ringfort-"))
            .collect();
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
