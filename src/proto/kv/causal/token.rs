//! Encodes the opaque token in the `Ringfort-Context` header. The token carries a causal context
//! (the set of writes that a client has seen) from the client's read to its next write.
//!
//! The token is authenticated. Otherwise a client could forge a context that covers future writes,
//! and those writes would be silently dropped as already replaced.
//!
//! ```text
//! base64url( [version = 1][postcard context][hmac: 16 bytes over the key and the bytes before] )
//! ```

use crate::kv::causal::Context;
use crate::kv::key::IndexKey;
use ringfort_base::checksum::HmacKey;
use ringfort_base::codec;
use ringfort_base::redact::Redacted;

const VERSION: u8 = 1;
const MAC_BYTES: usize = 16;
/// The maximum length of a token, enough for several hundred actors. An actor is one process run of
/// a node. A key's context lists every actor that has ever written the key.
const TOKEN_BYTES_MAX: usize = 12 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not a context that a read of this key returned")]
pub struct BadContext;

/// The token of a client that has read nothing. A value written with this token replaces nothing,
/// and is stored beside the existing values (as a sibling).
const EMPTY_CONTEXT_TOKEN: &str = "none";

pub fn encode(secret: &Redacted<HmacKey>, key: &IndexKey, context: &Context) -> String {
    let mut bytes = Vec::with_capacity(32 * (1 + context.entry_count()));
    bytes.push(VERSION);
    codec::append(&mut bytes, context);
    let mac = secret.reveal().mac_16(&[key.as_bytes(), &bytes]);
    bytes.extend_from_slice(&mac);
    codec::base64url(&bytes)
}

/// Accepts only `EMPTY_CONTEXT_TOKEN` and the tokens that this cluster issued for this key.
pub fn decode(
    secret: &Redacted<HmacKey>,
    key: &IndexKey,
    token: &str,
) -> Result<Context, BadContext> {
    if token == EMPTY_CONTEXT_TOKEN {
        return Ok(Context::new());
    }

    if token.len() > TOKEN_BYTES_MAX {
        return Err(BadContext);
    }
    let bytes = codec::from_base64url(token).ok_or(BadContext)?;
    let (signed_bytes, mac) = bytes.split_last_chunk::<MAC_BYTES>().ok_or(BadContext)?;
    let expected_mac = secret.reveal().mac_16(&[key.as_bytes(), signed_bytes]);
    // The comparison takes constant time, so that its duration reveals nothing to a forger.
    let differing_bits = expected_mac
        .iter()
        .zip(mac)
        .fold(0, |differing_bits, (a, b)| differing_bits | (a ^ b));
    let (version, encoded_context) = signed_bytes.split_first().ok_or(BadContext)?;
    if differing_bits != 0 || *version != VERSION {
        return Err(BadContext);
    }

    match postcard::take_from_bytes::<Context>(encoded_context) {
        Ok((context, [])) if context.is_canonical() => Ok(context),
        Ok(_) | Err(_) => Err(BadContext),
    }
}

#[cfg(test)]
mod tests {
    use super::{BadContext, decode, encode};
    use crate::kv::causal::Context;
    use crate::kv::fixtures::dot;
    use crate::kv::key::{IndexKey, Key};
    use ringfort_base::checksum::HmacKey;
    use ringfort_base::id::BucketId;
    use ringfort_base::redact::Redacted;

    #[test]
    fn a_token_is_valid_only_for_its_key_and_its_cluster() {
        let key = IndexKey::new(BucketId(1), &Key::new(b"a".to_vec()).unwrap());
        let other_key = IndexKey::new(BucketId(1), &Key::new(b"b".to_vec()).unwrap());
        let secret = Redacted::new(HmacKey::new(&[7; 32]));
        let mut context = Context::new();
        context.add_run(dot(1, 3));
        let token = encode(&secret, &key, &context);
        assert_eq!(decode(&secret, &key, &token), Ok(context));
        assert_eq!(decode(&secret, &key, "none"), Ok(Context::new()));
        assert_eq!(decode(&secret, &other_key, &token), Err(BadContext));
        assert_eq!(
            decode(&Redacted::new(HmacKey::new(&[8; 32])), &key, &token),
            Err(BadContext)
        );
        for bad_token in [
            "",
            "x",
            "AAAA",
            &token[1..],
            &format!("{token}AA"),
            &"A".repeat(20_000),
        ] {
            assert_eq!(decode(&secret, &key, bad_token), Err(BadContext));
        }
    }
}
