//! Hashes and verifies passwords with argon2id. Limits concurrent hashing to bound the use of
//! memory and CPU.

use std::sync::Arc;

use argon2::{Argon2, PasswordHash, PasswordHasher, PasswordVerifier};
use tokio::sync::Semaphore;

use ringfort_base::redact::Redacted;
use ringfort_base::rng;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The limit on concurrent hashes. Each uses 19 MiB of memory and one CPU core for tens of
/// milliseconds.
const CONCURRENT_HASHES_MAX: usize = 2;
/// The limit on queued hashes, about a second of work. Further requests get status 503. One IP
/// address cannot fill the queue, because sign-in throttling allows an address fewer concurrent
/// attempts than the queue holds.
const QUEUED_HASHES_MAX: usize = 32;

/// A dummy hash that matches no password. A sign-in with an unknown user name is verified against
/// it, and so takes as long as a sign-in with a known name.
const DUMMY_HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$bm9ib2R5IGluIHRoZXJlIQ$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

pub struct PasswordHashPool {
    /// Counts both running and queued hashes.
    admission_permits: Arc<Semaphore>,
    run_permits: Arc<Semaphore>,
}

impl Default for PasswordHashPool {
    fn default() -> Self {
        Self {
            admission_permits: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX + QUEUED_HASHES_MAX)),
            run_permits: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
        }
    }
}

impl PasswordHashPool {
    /// Hashes a password with a fresh salt.
    pub async fn hash(&self, password: Redacted<String>) -> Result<String, NodeError> {
        self.run_with_permits("hashing a password", move || hash(password.reveal()))
            .await
    }

    /// Checks a password against its hash. If `hash` is `None`, the check takes just as long and
    /// returns false.
    pub async fn verify(
        &self,
        password: Redacted<String>,
        hash: Option<String>,
    ) -> Result<bool, NodeError> {
        self.run_with_permits("checking a password", move || {
            Ok(verify(password.reveal(), hash.as_deref()))
        })
        .await
    }

    async fn run_with_permits<T: Send + 'static>(
        &self,
        description: &'static str,
        work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let admission_permit = Arc::clone(&self.admission_permits)
            .try_acquire_owned()
            .map_err(|_full| NodeError::Busy)?;
        let run_permit = Arc::clone(&self.run_permits)
            .acquire_owned()
            .await
            .map_err(|_closed| NodeError::Stopping)?;

        // The blocking task holds both permits, because it keeps running if the caller is
        // cancelled.
        worker::run_blocking(description, move || {
            let _permits = (admission_permit, run_permit);
            work()
        })
        .await
    }
}

fn hash(password: &str) -> Result<String, NodeError> {
    let to_node_error = NodeError::io("hashing a password");
    let salt: [u8; 16] = rng::array().map_err(to_node_error)?;
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    hash.map(|hash| hash.to_string())
        .map_err(|error| to_node_error(std::io::Error::other(error.to_string())))
}

fn verify(password: &str, stored_hash: Option<&str>) -> bool {
    let parsed_hash = stored_hash.and_then(|hash| PasswordHash::new(hash).ok());
    let has_valid_hash = parsed_hash.is_some();
    let hash_to_check = parsed_hash.or_else(|| PasswordHash::new(DUMMY_HASH).ok());

    let is_match = |hash: PasswordHash| {
        Argon2::default()
            .verify_password(password.as_bytes(), &hash)
            .is_ok()
    };
    hash_to_check.is_some_and(is_match) && has_valid_hash
}

#[cfg(test)]
mod tests {
    use argon2::PasswordHash;

    use super::{DUMMY_HASH, hash, verify};
    use ringfort_proto::control::NO_PASSWORD;

    #[test]
    fn each_password_is_hashed_with_argon2id_and_its_own_salt() {
        let first_hash = hash("correct horse").unwrap();
        let second_hash = hash("correct horse").unwrap();
        assert!(first_hash.starts_with("$argon2id$"));
        assert!(first_hash != second_hash);
        assert!(verify("correct horse", Some(&first_hash)));
        assert!(!verify("correct horsf", Some(&first_hash)));
        assert!(!verify("correct horse", Some(NO_PASSWORD)));
        assert!(!verify("!", Some(NO_PASSWORD)));
        assert!(!verify("correct horse", None));
    }

    #[test]
    fn dummy_hash_has_the_parameters_of_a_real_hash() {
        let real_hash = hash("correct horse").unwrap();
        let real_hash = PasswordHash::new(&real_hash).unwrap();
        let dummy_hash = PasswordHash::new(DUMMY_HASH).unwrap();
        assert_eq!(
            (real_hash.algorithm, real_hash.version, &real_hash.params),
            (dummy_hash.algorithm, dummy_hash.version, &dummy_hash.params)
        );
        assert_eq!(
            real_hash.hash.unwrap().len(),
            dummy_hash.hash.unwrap().len()
        );
        assert_eq!(
            real_hash.salt.unwrap().len(),
            dummy_hash.salt.unwrap().len()
        );
    }
}
