//! Estimates the size of a regular expression. Matching takes at most that many steps for each byte.

/// What a Unicode property counts, whose automaton is large.
const PROPERTY_SIZE: u64 = 20;

/// The number of characters and classes in `pattern`, with counted repetitions written out. The
/// compiler reports invalid syntax.
pub(super) fn size(pattern: &str) -> u64 {
    // The sizes of the enclosing groups so far, of this one, and of its last item.
    let (mut outer, mut total, mut last) = (Vec::new(), 0_u64, 0_u64);
    let mut rest = pattern.as_bytes();
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match byte {
            b'(' => {
                outer.push(total);
                (total, last) = (0, 0);
                continue;
            }
            b')' => (last, total) = (total.saturating_add(1), outer.pop().unwrap_or(0)),
            b'{' => {
                let end = rest.iter().position(|it| !b"0123456789, ".contains(it));
                let (counts, tail) = rest.split_at(end.unwrap_or(rest.len()));
                rest = tail.strip_prefix(b"}").unwrap_or(tail);
                total = total.saturating_sub(last);
                last = last.saturating_mul(highest_count(counts));
            }
            // A count may follow these, and repeats the same item.
            b'*' | b'+' | b'?' => continue,
            b'[' => last = class(&mut rest),
            b'\\' => last = escape(&mut rest),
            _ => last = 1,
        }
        total = total.saturating_add(last);
    }
    outer.into_iter().fold(total, u64::saturating_add)
}

fn highest_count(counts: &[u8]) -> u64 {
    let number = |digits: &[u8]| {
        let digits = digits.iter().filter(|it| it.is_ascii_digit());
        digits.fold(0_u64, |sum, it| sum.saturating_mul(10).saturating_add((it - b'0').into()))
    };
    counts.split(|&it| it == b',').map(number).max().unwrap_or(0).max(1)
}

/// Consumes a class after its opening bracket.
fn class(rest: &mut &[u8]) -> u64 {
    let mut size = 1;
    while let Some((&byte, tail)) = rest.split_first() {
        *rest = tail;
        match byte {
            b']' => break,
            b'\\' => size = size.max(escape(rest)),
            _ => {}
        }
    }
    size
}

/// Consumes an escape after its backslash.
fn escape(rest: &mut &[u8]) -> u64 {
    let Some((&letter, tail)) = rest.split_first() else { return 1 };
    *rest = tail;
    if b"pPux".contains(&letter) && rest.starts_with(b"{") {
        let end = rest.iter().position(|&it| it == b'}');
        *rest = &rest[end.map_or(rest.len(), |end| end + 1)..];
    }
    if b"pP".contains(&letter) { PROPERTY_SIZE } else { 1 }
}

#[cfg(test)]
mod tests {
    #[test]
    fn patterns_count_with_their_repetitions() {
        for (text, size) in [
            ("abc", 3),
            ("[a-z\\]{]{2,8}x", 9),
            ("(ab){3}", 9),
            ("(a{10}){10}", 110),
            ("a{10}{10}", 100),
            ("\\p{L}{2}\\{9}", 43),
            ("(a{99999999999999999999}){9}", u64::MAX),
        ] {
            assert_eq!(super::size(text), size, "{text}");
        }
    }
}
