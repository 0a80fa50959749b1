//! The vendor's public key for bundles, of either kind that `age-keygen` makes.

#![expect(deprecated, reason = "`age` prefers post-quantum keys, but vendors have X25519 keys, and those keep working")]

use std::str::FromStr;

use age::{pq, x25519};

#[derive(Debug, Clone)]
pub enum VendorKey {
    X25519(x25519::Recipient),
    PostQuantum(Box<pq::Recipient>),
}

impl FromStr for VendorKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self::X25519).or_else(|_other| text.parse().map(|key| Self::PostQuantum(Box::new(key))))
    }
}
