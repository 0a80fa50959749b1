//! Encrypts a bundle to the vendor's key, and decrypts it there. The format is age-encryption.org/v1.

use std::io::Read;

use age::{Identity, pq, x25519};
use ringfort_config::vendor_key::VendorKey;

pub(super) fn encrypt(key: &VendorKey, plain: &[u8]) -> Result<Vec<u8>, String> {
    let sealed = match key {
        VendorKey::X25519(key) => age::encrypt(key, plain),
        VendorKey::PostQuantum(key) => age::encrypt(&**key, plain),
    };
    sealed.map_err(|error| format!("the bundle could not be encrypted: {error}"))
}

/// Decrypts with any of the keys in a file of `age-keygen`. An error never quotes a key.
pub fn decrypt(key_file: &[u8], sealed: &[u8]) -> Result<Vec<u8>, String> {
    if key_file.starts_with(b"age-encryption.org") || key_file.starts_with(b"-----BEGIN AGE") {
        return Err("the key file has a passphrase; give `--key <(age --decrypt FILE)`".to_owned());
    }
    // PowerShell redirects into UTF-16, and editors add a byte order mark. A key is ASCII, so all else can go.
    let text: String = key_file.iter().filter(|byte| (1..0x80).contains(*byte)).map(|byte| char::from(*byte)).collect();
    let classic = text
        .split_whitespace()
        .filter_map(|word| Some(Box::new(word.parse::<x25519::Identity>().ok()?) as Box<dyn Identity>));
    let post_quantum = text
        .split_whitespace()
        .filter_map(|word| Some(Box::new(word.parse::<pq::Identity>().ok()?) as Box<dyn Identity>));
    let keys: Vec<_> = classic.chain(post_quantum).collect();
    if keys.is_empty() {
        return Err("the key file has no line AGE-SECRET-KEY-1…; give the file that age-keygen wrote".to_owned());
    }
    let keys = keys.iter().map(AsRef::as_ref);
    let opened = age::Decryptor::new_buffered(sealed).and_then(|decryptor| decryptor.decrypt(keys));
    let mut reader = opened.map_err(|error| {
        let is_other = matches!(error, age::DecryptError::NoMatchingKeys);
        if is_other { "it is encrypted to another key".to_owned() } else { format!("it cannot be decrypted: {error}") }
    })?;
    let mut plain = Vec::new();
    reader.read_to_end(&mut plain).map_err(|error| format!("it is damaged or cut short: {error}"))?;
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
            decrypt(age::secrecy::ExposeSecret::expose_secret(&key.to_string()).as_bytes(), &sealed).unwrap(),
            b"plain"
        );
    }

    #[test]
    fn the_tool_age_and_this_program_read_each_other() {
        let key = Command::new("age-keygen").output().expect("the tool age").stdout;
        let dir = tempfile::tempdir().unwrap();
        let key_file = dir.path().join("key");
        let file = dir.path().join("file");
        std::fs::write(&key_file, &key).unwrap();
        let public = str::from_utf8(&key).unwrap().split_whitespace().find(|word| word.starts_with("age1")).unwrap();
        for bytes in [0, 1, 64 * 1024, 64 * 1024 + 1] {
            let plain: Vec<u8> = (0..bytes).map(|n| u8::try_from(n % 251).unwrap()).collect();
            std::fs::write(&file, encrypt(&public.parse().unwrap(), &plain).unwrap()).unwrap();
            let opened = Command::new("age").arg("-d").arg("-i").arg(&key_file).arg(&file).output().unwrap();
            assert_eq!(opened.stdout, plain, "{}", String::from_utf8_lossy(&opened.stderr));

            std::fs::write(&file, &plain).unwrap();
            let sealed = Command::new("age").args(["-r", public]).arg(&file).output().unwrap().stdout;
            let utf16: Vec<u8> = [0xff, 0xfe].into_iter().chain(key.iter().flat_map(|byte| [*byte, 0])).collect();
            assert_eq!((decrypt(&key, &sealed).unwrap(), decrypt(&utf16, &sealed).unwrap()), (plain.clone(), plain));
            assert!(decrypt(&key, &sealed[..sealed.len() - 1]).unwrap_err().contains("cut short"));
            assert!(decrypt(public.as_bytes(), &sealed).unwrap_err().contains("AGE-SECRET-KEY"));
        }
    }
}
