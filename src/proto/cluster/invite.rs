//! A join token gives a new machine the addresses to connect to, the certificate authority (CA) to
//! trust and a one-time secret. It is one line of text, so an operator can copy or mail it.
//!
//! ```text
//! token   = "ringfort-join-" ‖ base64url(payload ‖ CRC32C of the payload (4 bytes, LE))
//! payload = version (1 byte) ‖ length of the body (2 bytes, LE) ‖ body
//! body    = `TokenBody`, encoded with postcard
//! ```
//!
//! The length field distinguishes a truncated token from an altered token. The cluster enforces the
//! expiry. The joining machine checks it too, but only as a hint, because that machine's clock may
//! be wrong. The cluster stores only the SHA-256 of the secret.

use serde::{Deserialize, Serialize};

use crate::cluster::address::is_host_and_port;
use ringfort_base::limits::{JOIN_TOKEN_CHARS_MAX, NODE_ADDRESSES_MAX};
use ringfort_base::redact::Redacted;
use ringfort_base::{checksum, codec};

/// Makes a token recognizable to people and to secret scanners.
pub const JOIN_TOKEN_PREFIX: &str = "ringfort-join-";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 3;
const CRC_BYTES: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// `host:port` of some nodes of the cluster.
    pub seeds: Vec<String>,
    /// SHA-256 of the cluster's CA certificate (DER), which the contacted node must present.
    pub authority_hash: [u8; 32],
    pub secret: Redacted<[u8; 32]>,
    /// When the token expires, by the cluster's wall clock.
    pub expires_ms: u64,
}

/// Why a text is not a valid join token. These errors are found before any node is contacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    #[error(
        "this is no join token: it does not begin with `ringfort-join-`; copy the whole line of `ringfort invite`"
    )]
    WrongPrefix,
    #[error("this join token is cut off; copy the whole line of `ringfort invite`")]
    Truncated,
    #[error("this join token is too long; copy the line of `ringfort invite` and nothing else")]
    TooLong,
    #[error("this join token is damaged: at least one letter was changed; copy it again")]
    Corrupted,
    #[error(
        "this join token is of form {found}, which this release does not know; join with the cluster's release"
    )]
    Version { found: u8 },
    #[error(
        "this join token names no authority, so nobody's answer could be believed; make another"
    )]
    NoAuthority,
    #[error(
        "this join token has no good address of a node; make another, with `--advertise` if the node is behind NAT"
    )]
    NoSeeds,
}

#[derive(Serialize, Deserialize)]
struct TokenBody {
    authority_hash: [u8; 32],
    secret: [u8; 32],
    expires_ms: u64,
    seeds: Vec<String>,
}

pub fn secret_hash(secret: &Redacted<[u8; 32]>) -> [u8; 32] {
    checksum::sha256(&[b"ringfort join secret", secret.reveal()])
}

impl JoinToken {
    /// Encodes the token as a line of text, which contains the secret.
    pub fn reveal(&self) -> String {
        let Self {
            seeds,
            authority_hash,
            secret,
            expires_ms,
        } = self;
        let authority_hash = *authority_hash;
        let secret = *secret.reveal();
        let expires_ms = *expires_ms;
        let seeds = seeds.clone();
        let body = TokenBody {
            authority_hash,
            secret,
            expires_ms,
            seeds,
        };

        let body = postcard::to_vec(&body).unwrap_or_else(|error| {
            // Encoding fails only for a type that postcard cannot represent. Any test would reveal
            // that bug.
            unreachable!("a token must be representable: {error}")
        });

        // Capping the length is harmless: `parse` would reject such a long token anyway.
        let length_field = u16::try_from(body.len()).unwrap_or(u16::MAX).to_le_bytes();
        let bytes = [&[VERSION][..], &length_field, &body].concat();
        let crc = checksum::crc32c(&[&bytes]).to_le_bytes();
        format!(
            "{JOIN_TOKEN_PREFIX}{}",
            codec::base64url(&[bytes, crc.to_vec()].concat())
        )
    }

