//! Translates between the compiler's names for our modules (`ringfort_store::journal`) and the names that users see
//! (`ringfort::store::journal`). Log filters, stored log lines and crash fingerprints use the second form, so they do not
//! depend on how the code is divided into crates.

const ROOT: &str = "ringfort";
const IN_CODE: &str = "ringfort_";
const FOR_USERS: &str = "ringfort::";

/// Modules whose name for users does not follow from their crate. The first row that fits decides.
const RENAMED: [(&str, &str); 13] = [
    ("ringfort::daemon", "ringfort::app"),
    ("ringfort_observe", "ringfort::proto::diagnostics"),
    ("ringfort_transfer::import", "ringfort::node::kv::import"),
    ("ringfort_transfer::export", "ringfort::node::kv::export"),
    ("ringfort_backup", "ringfort::node::kv::backup"),
    ("ringfort_runtime::admission", "ringfort::node::kv::admission"),
    ("ringfort_runtime::drill", "ringfort::node::diagnostics::drill"),
    ("ringfort_runtime", "ringfort::node"),
    ("ringfort_features", "ringfort::node"),
    ("ringfort_admin", "ringfort::node"),
    ("ringfort_kv", "ringfort::node::kv"),
    ("ringfort_cluster", "ringfort::node::cluster"),
    ("ringfort_diagnostics", "ringfort::node::diagnostics"),
];

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// A log target or a frame of a backtrace, with each of our crates named as users know it.
#[must_use]
pub fn for_users(text: &str) -> String {
    let mut shown = String::with_capacity(text.len() + 8);
    let mut rest = text;
    while let Some((before, path)) = rest.find(ROOT).map(|at| rest.split_at(at)) {
        shown.push_str(before);
        let begins_with = |name| path.strip_prefix(name).is_some_and(|after| !after.starts_with(is_in_name));
        let (in_code, public) = if shown.ends_with(|c: char| is_in_name(c) || c == ':') {
            (ROOT, ROOT)
        } else {
            let plain = if path.starts_with(IN_CODE) { (IN_CODE, FOR_USERS) } else { (ROOT, ROOT) };
            RENAMED.into_iter().find(|(in_code, _)| begins_with(*in_code)).unwrap_or(plain)
        };
        shown.push_str(public);
        rest = path.strip_prefix(in_code).unwrap_or_default();
    }
    shown + rest
}

/// A log filter that also matches the compiler's names. The original directives stay, because the root crate and explicit
/// targets such as `ringfort::audit` have those names in the code too.
#[must_use]
pub fn filter_for_code(filter: &str) -> String {
    let mut added = Vec::new();
    for directive in filter.split(',').map(str::trim_start) {
        let (target, condition) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
        // A comma between the fields of a span has cut this directive in two.
        let is_cut = condition.contains('[') && !condition.contains(']');
        let Some(in_crate) = target.strip_prefix(FOR_USERS).filter(|_| !is_cut) else { continue };
        added.push((target.len(), format!("{IN_CODE}{in_crate}{condition}")));
        for (in_code, public) in RENAMED {
            let inside = target.strip_prefix(public).or(public.starts_with(target).then_some(""));
            added.extend(inside.map(|inside| (target.len(), format!("{in_code}{inside}{condition}"))));
        }
    }
    // Of two directives for one name the later one wins, and that must be the one with the more exact target.
    added.sort_by_key(|(exactness, _)| *exactness);
    added.into_iter().fold(filter.to_owned(), |all, (_, directive)| all + "," + &directive)
}

#[cfg(test)]
mod tests {
    use super::{filter_for_code, for_users};

    #[test]
    fn our_crates_get_their_public_names_and_nothing_else_changes() {
        assert_eq!(for_users(module_path!()), "ringfort::base::module_name::tests");
        assert_eq!(
            for_users("3: <ringfort_store::A as ringfort_base::B>::c"),
            "3: <ringfort::store::A as ringfort::base::B>::c"
        );
        assert_eq!(for_users("ringfort::daemon::launch"), "ringfort::app::launch");
        assert!(filter_for_code("ringfort::app=debug").contains(",ringfort::daemon=debug"));
        for same in ["ringfort::app", "h2::proto", "other::ringfort_x", "my_ringfort_x::y"] {
            assert_eq!(for_users(same), same);
        }
    }

    #[test]
    fn a_filter_matches_both_names() {
        assert_eq!(filter_for_code("warn,ringfort::store=debug"), "warn,ringfort::store=debug,ringfort_store=debug");
        assert_eq!(filter_for_code("ringfort=debug,h2=off"), "ringfort=debug,h2=off");
    }

    #[test]
    fn the_parts_of_a_node_keep_their_names() {
        assert_eq!(for_users("ringfort_runtime::worker"), "ringfort::node::worker");
        assert_eq!(for_users("ringfort_kv"), "ringfort::node::kv");
        assert_eq!(for_users("ringfort_transfer::import::csv"), "ringfort::node::kv::import::csv");
        assert_eq!(for_users("ringfort_features::imports"), "ringfort::node::imports");
    }

    #[test]
    fn the_most_exact_directive_decides_for_each_part_of_a_node() {
        let filter = filter_for_code("ringfort::node::kv=debug,ringfort::node=warn,ringfort::node::sinks=trace");
        // As `EnvFilter` chooses: the longest target that fits, and of equal ones the last.
        let level_of = |module: &str| {
            let directives = filter.split(',').filter_map(|directive| directive.split_once('='));
            directives
                .filter(|(target, _)| module.starts_with(target))
                .max_by_key(|(target, _)| target.len())
                .unwrap()
                .1
        };
        assert_eq!(level_of("ringfort_kv::mint"), "debug");
        assert_eq!(level_of("ringfort_transfer::import"), "debug");
        assert_eq!(level_of("ringfort_features::sinks::push"), "trace");
        assert_eq!(level_of("ringfort_cluster::repair"), "warn");
        assert_eq!(level_of("ringfort_node::open"), "warn");
    }
}
