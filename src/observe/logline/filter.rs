//! Filters log lines. A search may contain a user-supplied regular expression. Running it is safe:
//! its compiled size is bounded, and matching takes linear time.

use regex_automata::util::prefilter::Prefilter;
use regex_automata::util::syntax;
use regex_automata::{MatchKind, Span, meta};

use crate::logline::{LogRecord, parse_head, path_bit};
use ringfort_base::limits::LOG_SEARCH_BYTES_MAX;
use ringfort_base::search::Phrase;
use ringfort_proto::diagnostics::search::{Level, LineKey, LineSearch};
use ringfort_proto::diagnostics::stamp::Stamp;

/// The memory limit for a compiled regular expression and for its search cache. The limit is far
/// above the needs of a hand-written expression, yet too low to harm the node.
const LOG_REGEX_BYTES_MAX: usize = 1024 * 1024;
/// The maximum nesting depth of a regular expression.
const LOG_REGEX_DEPTH_MAX: u32 = 32;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SearchError {
    /// The named search parameter is too long.
    #[error("`{what}` has more than {LOG_SEARCH_BYTES_MAX} bytes; look for less")]
    TooLong { what: &'static str },
    #[error("`regex` is not an expression that can be used: {reason}")]
    InvalidRegex { reason: String },
}

#[derive(Debug)]
pub struct Filter {
    search: LineSearch,
    phrase: Phrase,
    regex: Option<meta::Regex>,
    /// Searches JSON-encoded lines for the longest word of `phrase`. If a line is pure ASCII and
    /// lacks that word, it cannot match, so it is skipped without being parsed.
    word_prefilter: Option<meta::Regex>,
    /// Searches JSON-encoded lines for the literal prefix of `regex`.
    regex_prefilter: Option<Prefilter>,
    /// Only lines whose sort key is greater than this key match.
    pub after_key: Option<LineKey>,
    /// Only lines whose sort key is less than this key match.
    pub before_key: Option<LineKey>,
}

impl Filter {
    pub fn new(
        search: LineSearch,
        after_key: Option<LineKey>,
        before_key: Option<LineKey>,
    ) -> Result<Self, SearchError> {
        check_length("text", search.text.as_deref())?;
        check_length("regex", search.regex.as_deref())?;
        check_length("target", search.target.as_deref())?;

        let regex = search.regex.as_deref().map(compile_regex).transpose()?;
        let regex_prefilter = search.regex.as_deref().and_then(regex_prefilter);

        let text = search.text.as_deref().unwrap_or_default();
        Ok(Self {
            phrase: Phrase::new(text),
            word_prefilter: word_prefilter(text)?,
            search,
            regex,
            regex_prefilter,
            after_key,
            before_key,
        })
    }

    /// The highest level number that matches. Less severe levels have higher numbers.
    pub fn level_max(&self) -> u8 {
        self.search.level.map_or(u8::MAX, Level::number)
    }

    /// The Bloom filter bit of the searched log target (a module path), or 0 if the search has no
    /// target. A search can skip each block of lines whose Bloom filter lacks this bit.
    pub fn target_bloom_bit(&self) -> u128 {
        self.search.target.as_deref().map_or(0, path_bit)
    }

    /// The lowest hybrid logical clock timestamp that can match.
    pub fn min_timestamp(&self) -> u64 {
        let since_timestamp = self
            .search
            .since_ms
            .map_or(0, |since_ms| Stamp::start_of_ms(since_ms).0);
        since_timestamp.max(self.after_key.map_or(0, |after| after.stamp.0))
    }

    /// The highest hybrid logical clock timestamp that can match.
    pub fn max_timestamp(&self) -> u64 {
        let until_timestamp = self
            .search
            .until_ms
            .map_or(u64::MAX, |until_ms| Stamp::end_of_ms(until_ms).0);
        until_timestamp.min(self.before_key.map_or(u64::MAX, |before| before.stamp.0))
    }

    /// Whether a block of encoded lines may contain a match.
    pub fn may_match_block(&self, bytes: &[u8]) -> bool {
        let span = Span {
            start: 0,
            end: bytes.len(),
        };
        self.regex_prefilter
            .as_ref()
            .is_none_or(|prefilter| prefilter.find(bytes, span).is_some())
            && self
                .word_prefilter
                .as_ref()
                .is_none_or(|word_regex| word_regex.is_match(bytes) || !bytes.is_ascii())
    }

    /// Whether an encoded line matches.
    pub fn matches(&self, line: &[u8]) -> bool {
        let Some(head) = parse_head(line).filter(|head| self.matches_key(head.key)) else {
            return false;
        };
        if head.level.number() > self.level_max() || !self.may_match_block(line) {
            return false;
        }

        if self.search.target.is_none() && self.phrase.is_empty() && self.regex.is_none() {
            return true;
        }
        LogRecord::parse(line).is_some_and(|record| self.matches_record(&record))
    }

    fn matches_key(&self, key: LineKey) -> bool {
        (self.min_timestamp()..=self.max_timestamp()).contains(&key.stamp.0)
            && self.after_key.is_none_or(|after| key > after)
            && self.before_key.is_none_or(|before| key < before)
    }

    pub fn matches_record(&self, record: &LogRecord) -> bool {
        let is_target_in_module = |path: &String| {
            let rest = record.target.strip_prefix(path.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
        };
        let any_text_matches = |matches: &dyn Fn(&str) -> bool| {
            matches(&record.message)
                || record.fields.values().any(|value| matches(value))
                || record.spans.iter().any(|span| matches(span))
        };

        self.matches_key(record.key())
            && record.level.number() <= self.level_max()
            && self.search.target.as_ref().is_none_or(is_target_in_module)
            && (self.phrase.is_empty() || self.phrase.is_in(&display_text(record)))
            && self
                .regex
                .as_ref()
                .is_none_or(|regex| any_text_matches(&|text| regex.is_match(text)))
    }
}

/// Fails if `value` is too long. `parameter_name` identifies the search parameter in the error.
pub(crate) fn check_length(
    parameter_name: &'static str,
    value: Option<&str>,
) -> Result<(), SearchError> {
    if value.is_some_and(|value| value.len() > LOG_SEARCH_BYTES_MAX) {
        return Err(SearchError::TooLong {
            what: parameter_name,
        });
    }
    Ok(())
}

/// Compiles an expression with limits on its size and depth.
pub fn compile_regex(pattern: &str) -> Result<meta::Regex, SearchError> {
    let config = meta::Config::new()
        .nfa_size_limit(Some(LOG_REGEX_BYTES_MAX))
        .onepass_size_limit(Some(LOG_REGEX_BYTES_MAX))
        .dfa_size_limit(Some(LOG_REGEX_BYTES_MAX))
        .hybrid_cache_capacity(LOG_REGEX_BYTES_MAX);
    let syntax = syntax::Config::new().nest_limit(LOG_REGEX_DEPTH_MAX);
    let build_result = meta::Builder::new()
        .configure(config)
        .syntax(syntax)
        .build(pattern);

    build_result.map_err(|error| {
        let reason = error
            .syntax_error()
            .map_or_else(|| error.to_string(), ToString::to_string);
        // The parser's message spans several lines, and the last line is the reason.
        let last_line = reason
            .lines()
            .last()
            .unwrap_or_default()
            .trim_start_matches("error: ");
        SearchError::InvalidRegex {
            reason: last_line.to_owned(),
        }
    })
}

/// Returns the text in which to search for the phrase: one line as `ringfort logs` shows the
/// record, and one as the web console shows it. A user can therefore search for text copied from
/// either.
fn display_text(record: &LogRecord) -> String {
    let format_field = |(name, value)| format!(" {name}={value}");

    let LogRecord {
        message, target, ..
    } = record;
    let fields = String::from_iter(record.fields.iter().map(format_field));
    let spans = record.spans.join(" › ");
    let console_text = match (record.fields.get("by"), record.fields.get("what")) {
        // A record with these fields is an audit log entry. The console shows only its fields `by`,
        // `what` and `from`.
        (Some(actor), Some(action)) => {
            let from_field = record
                .fields
                .get_key_value("from")
                .map(format_field)
                .unwrap_or_default();
            format!("{actor}: {action}{from_field}")
        }
        _ => format!("{message} {spans} ·{fields}"),
    };
    format!("{message} {spans}{fields} {target}\n{console_text} {target}")
}

/// Builds a case-insensitive regex for the longest ASCII word of `text`. The regex can search
/// JSON-encoded lines directly, because JSON escaping does not change such a word.
fn word_prefilter(text: &str) -> Result<Option<meta::Regex>, SearchError> {
    let words = text
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    words
        .max_by_key(|word| word.len())
        .map(|word| compile_regex(&format!("(?i){word}")))
        .transpose()
}

/// Builds a prefilter that searches JSON-encoded lines for the literal prefix of `pattern`. Returns
/// `None` if there is no such prefix. Also returns `None` if `pattern` contains a character that
/// JSON escapes, such as a quote, or syntax that can spell one, such as `\x22` or `[!-#]`.
fn regex_prefilter(pattern: &str) -> Option<Prefilter> {
    let mut is_after_backslash = false;
    for c in pattern.chars() {
        let is_safe_for_prefilter = match (is_after_backslash, c) {
            (true, c) => "dDsSwWbB.-/:()+*?|".contains(c),
            (false, '"' | '[' | '<' | '>' | '&') => false,
            (false, c) => !c.is_control(),
        };
        if !is_safe_for_prefilter {
            return None;
        }
        is_after_backslash = !is_after_backslash && c == '\\';
    }

    let hir = syntax::parse_with(
        pattern,
        &syntax::Config::new().nest_limit(LOG_REGEX_DEPTH_MAX),
    )
    .ok()?;
    Prefilter::from_hir_prefix(MatchKind::LeftmostFirst, &hir)
}
