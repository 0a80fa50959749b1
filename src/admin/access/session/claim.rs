//! The claim code is a random secret that lets a person create the cluster's first user. Only the
//! process's owner, and readers of its terminal or system log, can see the code. It is held in
//! memory only, and expires once a user exists.

use crate::access::Access;
use ringfort_base::checksum;
use ringfort_base::redact::Redacted;
use ringfort_runtime::caller::random_secret;
use ringfort_runtime::error::NodeError;

/// For throttling, a wrong claim code counts as a failed sign-in to this account name. No user can
/// have this name.
pub(super) const THROTTLE_ACCOUNT: &str = "<claim>";

/// The symbols of a claim code. The easily confused symbols I, 1, O and 0 are left out.
const ALPHABET: &[u8; 32] = b"ABCDEFGHJKLMNPQRSTUVWXYZ23456789";
/// The length of a code. Each symbol has 5 random bits, which makes 80 in total.
const SYMBOLS_PER_CODE: usize = 16;
/// A code is split into hyphen-separated groups of this size, so that it is easy to read aloud.
const SYMBOLS_PER_GROUP: usize = 4;

pub struct ClaimCode {
    code: Redacted<String>,
}

impl ClaimCode {
    fn new(random_bytes: &[u8; 32]) -> Self {
        let to_symbol = |byte: &u8| {
            char::from(
                ALPHABET
                    .get(usize::from(byte % 32))
                    .copied()
                    .unwrap_or_default(),
            )
        };

        let symbols: Vec<char> = random_bytes
            .iter()
            .take(SYMBOLS_PER_CODE)
            .map(to_symbol)
            .collect();
        let groups: Vec<String> = symbols
            .chunks(SYMBOLS_PER_GROUP)
            .map(|group| group.iter().collect())
            .collect();
        Self {
            code: Redacted::new(groups.join("-")),
        }
    }

    fn matches(&self, entered_code: &str) -> bool {
        // Compare hashes, so that timing reveals nothing about the code.
        normalized_hash(entered_code) == normalized_hash(self.code.reveal())
    }
}

/// Hashes a code, ignoring case, spaces and hyphens.
fn normalized_hash(code: &str) -> [u8; 32] {
    let symbols: String = code.chars().filter(|c| !matches!(c, '-' | ' ')).collect();
    checksum::sha256(&[symbols.to_uppercase().as_bytes()])
}

impl Access {
    /// Whether no user exists yet.
    pub fn is_unclaimed(&self) -> bool {
        self.control.state().users.is_empty()
    }

    /// Returns the claim code, or `None` once a user exists. The first call generates the code, and
    /// later calls return the same one.
    pub fn claim_code(&self) -> Result<Option<Redacted<String>>, NodeError> {
        if !self.is_unclaimed() {
            return Ok(None);
        }

        let new_code = ClaimCode::new(&random_secret()?);
        let mut active_code = self.active_claim_code.lock();
        Ok(Some(active_code.get_or_insert(new_code).code.clone()))
    }

    /// Logs the code. The person who started this process can read it in the terminal or the
    /// service manager's journal.
    pub fn log_claim_code(&self) {
        match self.claim_code() {
            Ok(Some(code)) => {
                let page_url = self
                    .addresses
                    .display_url()
                    .map(|address| format!("{address}/"))
                    .unwrap_or_default();
                tracing::info!(
                    code = code.reveal(),
                    page = page_url,
                    "no user is here yet: open the page and enter the code"
                );
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "no claim code could be made"),
        }
    }

    pub(super) fn matches_claim_code(&self, code: &str) -> bool {
        let active_code = self.active_claim_code.lock();
        self.is_unclaimed()
            && active_code
                .as_ref()
                .is_some_and(|claim_code| claim_code.matches(code))
    }

    /// Discards the code, so that it stays invalid even if all users are removed later.
    pub(crate) fn discard_claim_code(&self) {
        *self.active_claim_code.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::ClaimCode;

    #[test]
    fn a_code_is_readable_and_matches_regardless_of_case_and_separators() {
        let random_bytes = std::array::from_fn(|i| u8::try_from(i * 11 % 256).unwrap());
        let claim = ClaimCode::new(&random_bytes);
        let code = claim.code.reveal();
        let groups: Vec<&str> = code.split('-').collect();
        assert!(groups.len() == 4, "{code}");
        assert!(groups.iter().all(|group| group.len() == 4), "{code}");
        assert!(!code.contains(['I', 'O', '0', '1']));
        for entered_code in [
            code.clone(),
            code.to_lowercase(),
            code.replace('-', ""),
            code.replace('-', " "),
        ] {
            assert!(claim.matches(&entered_code), "{entered_code}");
        }
        for entered_code in [
            "",
            "-",
            "AAAA-AAAA-AAAA-AAAA",
            &code[1..],
            &format!("{code}A"),
        ] {
            assert!(!claim.matches(entered_code), "{entered_code}");
        }
    }

    #[test]
    fn all_symbols_are_equally_likely() {
        let mut count_by_code = std::collections::BTreeMap::new();
        for byte in 0..=255 {
            *count_by_code
                .entry(ClaimCode::new(&[byte; 32]).code.reveal().clone())
                .or_insert(0) += 1;
        }
        assert!(count_by_code.len() == 32);
        assert!(count_by_code.values().all(|count| *count == 8));
    }
}
