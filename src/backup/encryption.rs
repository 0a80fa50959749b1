//! Encrypts a backup while it is written, and decrypts one while it is read. Encrypted backups use
//! the standard `age` file format.

use std::io::{self, Cursor, Read, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::BodyChunks;
use ringfort_config::age_key::{self, AgeKey};
use ringfort_runtime::worker;

/// A buffer from which ciphertext can be taken while encryption continues. It is shared because the
/// `age` writer does not give back its output until the encryption ends.
#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Encrypts a stream. After an error, the output lacks the final chunk that the `age` format
/// requires. So no reader can mistake the file for a complete backup.
pub(super) fn encrypt_stream(keys: &[AgeKey], mut plaintext: BodyChunks) -> io::Result<BodyChunks> {
    let ciphertext = SharedBuffer::default();
    let mut writer = age_key::encrypt(keys, ciphertext.clone())?;
    let (sender, chunks) = mpsc::channel(1);

    worker::spawn_producer("encrypting a backup", sender.clone(), async move {
        let take_ciphertext = || std::mem::take(&mut *ciphertext.0.lock()).into();
        let encrypt_all_chunks = async {
            while let Some(chunk) = plaintext.recv().await.transpose()? {
                let encrypt_chunk = move || Ok(writer.write_all(&chunk).map(|()| writer));
                writer = worker::run_blocking("encrypting a backup", encrypt_chunk)
                    .await
                    .map_err(io::Error::other)??;
                sender
                    .send(Ok(take_ciphertext()))
                    .await
                    .map_err(|_receiver_dropped| io::ErrorKind::BrokenPipe)?;
            }
            writer.finish().map(|_| take_ciphertext())
        };
        let _send_result = sender.send(encrypt_all_chunks.await).await;
    });
    Ok(chunks)
}

/// Why the decryption of a backup cannot begin.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("this file has age's text form; open it with `age --decrypt` first")]
    Armored,
    #[error("this backup is encrypted; give the file with its private key (`--key FILE`)")]
    NoKeyFile,
    #[error(transparent)]
    Age(#[from] age_key::DecryptError),
}

/// A backup that is being decrypted.
pub struct DecryptedBackup<'r> {
    pub reader: Box<dyn Read + Send + 'r>,
    /// The public keys that correspond to the private keys in the user's key file. Empty if the
    /// backup is not encrypted.
    pub public_keys: Vec<String>,
}

/// Returns a reader of the decrypted backup. A file that is not encrypted is passed through, and
/// `key_file_bytes` is ignored. Does blocking I/O.
pub fn decrypting_reader<'r>(
    mut file: impl Read + Send + 'r,
    key_file_bytes: Option<&[u8]>,
) -> Result<DecryptedBackup<'r>, DecryptError> {
    let mut magic_bytes = Vec::new();
    file.by_ref()
        .take(age_key::MAGIC.len() as u64)
        .read_to_end(&mut magic_bytes)?;
    if magic_bytes.starts_with(b"-----BEGIN AGE") {
        return Err(DecryptError::Armored);
    }

    let is_encrypted = magic_bytes == age_key::MAGIC;
    let whole_file = Cursor::new(magic_bytes).chain(file);
    match key_file_bytes {
        _ if !is_encrypted => Ok(DecryptedBackup {
            reader: Box::new(whole_file),
            public_keys: Vec::new(),
        }),
        Some(key_file_bytes) => Ok(DecryptedBackup {
            reader: Box::new(age_key::decrypt(key_file_bytes, whole_file)?),
            public_keys: age_key::public_keys(key_file_bytes),
        }),
        None => Err(DecryptError::NoKeyFile),
    }
}
