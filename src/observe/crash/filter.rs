//! Filters crash reports by their text. A regular expression has a bounded compiled size and
//! matches in linear time.

use regex_automata::meta;

use crate::crash::Report;
use crate::logline::filter;
use crate::logline::filter::SearchError;
use ringfort_base::limits::LOG_SEARCH_BYTES_MAX;
use ringfort_base::search::Phrase;
use ringfort_proto::diagnostics::search::CrashSearch;

#[derive(Debug)]
pub struct Filter {
    text: Option<Phrase>,
    regex: Option<meta::Regex>,
}

impl Filter {
    pub fn new(search: &CrashSearch) -> Result<Self, SearchError> {
        for (what, value) in [("text", &search.text), ("regex", &search.regex)] {
            if value
                .as_ref()
                .is_some_and(|value| value.len() > LOG_SEARCH_BYTES_MAX)
            {
                return Err(SearchError::TooLong { what });
            }
        }

        let regex = search.regex.as_deref().map(filter::compile).transpose()?;
        Ok(Self {
            text: search.text.as_deref().map(Phrase::new),
            regex,
        })
    }

    /// Whether every report matches.
    pub fn matches_all(&self) -> bool {
        self.text.is_none() && self.regex.is_none()
    }

    /// Searches the kind, reason, backtrace, log and the other texts.
    pub fn matches(&self, report: &Report) -> bool {
        let has_phrase = |text: &str| self.text.as_ref().is_none_or(|phrase| phrase.is_in(text));
        let matches_regex =
            |text: &str| self.regex.as_ref().is_none_or(|regex| regex.is_match(text));

        self.any_text_matches(report, &has_phrase) && self.any_text_matches(report, &matches_regex)
    }

    fn any_text_matches(&self, report: &Report, matches: &dyn Fn(&str) -> bool) -> bool {
        let fields = [
            &report.reason,
            &report.fingerprint,
            &report.name,
            &report.release,
        ];
        let optional_fields = [&report.thread, &report.task];
        let lines = [
            &report.backtrace,
            &report.log,
            &report.events,
            &report.members,
            &report.threads,
            &report.kernel,
        ];

        self.matches_all()
            || matches(report.kind.name())
            || matches(report.id.as_str())
            || fields.into_iter().any(|text| matches(text))
            || optional_fields
                .into_iter()
                .flatten()
                .any(|text| matches(text))
            || lines.into_iter().flatten().any(|text| matches(text))
    }
}

#[cfg(test)]
mod tests {
    use super::{CrashSearch, Filter};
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
        report.finish()
    }

    fn matches(text: &str, regex: &str) -> bool {
        let value = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let search = CrashSearch {
            text: value(text),
            regex: value(regex),
        };
        Filter::new(&search).unwrap().matches(&report())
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
    fn what_costs_too_much_is_refused_and_nothing_takes_for_ever() {
        for bad in [
            "(",
            "a{99999}{99999}",
            r"(?:\w{500}){500}",
            &"(".repeat(200),
            &"x".repeat(300),
        ] {
            let search = CrashSearch {
                text: None,
                regex: Some(bad.to_owned()),
            };
            let message = Filter::new(&search).unwrap_err().to_string();
            assert!(!message.contains('\n'), "{message}");
            assert!(message.contains('`'), "{message}");
        }
        let long = CrashSearch {
            text: Some("x".repeat(300)),
            regex: None,
        };
        assert!(
            Filter::new(&long)
                .unwrap_err()
                .to_string()
                .contains("`text`")
        );
        let mut report = report();
        report.log = vec!["a".repeat(2000); 50];
        let costly = CrashSearch {
            text: None,
            regex: Some("(a*)*(a*)*b$".to_owned()),
        };
        assert!(!Filter::new(&costly).unwrap().matches(&report));
    }
}
