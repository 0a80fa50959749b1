//! Encrypts a diagnostics bundle in the `age` format with the vendor's public key, so that only the
//! vendor can decrypt it.

use std::io::{self, Read, Write};

use ringfort_config::age_key::{self, AgeKey};

#[derive(Debug, thiserror::Error)]
#[error("the bundle could not be encrypted: {source}")]
pub(crate) struct EncryptError {
    source: io::Error,
}

/// Why a bundle cannot be decrypted.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    #[error(transparent)]
    Age(#[from] age_key::DecryptError),
    #[error(transparent)]
    Read(#[from] io::Error),
}

pub(crate) fn encrypt(key: &AgeKey, plaintext: &[u8]) -> Result<Vec<u8>, EncryptError> {
    let writer = age_key::encrypt(std::slice::from_ref(key), Vec::new());
    let ciphertext =
        writer.and_then(|mut writer| writer.write_all(plaintext).and_then(|()| writer.finish()));
    ciphertext.map_err(|source| EncryptError { source })
}

/// Decrypts a bundle. `key_file_content` holds a private age key.
pub fn decrypt(key_file_content: &[u8], ciphertext: &[u8]) -> Result<Vec<u8>, DecryptError> {
    let mut plaintext = Vec::new();
    age_key::decrypt(key_file_content, ciphertext)?.read_to_end(&mut plaintext)?;
    Ok(plaintext)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::{decrypt, encrypt};

    #[test]
    fn bundle_round_trips_with_a_post_quantum_key() {
        let key = age::pq::Identity::generate();
        let ciphertext = encrypt(&key.to_public().to_string().parse().unwrap(), b"plain").unwrap();
        assert_eq!(
            decrypt(
                age::secrecy::ExposeSecret::expose_secret(&key.to_string()).as_bytes(),
                &ciphertext
            )
            .unwrap(),
            b"plain"
        );
    }

    #[test]
    #[ignore = "needs the tool age; `tests/run` runs it"]
    fn encryption_is_compatible_with_the_age_tool_in_both_directions() {
        let private_key = Command::new("age-keygen")
            .output()
            .expect("the tool age")
            .stdout;
        let dir = tempfile::tempdir().unwrap();
        let key_path = dir.path().join("key");
        let input_path = dir.path().join("file");
        std::fs::write(&key_path, &private_key).unwrap();
        let public_key = str::from_utf8(&private_key)
            .unwrap()
            .split_whitespace()
            .find(|word| word.starts_with("age1"))
            .unwrap();
        for length in [0, 1, 64 * 1024, 64 * 1024 + 1] {
            let plaintext: Vec<u8> = (0..length)
                .map(|n| u8::try_from(n % 251).unwrap())
                .collect();
            std::fs::write(
                &input_path,
                encrypt(&public_key.parse().unwrap(), &plaintext).unwrap(),
            )
            .unwrap();
            let age_output = Command::new("age")
                .arg("-d")
                .arg("-i")
                .arg(&key_path)
                .arg(&input_path)
                .output()
                .unwrap();
            assert_eq!(
                age_output.stdout,
                plaintext,
                "{}",
                String::from_utf8_lossy(&age_output.stderr)
            );

            std::fs::write(&input_path, &plaintext).unwrap();
            let ciphertext = Command::new("age")
                .args(["-r", public_key])
                .arg(&input_path)
                .output()
                .unwrap()
                .stdout;
            let utf16_key: Vec<u8> = [0xff, 0xfe]
                .into_iter()
                .chain(private_key.iter().flat_map(|byte| [*byte, 0]))
                .collect();
            assert_eq!(
                (
                    decrypt(&private_key, &ciphertext).unwrap(),
                    decrypt(&utf16_key, &ciphertext).unwrap()
                ),
                (plaintext.clone(), plaintext)
            );
            assert!(
                decrypt(&private_key, &ciphertext[..ciphertext.len() - 1])
                    .unwrap_err()
                    .to_string()
                    .contains("cut short")
            );
            assert!(
                decrypt(public_key.as_bytes(), &ciphertext)
                    .unwrap_err()
                    .to_string()
                    .contains("AGE-SECRET-KEY")
            );
        }
    }
}
