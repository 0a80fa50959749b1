//! Provides randomness. This is the only module that reads entropy from the operating system.

use std::io;

/// Fills `bytes` with random bytes from the kernel. Early in a boot, this may block until the
/// kernel has gathered entropy.
pub fn fill(bytes: &mut [u8]) -> io::Result<()> {
    getrandom::fill(bytes).map_err(io::Error::other)
}

/// Returns `N` random bytes.
pub fn array<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    fill(&mut bytes)?;
    Ok(bytes)
}

/// Returns a random number other than 0, because 0 means "none" in several formats.
pub fn nonzero_u64() -> io::Result<u64> {
    loop {
        let number = u64::from_le_bytes(array()?);
        if number != 0 {
            return Ok(number);
        }
    }
}

/// Returns a random 128-bit number.
pub fn u128() -> io::Result<u128> {
    Ok(u128::from_le_bytes(array()?))
}
