//! Number formats of a workbook that make a code of a whole number, such as `00000` or `00000\-0000`. They hold the leading
//! zeros of postal codes and article numbers.

/// Spreadsheets allow no longer format.
const FORMAT_BYTES_MAX: usize = 255;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    /// `0`: a digit, or else a zero.
    Zero,
    /// `#`: a digit, or else nothing.
    Digit,
    Literal(char),
}

impl Token {
    fn is_place(self) -> bool {
        matches!(self, Self::Zero | Self::Digit)
    }
}

/// What the cell shows. None if the number is not whole and positive, or the format is that of an amount.
pub fn as_code(number: &str, format: &str) -> Option<String> {
    if format.len() > FORMAT_BYTES_MAX || !format.contains('0') || !number.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let tokens = tokens(section(format, number)?)?;
    let first = tokens.iter().position(|token| token.is_place())?;
    let last = tokens.iter().rposition(|token| token.is_place())?;
    let places = tokens.get(first..=last)?;
    // `# ##0` groups the thousands of an amount.
    if places.first() != Some(&Token::Zero) {
        return None;
    }
    // Text around an unbroken number is a unit or a currency, but letters before several digits belong to a code.
    let has_letters =
        tokens.iter().take(first).any(|token| matches!(token, Token::Literal(letter) if letter.is_alphanumeric()));
    let is_broken = !places.iter().all(|token| token.is_place()) || has_letters && places.len() > 1;
    Some(fill(if is_broken { &tokens } else { places }, number).trim().to_owned())
}

/// The section of a format that applies: the first, unless the number fails its condition `[<=LIMIT]`.
fn section<'f>(format: &'f str, number: &str) -> Option<&'f str> {
    let mut sections = format.split(';');
    let first = sections.next()?;
    let Some((limit, _)) = first.strip_prefix("[<=").and_then(|rest| rest.split_once(']')) else { return Some(first) };
    if number.parse::<u64>().ok()? <= limit.parse::<u64>().ok()? { Some(first) } else { sections.next() }
}

/// None for a format with decimals, grouping, per cent, an exponent or a fraction.
fn tokens(section: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut letters = section.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '0' => tokens.push(Token::Zero),
            '#' => tokens.push(Token::Digit),
            '\\' => tokens.push(Token::Literal(letters.next()?)),
            '"' => tokens.extend(letters.by_ref().take_while(|letter| *letter != '"').map(Token::Literal)),
            // A colour, a locale or a condition.
            '[' => drop(letters.find(|letter| *letter == ']')?),
            // Padding as wide as the next letter.
            '_' | '*' => drop(letters.next()),
            ' ' | '-' | '+' | '(' | ')' | '$' => tokens.push(Token::Literal(letter)),
            _ => return None,
        }
    }
    Some(tokens)
}

/// Fills the places from the right. The first place takes all digits that are left.
fn fill(tokens: &[Token], number: &str) -> String {
    let mut places_left = tokens.iter().filter(|token| token.is_place()).count();
    let mut digits = number.chars().rev();
    let mut reversed = Vec::new();
    for token in tokens.iter().rev() {
        if let Token::Literal(letter) = token {
            reversed.push(*letter);
            continue;
        }
        // A zero further left makes every place show a digit.
        reversed.push(digits.next().unwrap_or('0'));
        places_left -= 1;
        if places_left == 0 {
            reversed.extend(digits.by_ref());
        }
    }
    reversed.into_iter().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::as_code;

    #[test]
    fn a_code_keeps_its_zeros_and_an_amount_stays_a_number() {
        let codes = [
            ("2035", "00000", "02035"),
            ("1234567", "000", "1234567"),
            ("2035", "00000;@", "02035"),
            ("20351234", r"00000\-0000", "02035-1234"),
            ("1001", r"000\ 00", "010 01"),
            ("123456789", r###"0#" "##" "##" "##" "##"###, "01 23 45 67 89"),
            ("205551234", r"\(000\)\ 000\-0000", "(020) 555-1234"),
            ("2035", r"[<=99999]00000;00000\-0000", "02035"),
            ("20351234", r"[<=99999]00000;00000\-0000", "02035-1234"),
            ("12", r#""ART-"00000"#, "ART-00012"),
            ("12", r#"[Blue]0\ "kg"_)"#, "12"),
        ];
        for (number, format, code) in codes {
            assert_eq!(as_code(number, format).as_deref(), Some(code), "{format}");
        }
        for format in ["General", "", "0.00", "#,##0", r"#\ ##0", "0%", "0E+00", "0 ?/?", "[0"] {
            assert_eq!(as_code("1234", format), None, "{format}");
        }
        assert_eq!([as_code("-1", "000"), as_code("1.5", "000")], [None, None]);
    }
}
