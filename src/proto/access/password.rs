//! Rejects passwords that are easy to guess: common passwords, simple patterns, and passwords made
//! of the user's or the product's name (NIST SP 800-63B §3.1.1.2, ASVS 6.2.4). A common password is
//! also recognized with added digits or punctuation, or with look-alike characters such as `0` for
//! `o`. There is a minimum length, but no rule on character classes.

use ringfort_base::limits::{PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN};

#[cfg(test)]
mod tests;

/// One password on each line, in lower case and sorted. Lines that begin with `#` are comments.
const COMMON_PASSWORDS: &str = include_str!("../../../static/common-passwords.txt");

const PRODUCT_NAME: &str = "ringfort";

/// A common password still counts as common with up to this many digits and punctuation characters
/// added at its ends, as in `summer2026!`.
const AFFIX_CHARS_MAX: usize = 5;

/// The alphabet, the digits and the keyboard rows. A keyboard *walk* is a run of consecutive
/// characters from one of these sequences, in either direction, such as `cdef` or `rewq`. Walks are
/// easy to guess.
const WALK_SEQUENCES: [&str; 6] = [
    "abcdefghijklmnopqrstuvwxyz",
    "01234567890",
    "qwertyuiop",
    "qwertzuiop",
    "asdfghjkl",
    "zxcvbnm",
];
/// The shortest run of characters that counts as a walk.
const WALK_CHARS_MIN: usize = 4;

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
    UserOrProductName,
}

/// Checks a new password for this user. The error never contains the password.
pub fn check(user_name: &str, password: &str) -> Result<(), PasswordError> {
    let char_count = password.chars().count();
    if char_count < PASSWORD_CHARS_MIN || password.len() > PASSWORD_BYTES_MAX {
        return Err(PasswordError::Length);
    }

    let lowercase_password = password.to_lowercase();
    if is_common(&lowercase_password) {
        return Err(PasswordError::Common);
    }
    if is_pattern(&lowercase_password) {
        return Err(PasswordError::Pattern);
    }

    let mut without_names = lowercase_password.replace(PRODUCT_NAME, "");
    if user_name.chars().count() > 2 {
        without_names = without_names.replace(&user_name.to_lowercase(), "");
    }
    if without_names != lowercase_password && without_names.chars().count() < PASSWORD_CHARS_MIN {
        return Err(PasswordError::UserOrProductName);
    }
    Ok(())
}

fn is_in_common_list(word: &str) -> bool {
    COMMON_PASSWORDS
        .lines()
        .any(|line| line == word && !line.starts_with('#'))
}

fn is_common(lowercase_password: &str) -> bool {
    if is_in_common_list(lowercase_password) {
        return true;
    }

    let candidates = [
        strip_affixes(lowercase_password),
        decode_lookalikes(lowercase_password),
    ];
    candidates.iter().any(|word| {
        let affix_len = lowercase_password
            .chars()
            .count()
            .saturating_sub(word.chars().count());
        affix_len <= AFFIX_CHARS_MAX && !word.is_empty() && is_in_common_list(word)
    })
}

/// Strips digits and punctuation from both ends.
fn strip_affixes(lowercase_password: &str) -> String {
    lowercase_password
        .trim_matches(|c: char| !c.is_alphabetic())
        .to_owned()
}

/// Strips digits and punctuation from the end, and replaces look-alike characters by letters.
fn decode_lookalikes(lowercase_password: &str) -> String {
    let trimmed = lowercase_password.trim_end_matches(|c: char| !c.is_alphabetic());
    let to_letter = |c: char| match c {
        '0' => 'o',
        '1' | '!' | '|' => 'i',
        '3' => 'e',
        '4' | '@' => 'a',
        '5' | '$' => 's',
        '7' => 't',
        other => other,
    };
    trimmed.chars().map(to_letter).collect()
}

/// Whether the password has few distinct characters, repeats one substring, or consists mostly of
/// walks.
fn is_pattern(lowercase_password: &str) -> bool {
    let chars: Vec<char> = lowercase_password.chars().collect();
    let mut distinct_chars = chars.clone();
    distinct_chars.sort_unstable();
    distinct_chars.dedup();
    let repeats_with_period = |period: usize| {
        chars
            .iter()
            .zip(chars.iter().skip(period))
            .all(|(a, b)| a == b)
    };
    distinct_chars.len() < 4
        || (1..=chars.len() / 2).any(repeats_with_period)
        || length_with_walks_collapsed(&chars) < PASSWORD_CHARS_MIN / 2
}

/// The password's length if each walk of at least [`WALK_CHARS_MIN`] characters counts as one
/// character.
fn length_with_walks_collapsed(chars: &[char]) -> usize {
    let mut length = 0;
    let mut rest = chars;
    while let [_, tail @ ..] = rest {
        let walk_len = (WALK_CHARS_MIN..=rest.len())
            .take_while(|len| rest.get(..*len).is_some_and(is_walk))
            .last();
        rest = walk_len.and_then(|len| rest.get(len..)).unwrap_or(tail);
        length += 1;
    }
    length
}

fn is_walk(chars: &[char]) -> bool {
    let forward: String = chars.iter().collect();
    let backward: String = chars.iter().rev().collect();
    WALK_SEQUENCES
        .iter()
        .any(|sequence| sequence.contains(&forward) || sequence.contains(&backward))
}
