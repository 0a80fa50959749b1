//! Searches the manual: finds the sections that contain all words of a query, and extracts an
//! excerpt from each.
//!
//! The manual is only about a megabyte, so a scan is fast enough and needs no index. A word of the
//! query matches the beginning of a word in the text, ignoring ASCII case.

use std::cmp::Reverse;

use crate::page::{Page, Section};

/// A query is truncated to this many characters. The limit leaves room for a pasted error message.
pub const QUERY_CHARS_MAX: usize = 100;
/// A query is truncated to this many words. This bounds the work, because each word can take a scan
/// of the whole manual.
const QUERY_WORDS_MAX: usize = 8;
/// Common words to drop from a query, because people type whole sentences. They are kept if the
/// query has no other words.
const STOP_WORDS: [&str; 12] = [
    "a", "an", "can", "do", "does", "how", "i", "is", "my", "the", "to", "which",
];
/// The maximum number of results shown. If more sections match, the user can narrow the query.
const HITS_MAX: usize = 30;
/// At most this many occurrences of a word add to a section's score, so that long sections do not
/// always win.
const OCCURRENCES_MAX: usize = 4;
/// A query word earns this bonus once for each of these:
/// - the word is in the section's heading;
/// - the word is in the page's title;
/// - the query has several words, and the section contains the whole query as an exact phrase.
///
/// One bonus outweighs any number of occurrences of the word.
const SCORE_BONUS: usize = 2 * OCCURRENCES_MAX;
/// Approximately how many bytes of context an excerpt shows before the first match.
const EXCERPT_LEAD_BYTES: usize = 60;
/// The approximate length of an excerpt: about two lines.
const EXCERPT_BYTES: usize = 240;

#[derive(Debug)]
pub struct SearchResults<'m> {
    /// The query, truncated to `QUERY_CHARS_MAX` and `QUERY_WORDS_MAX`.
    pub query: String,
    /// The results that are shown, with the best first.
    pub hits: Vec<Hit<'m>>,
    /// How many sections match, shown or not.
    pub count: usize,
}

#[derive(Debug)]
pub struct Hit<'m> {
    pub page: &'m Page,
    pub section: &'m Section,
    pub excerpt: Vec<ExcerptPart<'m>>,
}

/// A part of an excerpt. Its text is not yet HTML-escaped.
#[derive(Debug)]
pub struct ExcerptPart<'m> {
    pub text: &'m str,
    pub is_match: bool,
}

/// Searches the pages.
pub fn search_pages<'m>(pages: &'m [Page], query: &str) -> SearchResults<'m> {
    let query: String = query.trim_start().chars().take(QUERY_CHARS_MAX).collect();
    let query = query
        .split_whitespace()
        .take(QUERY_WORDS_MAX)
        .collect::<Vec<_>>()
        .join(" ");
    let phrase = query.to_ascii_lowercase();

    // Strip the quotes and punctuation that surround pasted words.
    let words = phrase
        .split(' ')
        .map(|word| word.trim_matches(|c: char| !c.is_alphanumeric()));
    let mut words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    if !words.iter().all(|word| STOP_WORDS.contains(word)) {
        words.retain(|word| !STOP_WORDS.contains(word));
    }

    let sections = pages
        .iter()
        .flat_map(|page| page.sections.iter().map(move |section| (page, section)));
    let mut scored_sections: Vec<_> = sections
        .filter_map(|(page, section)| {
            Some((
                score_section(page, section, &words, &phrase)?,
                page,
                section,
            ))
        })
        .collect();
    scored_sections.sort_by_key(|(score, page, _)| (ranks_last(page), Reverse(*score)));

    let best_matches = scored_sections.iter().take(HITS_MAX);
    let hits = best_matches
        .map(|(_, page, section)| Hit {
            page,
            section,
            excerpt: excerpt(section, &words),
        })
        .collect();
    SearchResults {
        query,
        hits,
        count: scored_sections.len(),
    }
}

