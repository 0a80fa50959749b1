//! Translates between the compiler's names for our modules (`ringfort_store::journal`) and the
//! names that users see (`ringfort::store::journal`). Log filters, stored log lines and crash
//! fingerprints use the second form.

const CRATE_PREFIX: &str = "ringfort_";
const PUBLIC_PREFIX: &str = "ringfort::";

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Rewrites a log target or a frame of a backtrace, so that each of our crates has the name that
/// users see.
pub fn for_users(text: &str) -> String {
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
/// because the root crate and explicit targets such as `ringfort::audit` use the `ringfort::` form
/// in the code too.
pub fn filter_for_code(filter: &str) -> String {
    let mut directives = filter.to_owned();
    for directive in filter.split(',').map(str::trim_start) {
        // A comma between the fields of a span has cut this directive in two.
        let is_incomplete = directive.contains('[') && !directive.contains(']');
        if !is_incomplete && let Some(in_crate) = directive.strip_prefix(PUBLIC_PREFIX) {
            directives = format!("{directives},{CRATE_PREFIX}{in_crate}");
        }
    }
    directives
}

#[cfg(test)]
mod tests {
    use super::{filter_for_code, for_users};

    #[test]
    fn our_crates_get_their_public_names_and_nothing_else_changes() {
        assert_eq!(
            for_users(module_path!()),
            "ringfort::base::module_name::tests"
        );
        assert_eq!(
            for_users("3: <ringfort_store::A as ringfort_base::B>::c"),
            "3: <ringfort::store::A as ringfort::base::B>::c"
        );
        for unchanged in [
            "ringfort::daemon",
            "h2::proto",
            "other::ringfort_x",
            "my_ringfort_x::y",
        ] {
            assert_eq!(for_users(unchanged), unchanged);
        }
    }

    #[test]
    fn a_filter_matches_both_names() {
        assert_eq!(
            filter_for_code("warn,ringfort::store=debug"),
            "warn,ringfort::store=debug,ringfort_store=debug"
        );
        assert_eq!(
            filter_for_code("ringfort=debug,h2=off"),
            "ringfort=debug,h2=off"
        );
    }
}
