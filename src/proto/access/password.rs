//! Rejects passwords that are easy to guess: common ones, patterns, and those that repeat public
//! facts (NIST SP 800-63B §3.1.1.2, ASVS 6.2.4). Digits, marks and look-alikes do not disguise a
//! common one. Length counts; there are no composition rules.

use ringfort_base::limits::{PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN};

#[cfg(test)]
mod tests;

/// One password on each line, in lower case and sorted. Lines that begin with `#` are comments.
const COMMON: &str = include_str!("../../../static/common-passwords.txt");

const PRODUCT: &str = "ringfort";

/// Up to this many digits and marks around a common word, such as `2026!`, leave it common.
const AFFIX_CHARS_MAX: usize = 5;

/// The alphabet and keyboard rows. A walk along one is easy to guess.
const WALKS: [&str; 6] = [
    "abcdefghijklmnopqrstuvwxyz",
    "01234567890",
    "qwertyuiop",
    "qwertzuiop",
    "asdfghjkl",
    "zxcvbnm",
];
/// The shortest run of characters that counts as a walk.
const WALK_PIECE: usize = 4;

const ADVICE: &str = "take several unrelated words";

/// Why a new password is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    #[error(
        "it has {PASSWORD_CHARS_MIN} characters at least and {PASSWORD_BYTES_MAX} bytes at most"
    )]
    Length,
    #[error("it is one of those that are tried first; {ADVICE}")]
    Common,
    #[error("it repeats itself or follows a row of keys; {ADVICE}")]
    Pattern,
    #[error("it is little more than the name of the user or of this product; {ADVICE}")]
    KnownName,
}

/// Checks a new password for this user. The error never contains the password.
pub fn check(name: &str, password: &str) -> Result<(), PasswordError> {
    let chars = password.chars().count();
    if chars < PASSWORD_CHARS_MIN || password.len() > PASSWORD_BYTES_MAX {
        return Err(PasswordError::Length);
    }

    let plain = password.to_lowercase();
    if is_common(&plain) {
        return Err(PasswordError::Common);
    }
    if is_pattern(&plain) {
        return Err(PasswordError::Pattern);
    }

    let mut without_known = plain.replace(PRODUCT, "");
    if name.chars().count() > 2 {
        without_known = without_known.replace(&name.to_lowercase(), "");
    }
    if without_known != plain && without_known.chars().count() < PASSWORD_CHARS_MIN {
        return Err(PasswordError::KnownName);
    }
    Ok(())
}

fn is_listed(word: &str) -> bool {
    COMMON
        .lines()
        .any(|line| line == word && !line.starts_with('#'))
}

fn is_common(plain: &str) -> bool {
    if is_listed(plain) {
        return true;
    }

    let readings = [strip_affixes(plain), decode_lookalikes(plain)];
    readings.iter().any(|word| {
        let affix_chars = plain.chars().count().saturating_sub(word.chars().count());
        affix_chars <= AFFIX_CHARS_MAX && !word.is_empty() && is_listed(word)
    })
}

/// Strips digits and marks from both ends.
fn strip_affixes(plain: &str) -> String {
    plain.trim_matches(|c: char| !c.is_alphabetic()).to_owned()
}

/// Strips digits and marks from the end, and reads look-alikes as letters.
fn decode_lookalikes(plain: &str) -> String {
    let end = plain.trim_end_matches(|c: char| !c.is_alphabetic());
    let letter = |c: char| match c {
        '0' => 'o',
        '1' | '!' | '|' => 'i',
        '3' => 'e',
        '4' | '@' => 'a',
        '5' | '$' => 's',
        '7' => 't',
        other => other,
    };
    end.chars().map(letter).collect()
}

/// Whether it has few distinct characters, repeats one piece, or consists mostly of walks.
fn is_pattern(plain: &str) -> bool {
    let chars: Vec<char> = plain.chars().collect();
    let mut different = chars.clone();
    different.sort_unstable();
    different.dedup();
    let repeats = |piece: usize| {
        chars
            .iter()
            .zip(chars.iter().skip(piece))
            .all(|(a, b)| a == b)
    };
    different.len() < 4
        || (1..=chars.len() / 2).any(repeats)
        || outside_walks(&chars) < PASSWORD_CHARS_MIN / 2
}

/// The length if each walk of at least [`WALK_PIECE`] counts as one character.
fn outside_walks(chars: &[char]) -> usize {
    let mut outside = 0;
    let mut rest = chars;
    while let [_, tail @ ..] = rest {
        let walk = (WALK_PIECE..=rest.len())
            .take_while(|len| rest.get(..*len).is_some_and(is_walk))
            .last();
        rest = walk.and_then(|len| rest.get(len..)).unwrap_or(tail);
        outside += 1;
    }
    outside
}

fn is_walk(piece: &[char]) -> bool {
    let forward: String = piece.iter().collect();
    let backward: String = piece.iter().rev().collect();
    WALKS
        .iter()
        .any(|walk| walk.contains(&forward) || walk.contains(&backward))
}
