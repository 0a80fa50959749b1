//! Finds half-open TCP connections to this machine (a SYN has arrived, but no final ACK). A
//! connection that stays half-open indicates a one-way network fault: the peer's packets arrive
//! here, but this machine's replies do not reach the peer.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::IpAddr;

/// The read limit for each of the kernel's lists of connections: about 25,000 entries.
const CONNECTIONS_LIST_BYTES_MAX: u64 = 4 * 1024 * 1024;

const CONNECTION_LIST_PATHS: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// The state `TCP_SYN_RECV`, as the kernel's connection lists print it.
const SYN_RECEIVED_STATE: &str = "03";

/// The remote addresses of half-open connections. The set is empty if the kernel's lists cannot be
/// read. This function blocks.
pub fn remote_addresses() -> BTreeSet<IpAddr> {
    let lists = CONNECTION_LIST_PATHS
        .into_iter()
        .filter_map(|path| File::open(path).ok());
    let lines = lists.flat_map(|list| {
        BufReader::new(list.take(CONNECTIONS_LIST_BYTES_MAX))
            .lines()
            .map_while(Result::ok)
    });
    lines
        .filter_map(|line| parse_remote_address(&line))
        .collect()
}

/// Parses one line of a connection list, and returns the remote address if the connection is
/// half-open. The columns are entry number, local address, remote address and state. An address is
/// printed as hexadecimal 32-bit words in native byte order.
fn parse_remote_address(line: &str) -> Option<IpAddr> {
    let mut columns = line.split_whitespace().skip(2);
    let (address_hex, _port) = columns.next()?.split_once(':')?;
    if columns.next()? != SYN_RECEIVED_STATE {
        return None;
    }

    let address_word = |index: usize| {
        let digits = address_hex.get(index * 8..index * 8 + 8)?;
        u32::from_str_radix(digits, 16).ok().map(u32::to_ne_bytes)
    };
    if address_hex.len() == 8 {
        return address_word(0).map(IpAddr::from);
    }

    let bytes: [u8; 16] = [
        address_word(0)?,
        address_word(1)?,
        address_word(2)?,
        address_word(3)?,
    ]
    .concat()
    .try_into()
    .ok()?;
    Some(IpAddr::from(bytes).to_canonical())
}

#[cfg(test)]
mod tests {
    use super::parse_remote_address;

    #[test]
    fn only_half_open_connections_yield_a_remote_address() {
        let address = Some([10, 77, 0, 2].into());
        assert_eq!(
            parse_remote_address("  1: 01004D0A:1CE8 02004D0A:9C40 03 00000000:00000000"),
            address
        );
        assert_eq!(
            parse_remote_address("  1: 0:1CE8 0000000000000000FFFF000002004D0A:9C40 03 0"),
            address
        );
        assert_eq!(
            parse_remote_address("  1: 01004D0A:1CE8 02004D0A:9C40 01 00000000:00000000"),
            None
        );
        assert_eq!(
            parse_remote_address("  sl  local_address rem_address   st"),
            None
        );
    }
}
