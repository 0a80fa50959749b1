//! Translates between the compiler's names for our modules (`ringfort_store::journal`) and the
//! names that users see (`ringfort::store::journal`). Log filters, stored log lines and crash
//! fingerprints use the second form.

const CRATE_PREFIX: &str = "ringfort_";
const PUBLIC_PREFIX: &str = "ringfort::";

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Replaces the compiler's crate names with the public names in a log target or a backtrace frame.
pub fn to_public_names(text: &str) -> String {
    let mut rewritten = String::with_capacity(text.len() + 8);
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(CRATE_PREFIX) {
        rewritten.push_str(before);
        let is_inside_a_path = rewritten.ends_with(|c: char| is_identifier_char(c) || c == ':');
        rewritten.push_str(if is_inside_a_path {
            CRATE_PREFIX
        } else {
            PUBLIC_PREFIX
        });
        rest = after;
    }
    rewritten + rest
}

/// Extends a log filter so that it also matches the compiler's names. The original directives stay,
/// because some log targets really start with `ringfort::`: those of the root crate, and explicit
/// ones such as `ringfort::audit`.
pub fn filter_with_compiler_names(filter: &str) -> String {
    let mut directives = filter.to_owned();
    for directive in filter.split(',').map(str::trim_start) {
        // A directive such as `a[span{x,y}]` contains a comma, so the split above can cut it in
        // two. Skip such a fragment, which has an unclosed bracket.
        let is_incomplete = directive.contains('[') && !directive.contains(']');
        if !is_incomplete && let Some(without_prefix) = directive.strip_prefix(PUBLIC_PREFIX) {
            directives = format!("{directives},{CRATE_PREFIX}{without_prefix}");
        }
    }
    directives
}

#[cfg(test)]
mod tests {
    use super::{filter_with_compiler_names, to_public_names};

    #[test]
    fn our_crates_get_their_public_names_and_nothing_else_changes() {
        assert_eq!(
            to_public_names(module_path!()),
            "ringfort::base::module_name::tests"
        );
        assert_eq!(
            to_public_names("3: <ringfort_store::A as ringfort_base::B>::c"),
            "3: <ringfort::store::A as ringfort::base::B>::c"
        );
        for unchanged in [
            "ringfort::daemon",
            "h2::proto",
            "other::ringfort_x",
            "my_ringfort_x::y",
        ] {
            assert_eq!(to_public_names(unchanged), unchanged);
        }
    }

    #[test]
    fn a_filter_matches_both_names() {
        assert_eq!(
            filter_with_compiler_names("warn,ringfort::store=debug"),
            "warn,ringfort::store=debug,ringfort_store=debug"
        );
        assert_eq!(
            filter_with_compiler_names("ringfort=debug,h2=off"),
            "ringfort=debug,h2=off"
        );
    }
}
