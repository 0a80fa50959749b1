//! Identifies the device, token, user or visitor that a share belongs to. A share is the part of a
//! node's resources that one caller may use.

use std::net::IpAddr;

use ringfort_base::checksum;

/// The top 24 bits of the number in `ShareOwner::Visitor`. They let another node recognise a
/// visitor from that number alone.
const VISITOR_PREFIX: u64 = 0x76_6973;
/// The top 24 bits of the number in `ShareOwner::User`.
const USER_PREFIX: u64 = 0x75_7372;
const HASH_BITS: u32 = 40;

/// The caller, or group of callers, that a share belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ShareOwner {
    /// A device, identified by the hash of its fleet name and device id. All tokens of one device
    /// therefore use the same share.
    Device(u64),
    Token(u64),
    /// A signed-in user of the web app that the cluster hosts.
    User(u64),
    /// An anonymous caller of that web app's public pages, identified by the hash of its network
    /// address.
    Visitor(u64),
    AllVisitors,
}

impl ShareOwner {
    pub fn device(fleet: &str, id: &str) -> Self {
        Self::Device(checksum::sha256_u64(&[
            fleet.as_bytes(),
            b"/",
            id.as_bytes(),
        ]))
    }

    pub fn user(id: &str) -> Self {
        Self::User(with_prefix(
            USER_PREFIX,
            checksum::sha256_u64(&[id.as_bytes()]),
        ))
    }

    /// An IPv6 client is identified by its /64 prefix, because it can freely change the rest of its
    /// address.
    pub fn visitor(address: IpAddr) -> Self {
        let hash = match address.to_canonical() {
            IpAddr::V4(address) => checksum::sha256_u64(&[&address.octets()]),
            IpAddr::V6(address) => checksum::sha256_u64(&[address.octets().split_at(8).0]),
        };
        Self::Visitor(with_prefix(VISITOR_PREFIX, hash))
    }

    /// Names this owner in an error message.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Device(_) => "this device",
            Self::Token(_) => "this token",
            Self::User(_) => "this user",
            Self::Visitor(_) => "this visitor's address",
            Self::AllVisitors => "the group of all visitors",
        }
    }

    pub(crate) fn write_quota_advice(self) -> &'static str {
        match self {
            Self::Device(_) => "; its fleet's `volume` sets that",
            Self::Token(_) => "; `token_volume` in the configuration sets that",
            Self::User(_) | Self::Visitor(_) | Self::AllVisitors => "",
        }
    }
}

fn with_prefix(prefix: u64, hash: u64) -> u64 {
    prefix << HASH_BITS | hash >> (u64::BITS - HASH_BITS)
}

/// Whether `owner_id` belongs to a user or a visitor. An owner id is the number in a
/// [`ShareOwner`], plus 1 to make it non-zero. Also returns true for the rare device whose hash
/// happens to begin with `USER_PREFIX` or `VISITOR_PREFIX`.
pub fn is_user_or_visitor_id(owner_id: u64) -> bool {
    [USER_PREFIX, VISITOR_PREFIX].contains(&(owner_id.saturating_sub(1) >> HASH_BITS))
}

/// Whether `owner_id` belongs to a visitor. One device in 16 million is a false positive, because
/// its hash happens to begin with `VISITOR_PREFIX`.
pub fn is_visitor_id(owner_id: u64) -> bool {
    owner_id.saturating_sub(1) >> HASH_BITS == VISITOR_PREFIX
}
