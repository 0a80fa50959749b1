//! Reads the kernel's neighbour (ARP) table to find out whether a given address is in use on a
//! local network.

use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;

/// The read limit for the neighbour table. The kernel keeps at most about a thousand entries of 80
/// bytes.
const ARP_TABLE_BYTES_MAX: u64 = 128 * 1024;

const ARP_TABLE_PATH: &str = "/proc/net/arp";

/// Whether the kernel's ARP request for this address got no reply. ARP covers only IPv4 addresses
/// on directly attached networks.
pub fn is_unassigned(address: IpAddr) -> bool {
    matches!(address.to_canonical(), IpAddr::V4(_))
        && is_unanswered(&read_table(), address.to_canonical())
}

/// Reads the ARP table, or returns an empty string if that fails. No address then counts as
/// unassigned.
fn read_table() -> String {
    let mut table = String::new();
    let result = File::open(ARP_TABLE_PATH)
        .and_then(|file| file.take(ARP_TABLE_BYTES_MAX).read_to_string(&mut table));
    match result {
        Ok(_) => table,
        Err(_) => String::new(),
    }
}

/// Whether the table shows an unanswered ARP request for `address`. Such an entry has the flags
/// `0x0`. The table has a header line, and its first columns are address, hardware type and flags.
fn is_unanswered(table: &str, address: IpAddr) -> bool {
    table.lines().skip(1).any(|line| {
        let mut columns = line.split_whitespace();
        let is_same_address =
            columns.next().and_then(|text| text.parse::<IpAddr>().ok()) == Some(address);
        is_same_address && columns.nth(1) == Some("0x0")
    })
}

#[cfg(test)]
mod tests {
    use super::is_unanswered;

    #[test]
    fn only_an_arp_entry_without_flags_counts_as_unanswered() {
        let table = "IP address       HW type     Flags       HW address            Mask     Device\n\
                    10.99.7.1        0x1         0x2         6e:0f:5e:00:00:01     *        eth0\n\
                    10.99.7.3        0x1         0x0         00:00:00:00:00:00     *        eth0\n";
        assert!(is_unanswered(table, [10, 99, 7, 3].into()));
        assert!(!is_unanswered(table, [10, 99, 7, 1].into()));
        assert!(!is_unanswered(table, [10, 99, 7, 2].into()));
        assert!(!is_unanswered("", [10, 99, 7, 2].into()));
    }
}