    /// Parses a token. It ignores white space, which a mail program may have inserted.
    pub fn parse(text: &str) -> Result<Self, JoinTokenError> {
        let text: String = text
            .chars()
            .filter(|c| !c.is_ascii_whitespace())
            .take(JOIN_TOKEN_CHARS_MAX + 1)
            .collect();
        let encoded = text
            .strip_prefix(JOIN_TOKEN_PREFIX)
            .ok_or(JoinTokenError::WrongPrefix)?;
        if text.len() > JOIN_TOKEN_CHARS_MAX {
            return Err(JoinTokenError::TooLong);
        }
        if !encoded
            .bytes()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_'))
        {
            return Err(JoinTokenError::Corrupted);
        }
        // A truncated token may end inside a group of four base64 characters, and then fail to
        // decode. So read the header from the complete groups only.
        let aligned_len = encoded.len() - encoded.len() % 4;
        let decoded_prefix = encoded
            .get(..aligned_len)
            .and_then(codec::from_base64url)
            .ok_or(JoinTokenError::Corrupted)?;
        let Some(&[version, len_low, len_high]) = decoded_prefix.first_chunk::<HEADER_BYTES>()
        else {
            return Err(JoinTokenError::Truncated);
        };
        if version != VERSION {
            return Err(JoinTokenError::Version { found: version });
        }

        let expected_len =
            HEADER_BYTES + usize::from(u16::from_le_bytes([len_low, len_high])) + CRC_BYTES;
        // Each base64 character holds six bits.
        if encoded.len() < (expected_len * 4).div_ceil(3) {
            return Err(JoinTokenError::Truncated);
        }

        let bytes = codec::from_base64url(encoded).ok_or(JoinTokenError::Corrupted)?;
        let (payload, crc) = bytes
            .split_last_chunk::<CRC_BYTES>()
            .ok_or(JoinTokenError::Truncated)?;
        if bytes.len() != expected_len || checksum::crc32c(&[payload]) != u32::from_le_bytes(*crc) {
            return Err(JoinTokenError::Corrupted);
        }

        let body = payload.get(HEADER_BYTES..).unwrap_or_default();
        let Ok((
            TokenBody {
                authority_hash,
                secret,
                expires_ms,
                seeds,
            },
            [],
        )) = postcard::take_from_bytes(body)
        else {
            return Err(JoinTokenError::Corrupted);
        };

        if authority_hash == [0; 32] {
            return Err(JoinTokenError::NoAuthority);
        }
        if seeds.is_empty()
            || seeds.len() > NODE_ADDRESSES_MAX
            || !seeds.iter().all(|seed| is_host_and_port(seed))
        {
            return Err(JoinTokenError::NoSeeds);
        }

        Ok(Self {
            seeds,
            authority_hash,
            secret: Redacted::new(secret),
            expires_ms,
        })
    }

    pub fn secret_hash(&self) -> [u8; 32] {
        secret_hash(&self.secret)
    }

    /// Whether the token has expired at the local time `wall_ms`. The result is only a hint,
    /// because the cluster's clock decides.
    pub fn seems_expired(&self, wall_ms: u64) -> bool {
        wall_ms >= self.expires_ms
    }
}

#[cfg(test)]
mod tests {
    use crate::cluster::invite::{JoinToken, JoinTokenError};
    use ringfort_base::redact::Redacted;
    use ringfort_base::{checksum, codec};

    fn token() -> JoinToken {
        JoinToken {
            seeds: vec!["10.0.0.1:7400".into(), "[fd00::1]:7400".into()],
            authority_hash: [7; 32],
            secret: Redacted::new([9; 32]),
            expires_ms: 1_800_000_000_000,
        }
    }

