//! Finds the string literal from which the app's JavaScript code built an error message. The result
//! is a template such as `meter [withheld] has no tariff`. It contains only text from the code, and
//! no runtime data.

use super::WITHHELD;

/// How far to search backwards from a stack frame's position for the start of the `throw`
/// statement. The search is needed because the frame points at the last argument in that statement.
const STATEMENT_BYTES_MAX: usize = 400;

/// Finds the statement that creates an error just before the byte `offset` in `code`. Returns the
/// statement's message literal, with a placeholder for each variable part. Returns `None` if there
/// is no literal, or if it does not match `message`.
pub(super) fn find_template_near(code: &str, offset: usize, message: &str) -> Option<String> {
    let search_start = code.ceil_char_boundary(offset.saturating_sub(STATEMENT_BYTES_MAX));
    let preceding_code = code.get(search_start..code.floor_char_boundary(offset))?;
    let statement = code.get(
        search_start
            + preceding_code
                .rfind("throw ")
                .max(preceding_code.rfind("Error("))?..,
    )?;

    let (_callee, arguments) = statement.split_once('(')?;
    let parts = constant_parts(arguments.trim_start())?;
    (parts.iter().any(|part| !part.is_empty()) && matches_parts(message, &parts))
        .then(|| parts.join(WITHHELD))
}

/// Splits the string literal at the start of `code` at each runtime value, and returns the constant
/// parts. For example, `'id ' + id` yields `["id ", ""]`: the text before and after the value of
/// `id`.
fn constant_parts(code: &str) -> Option<Vec<String>> {
    let mut chars = code.chars();
    let quote = chars.next().filter(|quote| "\"'`".contains(*quote))?;

    let mut parts = vec![String::new()];
    loop {
        match chars.next()? {
            next_char if next_char == quote => break,
            '\\' => match chars.next()? {
                literal_char if literal_char.is_ascii_punctuation() => {
                    parts.last_mut()?.push(literal_char)
                }
                // Escapes such as `\u00e4` are not decoded. Treat the rest of the literal as a
                // variable part.
                _ => return Some([parts, vec![String::new()]].concat()),
            },
            '$' if quote == '`' && chars.as_str().starts_with('{') => {
                let mut brace_depth = 0;
                chars.find(|char| {
                    brace_depth += i32::from(*char == '{') - i32::from(*char == '}');
                    brace_depth == 0
                })?;
                parts.push(String::new());
            }
            literal_char => parts.last_mut()?.push(literal_char),
        }
    }

    if chars.as_str().trim_start().starts_with('+') {
        parts.push(String::new());
    }
    Some(parts)
}

/// Whether `message` begins with the first part and contains the other parts in order.
fn matches_parts(message: &str, parts: &[String]) -> bool {
    let Some((first_part, later_parts)) = parts.split_first() else {
        return false;
    };
    let text_after_first_part = message.strip_prefix(first_part.as_str());
    text_after_first_part
        .and_then(|rest| {
            later_parts
                .iter()
                .try_fold(rest, |rest, part| Some(rest.split_once(part.as_str())?.1))
        })
        .is_some()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_constant_parts_of_the_thrown_literal_are_reported() {
        for (statement, message, expected) in [
            (
                "throw new Error(`meter ${id} has no tariff`)",
                "meter 4711 has no tariff",
                Some("meter [withheld] has no tariff"),
            ),
            (
                "throw new Refusal(\n `${f({ id })} is too old`)",
                "4711 is too old",
                Some("[withheld] is too old"),
            ),
            (
                "reject(RangeError('can\\'t read ' + id))",
                "can't read 4711",
                Some("can't read [withheld]"),
            ),
            (
                "throw Error('zä\\u00e4' + id)",
                "zää4711",
                Some("zä[withheld]"),
            ),
            ("throw new Error(`${id}`)", "4711", None),
            ("throw new Error(id)", "other 4711", None),
            ("throw new Error(`meter ${id}`)", "4711", None),
        ] {
            let code = format!("if (a) throw new Error('other ' + id); {statement}");
            assert_eq!(
                super::find_template_near(&code, code.rfind("id").unwrap(), message).as_deref(),
                expected,
                "{statement}"
            );
        }
    }
}
