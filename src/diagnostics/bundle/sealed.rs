//! Encrypts a bundle to the vendor's key, and decrypts it there.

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

pub(crate) fn encrypt(key: &AgeKey, plain: &[u8]) -> Result<Vec<u8>, EncryptError> {
    let writer = age_key::encrypt(std::slice::from_ref(key), Vec::new());
    let sealed =
        writer.and_then(|mut writer| writer.write_all(plain).and_then(|()| writer.finish()));
    sealed.map_err(|source| EncryptError { source })
}

/// Decrypts a bundle. `key_file` is the content of a file with a private age key.
pub fn decrypt(key_file: &[u8], sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
    let mut plain = Vec::new();
    age_key::decrypt(key_file, sealed)?.read_to_end(&mut plain)?;
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::{decrypt, encrypt};

    #[test]
    fn a_post_quantum_key_works_too() {
        let key = age::pq::Identity::generate();
        let sealed = encrypt(&key.to_public().to_string().parse().unwrap(), b"plain").unwrap();
        assert_eq!(
            decrypt(
                age::secrecy::ExposeSecret::expose_secret(&key.to_string()).as_bytes(),
                &sealed
            )
            .unwrap(),
            b"plain"
        );
    }

    #[test]
    #[ignore = "needs the tool age; `tests/run` runs it"]
    fn the_tool_age_and_this_program_read_each_other() {
        let key = Command::new("age-keygen")
            .output()
            .expect("the tool age")
            .stdout;
        let dir = tempfile::tempdir().unwrap();
        let key_file = dir.path().join("key");
        let file = dir.path().join("file");
        std::fs::write(&key_file, &key).unwrap();
        let public = str::from_utf8(&key)
            .unwrap()
            .split_whitespace()
            .find(|word| word.starts_with("age1"))
            .unwrap();
        for bytes in [0, 1, 64 * 1024, 64 * 1024 + 1] {
            let plain: Vec<u8> = (0..bytes).map(|n| u8::try_from(n % 251).unwrap()).collect();
            std::fs::write(&file, encrypt(&public.parse().unwrap(), &plain).unwrap()).unwrap();
            let opened = Command::new("age")
                .arg("-d")
                .arg("-i")
                .arg(&key_file)
                .arg(&file)
                .output()
                .unwrap();
            assert_eq!(
                opened.stdout,
                plain,
                "{}",
                String::from_utf8_lossy(&opened.stderr)
            );

            std::fs::write(&file, &plain).unwrap();
            let sealed = Command::new("age")
                .args(["-r", public])
                .arg(&file)
                .output()
                .unwrap()
                .stdout;
            let utf16: Vec<u8> = [0xff, 0xfe]
                .into_iter()
                .chain(key.iter().flat_map(|byte| [*byte, 0]))
                .collect();
            assert_eq!(
                (
                    decrypt(&key, &sealed).unwrap(),
                    decrypt(&utf16, &sealed).unwrap()
                ),
                (plain.clone(), plain)
            );
            assert!(
                decrypt(&key, &sealed[..sealed.len() - 1])
                    .unwrap_err()
                    .to_string()
                    .contains("cut short")
            );
            assert!(
                decrypt(public.as_bytes(), &sealed)
                    .unwrap_err()
                    .to_string()
                    .contains("AGE-SECRET-KEY")
            );
        }
    }
}