/// Whether a page is about internals or is the changelog. Such pages rank last, because most
/// readers want to use or operate Ringfort, not to develop it.
fn ranks_last(page: &Page) -> bool {
    page.address.starts_with("internals/") || page.address == "changelog"
}

/// Scores a section; higher is better. Returns `None` unless the section contains all `words`.
fn score_section(page: &Page, section: &Section, words: &[&str], phrase: &str) -> Option<usize> {
    let mut score = 0;
    for word in words {
        let occurrence_count = match_offsets(&section.lowercase_text, word)
            .take(OCCURRENCES_MAX)
            .count();
        if occurrence_count == 0 {
            return None;
        }

        let has_word = |heading: &&str| {
            match_offsets(&heading.to_ascii_lowercase(), word)
                .next()
                .is_some()
        };
        let headings = [section.heading.as_str(), page.title()];
        let heading_match_count = headings.into_iter().filter(has_word).count();
        score += occurrence_count + SCORE_BONUS * heading_match_count;
    }

    if words.len() > 1 && section.lowercase_text.contains(phrase) {
        score += SCORE_BONUS * words.len();
    }
    (score > 0).then_some(score)
}

/// The offsets at which `word` occurs in `text` at the start of a word.
fn match_offsets<'t>(text: &'t str, word: &'t str) -> impl Iterator<Item = usize> + 't {
    text.match_indices(word)
        .map(|(offset, _)| offset)
        .filter(|offset| is_word_start(text, *offset))
}

fn is_word_start(text: &str, offset: usize) -> bool {
    !text.split_at(offset).0.ends_with(char::is_alphanumeric)
}

/// Returns the text around the first match of the longest query word. That word is probably the
/// rarest.
fn excerpt<'m>(section: &'m Section, words: &[&str]) -> Vec<ExcerptPart<'m>> {
    let text = section
        .text
        .strip_prefix(&section.heading)
        .unwrap_or(&section.text)
        .trim_start();
    let lowercase_text = section
        .lowercase_text
        .split_at(section.text.len() - text.len())
        .1;

    let longest_word = words.iter().max_by_key(|word| word.len());
    let first_match_offset = longest_word
        .and_then(|word| match_offsets(lowercase_text, word).next())
        .unwrap_or(0);
    let start = space_before(text, first_match_offset.saturating_sub(EXCERPT_LEAD_BYTES))
        .map_or(0, |space_offset| space_offset + 1);
    let end = space_after(text, start + EXCERPT_BYTES).unwrap_or(text.len());

    let unhighlighted = |text| ExcerptPart {
        text,
        is_match: false,
    };
    let mut parts = Vec::from_iter((start > 0).then(|| unhighlighted("… ")));
    let mut emitted_end_offset = start;
    for offset in
        (start..end).filter(|offset| text.is_char_boundary(*offset) && is_word_start(text, *offset))
    {
        let longest_match_len = words
            .iter()
            .filter(|word| lowercase_text[offset..end].starts_with(**word))
            .map(|word| word.len())
            .max();
        if let Some(match_len) = longest_match_len
            && offset >= emitted_end_offset
        {
            parts.extend([
                unhighlighted(&text[emitted_end_offset..offset]),
                ExcerptPart {
                    text: &text[offset..offset + match_len],
                    is_match: true,
                },
            ]);
            emitted_end_offset = offset + match_len;
        }
    }

    parts.push(unhighlighted(&text[emitted_end_offset..end]));
    parts.extend((end < text.len()).then(|| unhighlighted(" …")));
    parts
}

fn space_before(text: &str, offset: usize) -> Option<usize> {
    text.bytes().take(offset).rposition(|byte| byte == b' ')
}

fn space_after(text: &str, offset: usize) -> Option<usize> {
    text.bytes()
        .skip(offset)
        .position(|byte| byte == b' ')
        .map(|distance| offset + distance)
}
