//! The file format that persists the last contact (latest request) of each device across restarts.
//! The file is a sequence of pages. Each page has a format version and a checksum.
//!
//! ```text
//! length: u32 LE │ page (fleet, [(id, contact)]) │ length │ …
//! ```

use std::io::{self, BufRead, Write};

use super::table::Contact;
use ringfort_base::codec;

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"devices";
/// The size limit of a page, so that a corrupt length field cannot exhaust the memory. Valid pages
/// are far smaller, even with the longest ids.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// One page of the file: the key that identifies a fleet (a set of devices), and a batch of that
/// fleet's `(device id, contact)` rows.
pub(super) type ContactPage = (String, Vec<(String, Contact)>);

pub(super) fn write_page(file: &mut impl Write, page: &ContactPage) -> io::Result<()> {
    let encoded = codec::encode_checked(FORMAT_VERSION, CHECKSUM_CONTEXT, page);
    file.write_all(
        &u32::try_from(encoded.len())
            .map_err(io::Error::other)?
            .to_le_bytes(),
    )?;
    file.write_all(&encoded)
}

/// Reads the next page, or returns `None` at the end of the file. An outer error means that reading
/// cannot continue. An inner error means that only this page is damaged, and the next page may
/// still be readable.
pub(super) fn read_page(file: &mut impl BufRead) -> io::Result<Option<io::Result<ContactPage>>> {
    if file.fill_buf()?.is_empty() {
        return Ok(None);
    }

    let mut length_bytes = [0; 4];
    file.read_exact(&mut length_bytes)?;
    let mut encoded = vec![0; (u32::from_le_bytes(length_bytes) as usize).min(PAGE_BYTES_MAX)];
    file.read_exact(&mut encoded)?;
    Ok(Some(
        codec::decode_checked(FORMAT_VERSION, CHECKSUM_CONTEXT, &encoded).map_err(io::Error::other),
    ))
}

#[cfg(test)]
mod tests {
    use super::{Contact, codec, read_page, write_page};
    use crate::fleets::last_seen::table::DeviceRefusal;

    #[test]
    fn page_matches_golden_bytes_and_damage_is_detected() {
        let contact = Contact {
            at_s: 1_800_000_000,
            refusal: Some(DeviceRefusal::RateLimit),
            idle_days: 3,
        };
        let page = ("meters".to_owned(), vec![("m-1".to_owned(), contact)]);
        let mut bytes = Vec::new();
        write_page(&mut bytes, &page).unwrap();

        assert_eq!(
            codec::hex(&bytes),
            "1900000001066d657465727301036d2d3180a4a7da0601020313fe4356"
        );
        assert_eq!(
            read_page(&mut bytes.as_slice()).unwrap().unwrap().unwrap(),
            page
        );
        assert!(read_page(&mut &bytes[..bytes.len() - 1]).is_err());

        let mut damaged = bytes.repeat(2);
        damaged[10] ^= 1;
        let mut reader = damaged.as_slice();
        assert!(read_page(&mut reader).unwrap().unwrap().is_err());
        assert_eq!(read_page(&mut reader).unwrap().unwrap().unwrap(), page);
    }
}
