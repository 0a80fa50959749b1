//! Parses the recipient of an encrypted file, in the notation of the tool `age`.

/// Reads a recipient, `age1…` (bech32, BIP 173).
#[must_use]
pub fn recipient(text: &str) -> Option<[u8; 32]> {
    const LETTERS: &[u8; 32] = b"qpzry9x8gf2tvdw0s3jn54khce6mua7l";
    let values = text.trim().to_ascii_lowercase();
    let values = values.strip_prefix("age1")?.bytes().map(|byte| LETTERS.iter().position(|letter| *letter == byte));
    let values: Vec<u8> =
        values.map(|value| value.and_then(|value| u8::try_from(value).ok())).collect::<Option<_>>()?;
    // The prefix, as it goes into the checksum: the upper bits, a zero, the lower ones.
    let all = [3, 3, 3, 0, 1, 7, 5].into_iter().chain(values.iter().copied());
    let sum = all.fold(1_u32, |sum, value| {
        let top = sum >> 25;
        let generators = [0x3b6a_57b2, 0x2650_8e6d, 0x1ea1_19fa, 0x3d42_33dd, 0x2a14_62b3];
        let mixed =
            generators.into_iter().enumerate().filter(|(bit, _)| top >> bit & 1 == 1).map(|(_, generator)| generator);
        mixed.fold((sum & 0x1ff_ffff) << 5 ^ u32::from(value), |sum, generator| sum ^ generator)
    });
    let data = values.get(..values.len().checked_sub(6)?).filter(|_| sum == 1)?;
    let (mut bytes, mut bits, mut count) = (Vec::new(), 0_u32, 0);
    for value in data {
        (bits, count) = (bits << 5 | u32::from(*value), count + 5);
        if count >= 8 {
            count -= 8;
            bytes.push(u8::try_from(bits >> count & 0xff).ok()?);
        }
    }
    bytes.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::recipient;

    #[test]
    fn a_recipient_is_read_with_its_checksum() {
        // Of the tests of the format.
        let known = "age1xmwwc06ly3ee5rytxm9mflaz2u56jjj36s0mypdrwsvlul66mv4q47ryef";
        assert!(recipient(known).is_some() && recipient(&known.to_uppercase()).is_some());
        assert_eq!(
            (recipient(&known.replace("6ly", "6ky")), recipient("age1"), recipient("ssh-rsa AAAA")),
            (None, None, None)
        );
    }
}
