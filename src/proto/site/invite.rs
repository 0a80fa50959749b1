//! The invite code that `ringfort site invite` prints. Another cluster uses it to link to this
//! cluster and replicate buckets with it. The code holds this cluster's addresses, its CA
//! certificate, and a single-use secret.

use serde::{Deserialize, Serialize};

use super::{DialConfig, Direction, LinkTerms};
use ringfort_base::id::ClusterId;
use ringfort_base::{checksum, codec};

pub const CODE_PREFIX: &str = "ringfort-site-";
const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"site invite";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteInviteCode {
    pub cluster: ClusterId,
    pub dial_config: DialConfig,
}

/// The hash that the inviting site stores in place of a secret.
pub fn hash_secret(secret: &str) -> [u8; 32] {
    checksum::sha256(&[b"ringfort site secret", secret.as_bytes()])
}

impl SiteInviteCode {
    /// Returns the command to run on the other cluster. It spells out the buckets and the
    /// direction, so the operator there sees which data will leave their site.
    pub fn link_command(&self, terms: &LinkTerms) -> String {
        let buckets: Vec<&str> = terms.buckets.iter().map(String::as_str).collect();
        let direction = terms.direction.reversed().name();
        let code_bytes = codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, self);
        let code = codec::base64url(&code_bytes);
        format!(
            "ringfort site link --bucket {} --direction {direction} {CODE_PREFIX}{code}",
            buckets.join(",")
        )
    }

    /// Parses an invite code. Ignores white space, which mail programs add.
    pub fn parse(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        codec::decode_checked(
            FORMAT_VERSION,
            CHECKSUM_TAG,
            &codec::from_base64url(text.strip_prefix(CODE_PREFIX)?)?,
        )
        .ok()
    }
}

/// Splits a `ringfort site link` command line into its buckets, direction and code.
pub fn split_link_command(command_line: &str) -> Option<(Vec<String>, Direction, &str)> {
    let (options, code) = command_line.split_at(command_line.rfind(CODE_PREFIX)?);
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
