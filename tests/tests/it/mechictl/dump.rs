//! Prints a protobuf message without its schema, with masked ids.

use prost::encoding::decode_varint;
use std::fmt::Write;

/// Larger varints are ids.
const NUMBER_MAX: u64 = 1 << 32;

/// The fields of a message, nested ones indented; `None` if the bytes are not a message.
pub(super) fn dump(bytes: &[u8]) -> Option<String> {
    let text = fields(bytes)?;
    // A header: two ids, a revision perhaps, and the term.
    let is_header = text.starts_with("1: NUMBER\n2: NUMBER\n");
    let line =
        |line: &str| if is_header && line.starts_with("4: ") { "4: TERM\n".to_owned() } else { format!("{line}\n") };
    Some(text.lines().map(line).collect())
}

fn fields(mut bytes: &[u8]) -> Option<String> {
    let mut out = String::new();
    while !bytes.is_empty() {
        let tag = decode_varint(&mut bytes).ok()?;
        let field = tag >> 3;
        match tag & 7 {
            0 => {
                let number = decode_varint(&mut bytes).ok()?;
                let text = if number > NUMBER_MAX { "NUMBER".to_owned() } else { number.to_string() };
                writeln!(out, "{field}: {text}").expect("a string takes all writes");
            }
            2 => {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                let (inner, rest) = bytes.split_at_checked(length)?;
                bytes = rest;
                match dump(inner).filter(|_| !inner.is_empty()) {
                    Some(nested) => {
                        let nested = nested.replace('\n', "\n  ");
                        writeln!(out, "{field}:\n  {}", nested.trim_end()).expect("a string takes all writes");
                    }
                    None => writeln!(out, "{field}: {:?}", String::from_utf8_lossy(inner))
                        .expect("a string takes all writes"),
                }
            }
            _ => return None,
        }
    }
    Some(out)
}
