//! The invite code that `ringfort site invite` prints, with which another cluster links to this
//! cluster as a second site. It holds the addresses to call, the certificate authority to trust,
//! and a single-use secret.

use serde::{Deserialize, Serialize};

use super::{DialConfig, Direction, LinkTerms};
use ringfort_base::id::ClusterId;
use ringfort_base::{checksum, codec};

pub const CODE_PREFIX: &str = "ringfort-site-";
const VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"site invite";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteInviteCode {
    pub cluster: ClusterId,
    pub dial: DialConfig,
}

/// The hash that the inviting site stores in place of a secret.
pub fn hash_secret(secret: &str) -> [u8; 32] {
    checksum::sha256(&[b"ringfort site secret", secret.as_bytes()])
}

impl SiteInviteCode {
    /// The command for the other cluster. It names the buckets and the direction, so that whoever
    /// pastes it sees which data will leave their site.
    pub fn link_command(&self, terms: &LinkTerms) -> String {
        let buckets: Vec<&str> = terms.buckets.iter().map(String::as_str).collect();
        let direction = terms.direction.reversed().name();
        let code = codec::seal(VERSION, CHECKSUM_CONTEXT, self);
        let code = codec::base64url(&code);
        format!(
            "ringfort site link --bucket {} --direction {direction} {CODE_PREFIX}{code}",
            buckets.join(",")
        )
    }

    /// Parses an invite code. Ignores white space, which mail programs add.
    pub fn parse(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        codec::unseal(
            VERSION,
            CHECKSUM_CONTEXT,
            &codec::from_base64url(text.strip_prefix(CODE_PREFIX)?)?,
        )
        .ok()
    }
}

/// Splits a `ringfort site link` command line into its buckets, direction and code.
pub fn split_link_command(line: &str) -> Option<(Vec<String>, Direction, &str)> {
    let (options, code) = line.split_at(line.rfind(CODE_PREFIX)?);
    let option_value = |option| {
        options
            .split_whitespace()
            .skip_while(|word| *word != option)
            .nth(1)
    };
    let buckets = option_value("--bucket")?
        .split(',')
        .map(str::to_owned)
        .collect();
    Some((
        buckets,
        Direction::from_name(option_value("--direction")?)?,
        code,
    ))
}
