//! Applies spreadsheet number formats such as `00000` or `00000\-0000`, which display an integer as
//! a code (a postal code or an article number). A workbook stores a code as a plain number, so its
//! leading zeros exist only in the format.

/// The longest number format that spreadsheets allow.
const FORMAT_BYTES_MAX: usize = 255;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    /// The placeholder `0`: shows a digit, or a zero if the number has no digit there.
    DigitOrZero,
    /// The placeholder `#`: shows a digit, or nothing if the number has no digit there.
    OptionalDigit,
    Literal(char),
}

impl Token {
    fn is_placeholder(self) -> bool {
        matches!(self, Self::DigitOrZero | Self::OptionalDigit)
    }
}

/// Formats `number` as its cell displays it, but without a unit or currency. Returns `None` unless
/// the cell shows a code, which requires that:
///
/// - `number` is a non-negative integer;
/// - the format's first placeholder is `0`;
/// - the format has no decimals or thousands separators.
pub fn format_as_code(number: &str, format: &str) -> Option<String> {
    if format.len() > FORMAT_BYTES_MAX
        || !format.contains('0')
        || !number.bytes().all(|byte| byte.is_ascii_digit())
    {
        return None;
    }

    let tokens = tokenize(applicable_section(format, number)?)?;
    let first_placeholder = tokens.iter().position(|token| token.is_placeholder())?;
    let last_placeholder = tokens.iter().rposition(|token| token.is_placeholder())?;
    let placeholder_span = tokens.get(first_placeholder..=last_placeholder)?;
    // A format that begins with `#`, such as `# ##0`, groups the thousands of an amount, and is not
    // a code.
    if placeholder_span.first() != Some(&Token::DigitOrZero) {
        return None;
    }

    // Keep the format's literal characters if one lies between placeholders (`02035-1234`), or if
    // an alphanumeric prefix precedes several placeholders (`ART-00012`). In all other cases the
    // literals are a unit or a currency, and are dropped.
    let has_text_prefix = tokens
        .iter()
        .take(first_placeholder)
        .any(|token| matches!(token, Token::Literal(character) if character.is_alphanumeric()));
    let keeps_literals = !placeholder_span.iter().all(|token| token.is_placeholder())
        || has_text_prefix && placeholder_span.len() > 1;
    Some(
        fill_placeholders(
            if keeps_literals {
                &tokens
            } else {
                placeholder_span
            },
            number,
        )
        .trim()
        .to_owned(),
    )
}

/// Returns the section of `format` that applies to `number`. Sections are separated by `;`. The
/// first section applies, unless it has a condition `[<=LIMIT]` and `number` exceeds the limit.
/// Then the second applies.
fn applicable_section<'f>(format: &'f str, number: &str) -> Option<&'f str> {
    let mut sections = format.split(';');
    let first_section = sections.next()?;
    let Some((limit, _)) = first_section
        .strip_prefix("[<=")
        .and_then(|rest| rest.split_once(']'))
    else {
        return Some(first_section);
    };
    if number.parse::<u64>().ok()? <= limit.parse::<u64>().ok()? {
        Some(first_section)
    } else {
        sections.next()
    }
}

/// Parses a section of a format. `None` if it has decimals, grouping, a percentage, an exponent or
/// a fraction.
fn tokenize(format_section: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut characters = format_section.chars();
    while let Some(character) = characters.next() {
        match character {
            '0' => tokens.push(Token::DigitOrZero),
            '#' => tokens.push(Token::OptionalDigit),
            '\\' => tokens.push(Token::Literal(characters.next()?)),
            '"' => tokens.extend(
                characters
                    .by_ref()
                    .take_while(|character| *character != '"')
                    .map(Token::Literal),
            ),
            // Skip a colour, a locale or a condition.
            '[' => drop(characters.find(|character| *character == ']')?),
            // Skip a padding directive and its argument, which is the next character.
            '_' | '*' => drop(characters.next()),
            ' ' | '-' | '+' | '(' | ')' | '$' => tokens.push(Token::Literal(character)),
            _ => return None,
        }
    }
    Some(tokens)
}

/// Fills the placeholders with digits from the right. The leftmost placeholder takes all remaining
/// digits.
fn fill_placeholders(tokens: &[Token], number: &str) -> String {
    let mut placeholders_left = tokens.iter().filter(|token| token.is_placeholder()).count();
    let mut digits = number.chars().rev();
    let mut reversed_chars = Vec::new();
    for token in tokens.iter().rev() {
        if let Token::Literal(character) = token {
            reversed_chars.push(*character);
            continue;
        }
        // Pad with a zero, even for `#`. The leftmost placeholder is always `0` and shows a digit,
        // so every position to its right must show a digit too.
        reversed_chars.push(digits.next().unwrap_or('0'));
        placeholders_left -= 1;
        if placeholders_left == 0 {
            reversed_chars.extend(digits.by_ref());
        }
    }
    reversed_chars.into_iter().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::format_as_code;

    #[test]
    fn code_formats_are_applied_and_amount_formats_are_ignored() {
        let cases = [
            ("2035", "00000", "02035"),
            ("1234567", "000", "1234567"),
            ("2035", "00000;@", "02035"),
            ("20351234", r"00000\-0000", "02035-1234"),
            ("1001", r"000\ 00", "010 01"),
            (
                "123456789",
                r###"0#" "##" "##" "##" "##"###,
                "01 23 45 67 89",
            ),
            ("205551234", r"\(000\)\ 000\-0000", "(020) 555-1234"),
            ("2035", r"[<=99999]00000;00000\-0000", "02035"),
            ("20351234", r"[<=99999]00000;00000\-0000", "02035-1234"),
            ("12", r#""ART-"00000"#, "ART-00012"),
            ("12", r#"[Blue]0\ "kg"_)"#, "12"),
        ];
        for (number, format, code) in cases {
            assert_eq!(
                format_as_code(number, format).as_deref(),
                Some(code),
                "{format}"
            );
        }
        for format in [
            "General", "", "0.00", "#,##0", r"#\ ##0", "0%", "0E+00", "0 ?/?", "[0",
        ] {
            assert_eq!(format_as_code("1234", format), None, "{format}");
        }
        assert_eq!(
            [format_as_code("-1", "000"), format_as_code("1.5", "000")],
            [None, None]
        );
    }
}
