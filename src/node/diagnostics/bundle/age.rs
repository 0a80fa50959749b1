//! Encryption of a bundle to the vendor's key, as the tool `age` does it (age-encryption.org/v1, X25519), so that a mail relay or a
//! lost stick tells nobody anything. The crate `age` would bring 65 others for it; the two primitives are here already.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

/// Bytes of the file that are sealed at a time.
const CHUNK_BYTES: usize = 64 * 1024;
const LABEL: &[u8] = b"age-encryption.org/v1/X25519";

/// A nonce, an agreement or entropy that is not to be had.
type Failed = ring::error::Unspecified;

fn derive<const N: usize>(secret: &[u8], salt: &[u8], label: &[u8]) -> Result<[u8; N], Failed> {
    struct Length(usize);
    impl ring::hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let mut key = [0; N];
    Salt::new(HKDF_SHA256, salt).extract(secret).expand(&[label], Length(N))?.fill(&mut key)?;
    Ok(key)
}

fn seal(key: &[u8; 32], nonce: [u8; 12], text: &[u8]) -> Result<Vec<u8>, Failed> {
    let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key)?);
    let mut sealed = text.to_vec();
    key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)?;
    Ok(sealed)
}

/// Encrypts bytes so that only the holder of the recipient's key reads them.
///
/// # Errors
/// Without entropy, or for a recipient that is no point of the curve.
pub fn encrypt(recipient: &[u8; 32], text: &[u8]) -> Result<Vec<u8>, Failed> {
    let random = SystemRandom::new();
    let (mut file_key, mut file_nonce) = ([0; 16], [0; 16]);
    random.fill(&mut file_key)?;
    random.fill(&mut file_nonce)?;
    let ours = EphemeralPrivateKey::generate(&X25519, &random)?;
    let share = ours.compute_public_key()?;
    let salt = [share.as_ref(), recipient].concat();
    let wrap =
        agree_ephemeral(ours, &UnparsedPublicKey::new(&X25519, recipient), |shared| derive(shared, &salt, LABEL))??;
    let (share, body) = (STANDARD_NO_PAD.encode(share), STANDARD_NO_PAD.encode(seal(&wrap, [0; 12], &file_key)?));
    let head = format!("age-encryption.org/v1\n-> X25519 {share}\n{body}\n---");
    let mac =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &derive::<32>(&file_key, b"", b"header")?), head.as_bytes());
    let mut file = format!("{head} {}\n", STANDARD_NO_PAD.encode(mac)).into_bytes();
    file.extend(file_nonce);
    let key = derive(&file_key, &file_nonce, b"payload")?;
    let chunks = text.len().div_ceil(CHUNK_BYTES).max(1);
    for number in 0..chunks {
        let chunk = text.get(number * CHUNK_BYTES..((number + 1) * CHUNK_BYTES).min(text.len())).unwrap_or_default();
        let mut nonce = [0; 12];
        let (count, last) = nonce.split_at_mut(11);
        for (place, byte) in count.iter_mut().rev().zip((number as u64).to_le_bytes()) {
            *place = byte;
        }
        last.fill(u8::from(number + 1 == chunks));
        file.extend(seal(&key, nonce, chunk)?);
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::encrypt;
    use ringfort_config::recipient;

    #[test]
    fn the_tool_age_reads_what_is_encrypted() {
        let made = Command::new("age-keygen").output().expect("the tool age");
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        std::fs::write(&key, &made.stdout).unwrap();
        let text = String::from_utf8(made.stdout).unwrap();
        let public = text.lines().find_map(|line| line.strip_prefix("# public key: ")).unwrap();
        for bytes in [0, 1, 64 * 1024, 64 * 1024 + 1, 300_000] {
            let plain: Vec<u8> = (0..bytes).map(|n| u8::try_from(n % 251).unwrap()).collect();
            let file = dir.path().join("file.age");
            std::fs::write(&file, encrypt(&recipient(public).unwrap(), &plain).unwrap()).unwrap();
            let opened = Command::new("age").arg("-d").arg("-i").arg(&key).arg(&file).output().unwrap();
            assert_eq!(opened.stdout, plain, "{}", String::from_utf8_lossy(&opened.stderr));
        }
    }
}
