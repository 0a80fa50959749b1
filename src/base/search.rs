//! Matches text against a phrase that a person has typed or pasted into a search field.

use icu_normalizer::DecomposingNormalizerBorrowed;

/// A search phrase that ignores letter case, accents and spacing.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Phrase(String);

impl Phrase {
    pub fn new(input: &str) -> Self {
        // If the phrase has several words, drop its final full stop. The phrase may have been
        // copied from the console, which appends a full stop that the stored text lacks.
        let folded = fold(input);
        let phrase = folded.trim();
        match phrase.strip_suffix('.') {
            Some(sentence) if sentence.contains(' ') => Self(sentence.to_owned()),
            _ => Self(phrase.to_owned()),
        }
    }

    /// Whether the phrase is empty, in which case it matches every text.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_in(&self, text: &str) -> bool {
        self.is_empty() || fold(text).contains(&self.0)
    }
}

/// Normalises a text for comparison: lower case, no accents, and single spaces.
fn fold(text: &str) -> String {
    let mut folded = String::with_capacity(text.len());
    for character in DecomposingNormalizerBorrowed::new_nfd()
        .normalize(text)
        .chars()
    {
        match character {
            // Drop accents, and also backticks, which the console renders as code formatting.
            '\u{300}'..='\u{36f}' | '`' => {}
            _ if character.is_whitespace() && folded.ends_with(' ') => {}
            _ if character.is_whitespace() => folded.push(' '),
            _ if character.is_ascii() => folded.push(character.to_ascii_lowercase()),
            // Unicode does not decompose a letter with a stroke.
            'Ł' | 'ł' => folded.push('l'),
            'Ø' | 'ø' => folded.push('o'),
            'Đ' | 'đ' => folded.push('d'),
            'Ħ' | 'ħ' => folded.push('h'),
            // Converting to upper case first folds ß to ss and ς to σ.
            _ => folded.extend(character.to_uppercase().flat_map(char::to_lowercase)),
        }
    }
    folded
}

#[cfg(test)]
mod tests {
    use super::Phrase;

    #[test]
    fn a_phrase_matches_regardless_of_case_accents_and_spacing() {
        for (input, text) in [
            ("sigsegv ", "killed by SIGSEGV"),
            ("Lefevre", "Rue Lefèvre"),
            ("Lefe\u{300}vre", "LEFÈVRE"),
            ("lodz", "Łódź"),
            ("soren", "SØREN"),
            ("strasse", "Hauptstraße"),
            ("machine n2 is", "machine `n2`\n is down"),
            ("Machine n3 started.", "machine `n3` started"),
            (" ", "anything"),
        ] {
            assert!(Phrase::new(input).is_in(text), "{input} in {text}");
        }
        assert!(!Phrase::new("n2 down").is_in("n2 is down"));
    }
}
