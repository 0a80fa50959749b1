//! Finds the sections that contain all words of a query, and cuts an excerpt from each.
//!
//! The manual is about half a megabyte, so a scan is fast enough and needs no index. A word of the
//! query matches the beginning of a word in the text, ignoring ASCII case.

use std::cmp::Reverse;

use crate::page::{Page, Section};

/// Only this many characters of a query count, which leaves room for a pasted error message.
pub const QUERY_CHARS_MAX: usize = 100;
/// Only this many words of a query count. Each costs at most one scan of the manual.
const WORDS_MAX: usize = 8;
/// Common words that are dropped from a query, because people type whole sentences.
const STOP_WORDS: [&str; 12] = [
    "a", "an", "can", "do", "does", "how", "i", "is", "my", "the", "to", "which",
];
/// The most results that are shown. A user who gets more can add a word.
const HITS_MAX: usize = 30;
/// At most this many occurrences of a word raise a section's rank, so that long sections do not
/// always win.
const OCCURRENCES_MAX: usize = 4;
/// The rank that a query word adds if it is in a heading, and again if the section contains the
/// whole query as a phrase. The bonus outweighs any number of occurrences.
const RANK_BONUS: usize = 2 * OCCURRENCES_MAX;
/// The bytes of an excerpt that precede the first match.
const EXCERPT_LEAD_BYTES: usize = 60;
/// The approximate length of an excerpt: about two lines.
const EXCERPT_BYTES: usize = 240;

#[derive(Debug)]
pub struct SearchResults<'m> {
    /// The query as it was searched, cut to its limits.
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

/// A part of an excerpt, not yet escaped.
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
        .take(WORDS_MAX)
        .collect::<Vec<_>>()
        .join(" ");
    let phrase = query.to_ascii_lowercase();

    // People paste words with their quotes and full stops.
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
    let mut ranked: Vec<_> = sections
        .filter_map(|(page, section)| Some((rank(page, section, &words, &phrase)?, page, section)))
        .collect();
    ranked.sort_by_key(|(rank, page, _)| (ranks_last(page), Reverse(*rank)));

    let best_matches = ranked.iter().take(HITS_MAX);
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
        count: ranked.len(),
    }
}

/// Whether a page is about internals or is the changelog. Such pages rank last, because most
/// readers use or operate Ringfort.
fn ranks_last(page: &Page) -> bool {
    page.address.starts_with("internals/") || page.address == "changelog"
}

/// Ranks a section, where higher is better. Returns `None` if the section lacks a word.
fn rank(page: &Page, section: &Section, words: &[&str], phrase: &str) -> Option<usize> {
    let mut rank = 0;
    for word in words {
        let occurrences = match_offsets(&section.lowercase_text, word)
            .take(OCCURRENCES_MAX)
            .count();
        if occurrences == 0 {
            return None;
        }

        let has_word = |heading: &&str| {
            match_offsets(&heading.to_ascii_lowercase(), word)
                .next()
                .is_some()
        };
        let headings = [section.heading.as_str(), page.title()];
        let heading_matches = headings.into_iter().filter(has_word).count();
        rank += occurrences + RANK_BONUS * heading_matches;
    }

    if words.len() > 1 && section.lowercase_text.contains(phrase) {
        rank += RANK_BONUS * words.len();
    }
    (rank > 0).then_some(rank)
}

/// The offsets at which a word of the text begins with `word`.
fn match_offsets<'t>(text: &'t str, word: &'t str) -> impl Iterator<Item = usize> + 't {
    text.match_indices(word)
        .map(|(offset, _)| offset)
        .filter(|offset| begins_word(text, *offset))
}

fn begins_word(text: &str, offset: usize) -> bool {
    !text.split_at(offset).0.ends_with(char::is_alphanumeric)
}

/// The text around the first match of the longest word, which is likely the rarest.
fn excerpt<'m>(section: &'m Section, words: &[&str]) -> Vec<ExcerptPart<'m>> {
    let text = section
        .text
        .strip_prefix(&section.heading)
        .unwrap_or(&section.text)
        .trim_start();
    let lowercase = section
        .lowercase_text
        .split_at(section.text.len() - text.len())
        .1;

    let longest_word = words.iter().max_by_key(|word| word.len());
    let first_match = longest_word
        .and_then(|word| match_offsets(lowercase, word).next())
        .unwrap_or(0);
    let start = space_before(text, first_match.saturating_sub(EXCERPT_LEAD_BYTES))
        .map_or(0, |space| space + 1);
    let end = space_after(text, start + EXCERPT_BYTES).unwrap_or(text.len());

    let unhighlighted = |text| ExcerptPart {
        text,
        is_match: false,
    };
    let mut parts = Vec::from_iter((start > 0).then(|| unhighlighted("… ")));
    let mut consumed_offset = start;
    for offset in
        (start..end).filter(|offset| text.is_char_boundary(*offset) && begins_word(text, *offset))
    {
        let match_len = words
            .iter()
            .filter(|word| lowercase[offset..end].starts_with(**word))
            .map(|word| word.len())
            .max();
        if let Some(length) = match_len
            && offset >= consumed_offset
        {
            parts.extend([
                unhighlighted(&text[consumed_offset..offset]),
                ExcerptPart {
                    text: &text[offset..offset + length],
                    is_match: true,
                },
            ]);
            consumed_offset = offset + length;
        }
    }

    parts.push(unhighlighted(&text[consumed_offset..end]));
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