    /// Changes a token's bytes and recomputes the checksum.
    fn altered_token(change: impl Fn(&mut Vec<u8>)) -> String {
        let text = token().reveal();
        let mut bytes =
            codec::from_base64url(text.strip_prefix("ringfort-join-").unwrap()).unwrap();
        bytes.truncate(bytes.len() - 4);
        change(&mut bytes);
        let crc = checksum::crc32c(&[&bytes]).to_le_bytes();
        format!(
            "ringfort-join-{}",
            codec::base64url(&[bytes, crc.to_vec()].concat())
        )
    }

    #[test]
    fn a_token_round_trips_even_with_inserted_line_breaks() {
        let text = token().reveal();
        assert_eq!(JoinToken::parse(&text), Ok(token()));
        let wrapped_text = format!("  {}\r\n{}\n", &text[..60], &text[60..]);
        assert_eq!(JoinToken::parse(&wrapped_text), Ok(token()));
        // The encoding must not change, because one release parses the tokens of another.
        let golden_text = "ringfort-join-AWQABwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQ\
                      kJCYCg8cKxNAINMTAuMC4wLjE6NzQwMA5bZmQwMDo6MV06NzQwMNCDryw";
        assert_eq!(text, golden_text);
        assert!(token().seems_expired(1_800_000_000_000));
        assert!(!token().seems_expired(1_799_999_999_999));
    }

    #[test]
    fn every_truncation_and_every_changed_letter_is_detected() {
        let text = token().reveal();
        for len in 0..text.len() {
            let error = JoinToken::parse(&text[..len]).unwrap_err();
            let expected = if len < "ringfort-join-".len() {
                JoinTokenError::WrongPrefix
            } else {
                JoinTokenError::Truncated
            };
            assert_eq!(error, expected, "{len}");
        }
        for index in 0..text.len() {
            for replacement in ['A', 'b', '7', '_', '-', '.', 'é'] {
                let mut letters: Vec<char> = text.chars().collect();
                if letters[index] != replacement {
                    letters[index] = replacement;
                    let changed_text: String = letters.into_iter().collect();
                    assert!(JoinToken::parse(&changed_text).is_err(), "{changed_text}");
                }
            }
        }
        assert_eq!(
            JoinToken::parse(&format!("{text}AAAA")),
            Err(JoinTokenError::Corrupted)
        );
        assert_eq!(
            JoinToken::parse(&format!("ringfort-join-{}", "A".repeat(5000))),
            Err(JoinTokenError::TooLong)
        );
    }

    #[test]
    fn a_token_without_authority_or_valid_seeds_or_of_unknown_version_is_rejected() {
        assert_eq!(
            JoinToken::parse(&altered_token(|bytes| bytes[3..35].fill(0))),
            Err(JoinTokenError::NoAuthority)
        );
        assert_eq!(
            JoinToken::parse(&altered_token(|bytes| bytes[0] = 2)),
            Err(JoinTokenError::Version { found: 2 })
        );
        assert_eq!(JoinToken::parse(&altered_token(|_| {})), Ok(token()));
        for seeds in [
            vec![],
            vec!["nowhere".to_owned()],
            vec!["a:1".to_owned(); 9],
        ] {
            let bad_token = JoinToken { seeds, ..token() };
            assert_eq!(
                JoinToken::parse(&bad_token.reveal()),
                Err(JoinTokenError::NoSeeds)
            );
        }
    }

    #[test]
    fn the_secret_is_not_printed_and_the_cluster_knows_only_its_hash() {
        let debug_text = format!("{:?}", token());
        assert!(debug_text.contains("[redacted]"), "{debug_text}");
        assert!(!debug_text.contains("9, 9"), "{debug_text}");
        assert_ne!(token().secret_hash(), [9; 32]);
        assert_ne!(
            token().secret_hash(),
            JoinToken {
                secret: Redacted::new([8; 32]),
                ..token()
            }
            .secret_hash()
        );
    }
}
