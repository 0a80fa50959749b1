//! The file in which a node saves the last contact (latest request) of each device across a
//! restart. It is a sequence of pages, each with a version and a checksum.
//!
//! ```text
//! length: u32 LE │ page (fleet, [(id, contact)]) │ length │ …
//! ```

use std::io::{self, BufRead, Write};

use super::table::Contact;
use ringfort_base::codec;

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"devices";
/// This limit keeps a corrupt length field from exhausting the memory. It is far above the size of
/// a page with the longest ids.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A fleet's key in the contact table, and some of its device ids with their contacts.
pub(super) type ContactPage = (String, Vec<(String, Contact)>);

pub(super) fn write_page(file: &mut impl Write, page: &ContactPage) -> io::Result<()> {
    let encoded = codec::seal(FORMAT_VERSION, CHECKSUM_CONTEXT, page);
    file.write_all(
        &u32::try_from(encoded.len())
            .map_err(io::Error::other)?
            .to_le_bytes(),
    )?;
    file.write_all(&encoded)
}

/// Reads the next page, or returns `None` at the end of the file. The inner error means that only
/// this page is damaged, and the next one may still be readable.
pub(super) fn read_page(file: &mut impl BufRead) -> io::Result<Option<io::Result<ContactPage>>> {
    if file.fill_buf()?.is_empty() {
        return Ok(None);
    }

    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let mut encoded = vec![0; (u32::from_le_bytes(length) as usize).min(PAGE_BYTES_MAX)];
    file.read_exact(&mut encoded)?;
    Ok(Some(
        codec::unseal(FORMAT_VERSION, CHECKSUM_CONTEXT, &encoded).map_err(io::Error::other),
    ))
}

#[cfg(test)]
mod tests {
    use super::{Contact, codec, read_page, write_page};
    use crate::fleets::last_seen::table::Refusal;

    #[test]
    fn page_matches_golden_bytes_and_damage_is_detected() {
        let contact = Contact {
            at_s: 1_800_000_000,
            refusal: Some(Refusal::RateLimit),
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
        let mut rest = damaged.as_slice();
        assert!(read_page(&mut rest).unwrap().unwrap().is_err());
        assert_eq!(read_page(&mut rest).unwrap().unwrap().unwrap(), page);
    }
}
