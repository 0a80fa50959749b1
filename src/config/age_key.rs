//! Encrypts and decrypts diagnostics bundles and backups with keys that the `age-keygen` tool
//! generates, either X25519 or post-quantum. The format is age-encryption.org/v1.

#![expect(
    deprecated,
    reason = "`age` prefers post-quantum keys, but vendors have X25519 keys, and those keep working"
)]

use std::io::{self, Read, Write};
use std::str::FromStr;

use age::Identity;
use age::stream::StreamWriter;
use age::{pq, x25519};

/// The first bytes of an encrypted file.
pub const MAGIC: &[u8] = b"age-encryption.org";

/// A public key.
#[derive(Debug, Clone)]
pub enum AgeKey {
    X25519(x25519::Recipient),
    PostQuantum(Box<pq::Recipient>),
}

impl std::fmt::Display for AgeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::X25519(key) => key.fmt(f),
            Self::PostQuantum(key) => key.fmt(f),
        }
    }
}

impl FromStr for AgeKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse()
            .map(Self::X25519)
            .or_else(|_not_x25519| text.parse().map(|key| Self::PostQuantum(Box::new(key))))
    }
}

/// Returns a writer that encrypts to the public `keys`. Any one of the matching private keys can
/// decrypt the output. The output is complete only after [`StreamWriter::finish`].
pub fn encrypt<W: Write>(keys: &[AgeKey], output: W) -> io::Result<StreamWriter<W>> {
    let recipients = keys.iter().map(|key| match key {
        AgeKey::X25519(key) => key as &dyn age::Recipient,
        AgeKey::PostQuantum(key) => &**key,
    });
    age::Encryptor::with_recipients(recipients)
        .map_err(io::Error::other)?
        .wrap_output(output)
}

/// Why a file cannot be decrypted. No message contains a key.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    #[error("the key file has a passphrase; give the output of `age --decrypt FILE` in its place")]
    Passphrase,
    #[error("the key file has no line AGE-SECRET-KEY-1…; give the file that age-keygen wrote")]
    NoKey,
    #[error("it is encrypted to another key")]
    WrongKey,
    #[error("it cannot be decrypted: {0}")]
    Unreadable(#[source] age::DecryptError),
}

/// Decrypts with any of the private keys in a file that `age-keygen` wrote.
pub fn decrypt<R: Read>(
    key_file_bytes: &[u8],
    encrypted_input: R,
) -> Result<impl Read + use<R>, DecryptError> {
    if key_file_bytes.starts_with(MAGIC) || key_file_bytes.starts_with(b"-----BEGIN AGE") {
        return Err(DecryptError::Passphrase);
    }

    let text = ringfort_base::text::decode_key_file(key_file_bytes);
    let x25519_keys = text.split_whitespace().filter_map(|word| {
        Some(Box::new(word.parse::<x25519::Identity>().ok()?) as Box<dyn Identity>)
    });
    let post_quantum_keys = text
        .split_whitespace()
        .filter_map(|word| Some(Box::new(word.parse::<pq::Identity>().ok()?) as Box<dyn Identity>));
    let keys: Vec<_> = x25519_keys.chain(post_quantum_keys).collect();
    if keys.is_empty() {
        return Err(DecryptError::NoKey);
    }

    let decryptor = age::Decryptor::new_buffered(io::BufReader::new(encrypted_input));
    decryptor
        .and_then(|decryptor| decryptor.decrypt(keys.iter().map(AsRef::as_ref)))
        .map(DecryptingReader)
        .map_err(|error| {
            if matches!(error, age::DecryptError::NoMatchingKeys) {
                DecryptError::WrongKey
            } else {
                DecryptError::Unreadable(error)
            }
        })
}

/// Derives the public keys from the private keys in a file that `age-keygen` wrote. If the file has
/// both X25519 and post-quantum keys, returns only the post-quantum ones, because `age` cannot
/// encrypt to both kinds at once.
pub fn public_keys(key_file_bytes: &[u8]) -> Vec<String> {
    let text = ringfort_base::text::decode_key_file(key_file_bytes);
    let to_post_quantum_public =
        |word: &str| Some(word.parse::<pq::Identity>().ok()?.to_public().to_string());
    let to_x25519_public = |word: &str| {
        Some(
            word.parse::<x25519::Identity>()
                .ok()?
                .to_public()
                .to_string(),
        )
    };

    let post_quantum_keys: Vec<_> = text
        .split_whitespace()
        .filter_map(to_post_quantum_public)
        .collect();
    if post_quantum_keys.is_empty() {
        text.split_whitespace()
            .filter_map(to_x25519_public)
            .collect()
    } else {
        post_quantum_keys
    }
}

/// A decrypting reader whose errors name the likely cause.
struct DecryptingReader<R>(R);

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        self.0.read(output).map_err(|error| {
            io::Error::new(error.kind(), format!("it is damaged or cut short: {error}"))
        })
    }
}
