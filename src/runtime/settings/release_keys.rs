//! The public keys whose releases this machine accepts: the built-in ones, and those in
//! `update_keys`.

use std::path::Path;

use rust_embed::RustEmbed;
use self_update::VerifyingKey;
use zipsign_api::keys::{parse_signing_key, parse_verifying_key};

use ringfort_base::codec;

/// The prefix of a key that is written in the setting itself, in hex.
const INLINE: &str = "ed25519:";

#[derive(RustEmbed)]
#[folder = "../../installer/keys"]
struct BuiltIn;

fn parse(bytes: &[u8]) -> Result<VerifyingKey, String> {
    parse_verifying_key(bytes)
        .map(|key| key.to_bytes())
        .map_err(|error| match parse_signing_key(bytes) {
            Ok(_) => {
                "this is a private key, which stays with the vendor; give its public key".to_owned()
            }
            Err(_) => error.to_string(),
        })
}

fn read(entry: &str) -> Result<VerifyingKey, String> {
    match entry.strip_prefix(INLINE) {
        Some(hex) => codec::from_hex(hex).ok_or_else(|| format!("`{INLINE}` needs 64 hex digits")),
        None => read_file(Path::new(entry)),
    }
}

/// Reads a public key from a file. Blocks.
pub fn read_file(path: &Path) -> Result<VerifyingKey, String> {
    let key = std::fs::read(path)
        .map_err(|error| error.to_string())
        .and_then(|bytes| parse(&bytes));
    key.map_err(|why| format!("{}: {why}", path.display()))
}

/// The built-in and the configured keys. A key that cannot be read is skipped. Blocks.
pub fn trusted(configured: &[String]) -> Vec<VerifyingKey> {
    let built_in = BuiltIn::iter()
        .filter(|name| name.ends_with(".pub"))
        .filter_map(|name| BuiltIn::get(&name));
    let configured = configured.iter().map(|entry| {
        read(entry).inspect_err(|error| tracing::error!(error, "a key for releases cannot be read"))
    });
    built_in
        .map(|file| parse(&file.data))
        .chain(configured)
        .flatten()
        .collect()
}

/// Replaces each file name in a list with the key in that file. Blocks.
pub fn inline(list: &str) -> Result<String, String> {
    let entries = list
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty());
    let keys = entries.map(|entry| read(entry).map(|key| format!("{INLINE}{}", codec::hex(&key))));
    Ok(keys.collect::<Result<Vec<_>, _>>()?.join(","))
}

#[cfg(test)]
mod tests {
    use zipsign_api::SigningKey;
    use zipsign_api::keys::encode_signing_key;

    #[test]
    fn a_private_key_is_named_as_one() {
        let private = encode_signing_key(&SigningKey::from_bytes(&[7; 32]));
        assert!(
            super::parse(private.as_bytes())
                .unwrap_err()
                .starts_with("this is a private key")
        );
    }
}
