//! The code that `ringfort site invite` prints. It holds the addresses to call, the authority to
//! trust, and a secret that works once.

use serde::{Deserialize, Serialize};

use super::{Dial, Direction, Terms};
use ringfort_base::id::ClusterId;
use ringfort_base::{checksum, codec};

pub const PREFIX: &str = "ringfort-site-";
const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"site invite";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    pub cluster: ClusterId,
    pub dial: Dial,
}

/// What the answering site keeps of a secret.
pub fn hash(secret: &str) -> [u8; 32] {
    checksum::sha256(&[b"ringfort site secret", secret.as_bytes()])
}

impl Code {
    /// The command for the other cluster. It names the terms, so that whoever pastes it sees which
    /// data will leave.
    pub fn line(&self, terms: &Terms) -> String {
        let buckets: Vec<&str> = terms.buckets.iter().map(String::as_str).collect();
        let direction = terms.direction.reversed().name();
        let code = codec::seal(VERSION, CONTEXT, self);
        let code = codec::base64url(&code);
        format!(
            "ringfort site link --bucket {} --direction {direction} {PREFIX}{code}",
            buckets.join(",")
        )
    }

    /// Ignores white space, which mail programs add.
    pub fn parse(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        codec::unseal(
            VERSION,
            CONTEXT,
            &codec::from_base64url(text.strip_prefix(PREFIX)?)?,
        )
        .ok()
    }
}

/// The buckets, the direction and the code of a whole line.
pub fn split_line(line: &str) -> Option<(Vec<String>, Direction, &str)> {
    let (options, code) = line.split_at(line.rfind(PREFIX)?);
    let value = |option| {
        options
            .split_whitespace()
            .skip_while(|word| *word != option)
            .nth(1)
    };
    let buckets = value("--bucket")?.split(',').map(str::to_owned).collect();
    Some((buckets, Direction::named(value("--direction")?)?, code))
}
