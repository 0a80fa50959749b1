//! Finds the things that one of Ringfort's own sentences names, as in "bucket `meters`". Two events are linked only if they
//! name the same thing.

use std::collections::BTreeSet;

/// The word before a name, and the kind that it stands for. Queues and registers are buckets.
const KINDS: [(&str, &str); 10] = [
    ("bucket", "bucket"),
    ("queue", "bucket"),
    ("register", "bucket"),
    ("token", "token"),
    ("fleet", "fleet"),
    ("sink", "sink"),
    ("source", "source"),
    ("task", "task"),
    ("document", "document"),
    ("app", "app"),
];

/// Each kind and name, in the order of the text.
pub fn of(text: &str) -> impl Iterator<Item = (&'static str, &str)> {
    let outside = text.split('`').step_by(2);
    let quoted = text.split('`').skip(1).step_by(2);
    outside.zip(quoted).filter_map(|(before, name)| {
        // A token may have its number before its name.
        let is_number = |word: &str| word.strip_suffix(',').is_some_and(|it| it.parse::<u64>().is_ok());
        let word = before.strip_suffix(' ')?.rsplit([' ', '(']).find(|word| !is_number(word))?;
        Some((KINDS.iter().find(|(known, _)| known.eq_ignore_ascii_case(word))?.1, name))
    })
}

/// The things that both texts name.
pub fn shared<'t>(one: &'t str, other: &'t str) -> impl Iterator<Item = (&'static str, &'t str)> {
    let others: BTreeSet<_> = of(other).collect();
    of(one).filter(move |it| others.contains(it))
}

/// Whether `one` names everything that `other` does.
#[must_use]
pub fn covers(one: &str, other: &str) -> bool {
    shared(other, one).count() == of(other).count()
}

/// Describes a caller by its name, which begins with `fleet:` or `app:` unless it is a token's.
#[must_use]
pub fn caller(name: &str) -> String {
    let (kind, name) = name.split_once(':').unwrap_or(("token", name));
    format!("{kind} `{name}`")
}

#[cfg(test)]
mod tests {
    use super::{covers, of, shared};

    #[test]
    fn a_link_needs_the_same_kind_and_name() {
        let text = "Queue `jobs` answers `busy` to token `a` (fleet `b`)";
        assert_eq!(Vec::from_iter(of(text)), [("bucket", "jobs"), ("token", "a"), ("fleet", "b")]);
        assert_eq!(shared(text, "removes bucket `jobs`").count(), 1);
        assert_eq!(shared(text, "removes token `b`").count(), 0);
        assert!(covers(text, "token `a`") && !covers("token `a`", text));
    }
}
