//! Filters crash reports by their text. A search may contain a user-supplied regular expression.
//! Running it is safe: its compiled size is bounded, and matching takes linear time.

use regex_automata::meta;

use crate::crash::Report;
use crate::logline::filter;
use crate::logline::filter::SearchError;
use ringfort_base::search::Phrase;
use ringfort_proto::diagnostics::search::CrashSearch;

#[derive(Debug)]
pub struct Filter {
    phrase: Option<Phrase>,
    regex: Option<meta::Regex>,
}

impl Filter {
    pub fn new(search: &CrashSearch) -> Result<Self, SearchError> {
        filter::check_length("text", search.text.as_deref())?;
        filter::check_length("regex", search.regex.as_deref())?;

        let regex = search
            .regex
            .as_deref()
            .map(filter::compile_regex)
            .transpose()?;
        Ok(Self {
            phrase: search.text.as_deref().map(Phrase::new),
            regex,
        })
    }

    /// Whether the search is empty, so that every report matches.
    pub fn matches_all(&self) -> bool {
        self.phrase.is_none() && self.regex.is_none()
    }

    /// Whether both the phrase and the regex match the report. Each may match a different part,
    /// such as the kind, reason, backtrace or log.
    pub fn matches(&self, report: &Report) -> bool {
        let has_phrase = |text: &str| self.phrase.as_ref().is_none_or(|phrase| phrase.is_in(text));
        let matches_regex =
            |text: &str| self.regex.as_ref().is_none_or(|regex| regex.is_match(text));

        self.any_text_matches(report, &has_phrase) && self.any_text_matches(report, &matches_regex)
    }

    fn any_text_matches(&self, report: &Report, is_match: &dyn Fn(&str) -> bool) -> bool {
        let fields = [
            &report.reason,
            &report.fingerprint,
            &report.name,
            &report.release,
        ];
        let optional_fields = [&report.thread, &report.task];
        let line_lists = [
            &report.backtrace,
            &report.log,
            &report.events,
            &report.members,
            &report.threads,
            &report.kernel_log,
        ];

        self.matches_all()
            || is_match(report.kind.name())
            || is_match(report.id.as_str())
            || fields.into_iter().any(|text| is_match(text))
            || optional_fields
                .into_iter()
                .flatten()
                .any(|text| is_match(text))
            || line_lists.into_iter().flatten().any(|text| is_match(text))
    }
}

#[cfg(test)]
mod tests {
    use super::{CrashSearch, Filter, SearchError};
    use crate::crash::{CrashId, Kind, Report};
    use ringfort_base::id::NodeId;

    fn report() -> Report {
        let id = CrashId::new(5, NodeId(3), 9);
        let mut report = Report::new(
            id,
            "then".to_owned(),
            5,
            Kind::Watchdog,
            "the runtime did not turn".to_owned(),
        );
        report.name = "n3".to_owned();
        report.task = Some("repair".to_owned());
        report.backtrace = vec![
            "ringfort::store::journal::sync".to_owned(),
            "main".to_owned(),
        ];
        report.log = vec![
            "2026 INFO started".to_owned(),
            "2026 WARN The Disk is slow, 1234 ms".to_owned(),
        ];
        report.finalize()
    }

    /// Builds a filter. An empty `text` or `regex` is omitted from the search.
    fn filter(text: &str, regex: &str) -> Result<Filter, SearchError> {
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Filter::new(&CrashSearch {
            text: non_empty(text),
            regex: non_empty(regex),
        })
    }

    fn matches(text: &str, regex: &str) -> bool {
        filter(text, regex).unwrap().matches(&report())
    }

    #[test]
    fn a_report_is_found_by_any_of_its_texts() {
        for text in [
            "watchdog",
            "did not turn",
            "JOURNAL::sync",
            "the disk is",
            "repair",
            "N3",
            "",
        ] {
            assert!(matches(text, ""), "{text}");
        }
        for regex in [
            "^watchdog$",
            "did (not|never)",
            "::sync$",
            r"\d{4} ms$",
            "(?i)the DISK",
            "^repair$",
            "^n3$",
        ] {
            assert!(matches("", regex), "{regex}");
        }
        for (text, regex) in [
            ("panic", ""),
            ("", "^turn"),
            ("slow", "panic"),
            ("panic", "slow"),
        ] {
            assert!(!matches(text, regex), "{text} {regex}");
        }
        assert!(matches("slow", "watchdog"), "each may be in another text");
    }

    #[test]
    fn an_invalid_or_oversized_search_is_refused_and_matching_does_not_backtrack() {
        for bad_regex in [
            "(",
            "a{99999}{99999}",
            r"(?:\w{500}){500}",
            &"(".repeat(200),
            &"x".repeat(300),
        ] {
            let message = filter("", bad_regex).unwrap_err().to_string();
            assert!(!message.contains('\n'), "{message}");
            assert!(message.contains('`'), "{message}");
        }
        let too_long_error = filter(&"x".repeat(300), "").unwrap_err();
        assert!(too_long_error.to_string().contains("`text`"));
        let mut report = report();
        report.log = vec!["a".repeat(2000); 50];
        assert!(!filter("", "(a*)*(a*)*b$").unwrap().matches(&report));
    }
}
