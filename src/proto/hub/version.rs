//! Compares the version numbers of the software that the vendor's server (the hub) offers. The hub
//! must sort versions the same way: see `compare` in `docs/examples/hub/app.js`. Both
//! implementations are tested with the same list of versions.
//!
//! A version is `[v]NUMBER[.NUMBER]…[-LABEL][+BUILD]`. Missing numbers count as 0. A version with a
//! label is a pre-release. Digits in a label compare as numbers. The build is ignored. Text in any
//! other form cannot be compared.

/// Numbers are padded to this many digits, so that they compare correctly as text. No number is
/// wider, because a whole version string has at most this many characters.
const NUMBER_WIDTH: usize = 64;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    /// The padded numbers of the version, without trailing zero components.
    numbers: Vec<String>,
    /// True for a version without a label. Such a version sorts after its pre-releases.
    is_final: bool,
    label: String,
}

pub fn is_comparable(version: &str) -> bool {
    sort_key(version).is_some()
}

/// Whether `version` is higher than `other`. Returns false if either is not a valid version.
pub fn is_higher(version: &str, other: &str) -> bool {
    sort_key(version)
        .zip(sort_key(other))
        .is_some_and(|(version, other)| version > other)
}

fn sort_key(version: &str) -> Option<SortKey> {
    let version = version.strip_prefix(['v', 'V']).unwrap_or(version);
    let version = version
        .split_once('+')
        .map_or(version, |(version, _build)| version);
    let (numbers, label) = match version.split_once('-') {
        Some((_, "")) => return None,
        Some((numbers, label)) => (numbers, label),
        None => (version, ""),
    };

    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let mut numbers = numbers
        .split('.')
        .map(|component| is_number(component).then(|| pad_numbers(component)))
        .collect::<Option<Vec<_>>>()?;
    while numbers.pop_if(|last| *last == pad_numbers("0")).is_some() {}

    Some(SortKey {
        numbers,
        is_final: label.is_empty(),
        label: pad_numbers(label),
    })
}

/// Pads each run of digits with leading zeros to [`NUMBER_WIDTH`].
fn pad_numbers(text: &str) -> String {
    let runs = text
        .as_bytes()
        .chunk_by(|byte, next| byte.is_ascii_digit() == next.is_ascii_digit());
    let pad = |run: &[u8]| {
        let width = if run.first().is_some_and(u8::is_ascii_digit) {
            NUMBER_WIDTH
        } else {
            0
        };
        format!("{:0>width$}", String::from_utf8_lossy(run))
    };
    runs.map(pad).collect()
}

#[cfg(test)]
mod tests {
    use super::{is_comparable, is_higher};

    /// Reads the versions in the array constant `name` from the hub's JavaScript test.
    fn hub_test_list(name: &str) -> Vec<&'static str> {
        let test_source = include_str!("../../../docs/examples/hub/app.test.js");
        let (_, rest) = test_source
            .split_once(&format!("const {name} = ["))
            .unwrap();
        rest.split_once(']')
            .unwrap()
            .0
            .split('"')
            .skip(1)
            .step_by(2)
            .collect()
    }

    #[test]
    fn versions_sort_in_the_same_order_as_on_the_hub() {
        let ascending = hub_test_list("ASCENDING");
        assert!(ascending.len() > 5);
        for (index, version) in ascending.iter().enumerate() {
            for (other_index, other) in ascending.iter().enumerate() {
                assert_eq!(
                    is_higher(version, other),
                    index > other_index,
                    "{version} {other}"
                );
            }
        }

        let incomparable = hub_test_list("UNORDERED");
        assert!(!incomparable.is_empty());
        for version in incomparable {
            assert!(!is_comparable(version), "{version}");
            assert!(!is_higher(version, "0"), "{version}");
            assert!(!is_higher("9", version), "{version}");
        }
    }

    #[test]
    fn a_v_prefix_a_build_suffix_and_extra_zeros_do_not_affect_the_order() {
        for other in ["v1", "1.0", "01.0.0", "1.0.0+7"] {
            assert!(is_comparable(other), "{other}");
            assert!(!is_higher("1.0.0", other), "{other}");
            assert!(!is_higher(other, "1.0.0"), "{other}");
        }
    }
}
