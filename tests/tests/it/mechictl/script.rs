//! Parses the script: its calls with arguments, variables and input, and the listed differences.

use std::ffi::OsString;

/// One call.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Call {
    pub(super) name: String,
    /// Why mechictl differs from etcdctl here, if it does.
    pub(super) differs: Option<String>,
    pub(super) variables: Vec<(String, OsString)>,
    pub(super) words: Vec<Vec<u8>>,
    pub(super) input: Vec<u8>,
    /// The number of output lines after which it is ended.
    pub(super) lines: Option<usize>,
}

/// Parses a script; the script's first lines describe its syntax.
pub(super) fn parse(text: &str) -> Vec<Call> {
    let mut calls: Vec<Call> = Vec::new();
    let mut differs = None;
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(why) = line.strip_prefix("%tool ") {
            differs = Some(why.to_owned());
            continue;
        }
        let (name, rest) = line.split_once(':').unwrap_or_else(|| panic!("a call has a name: {line}"));
        assert!(calls.iter().all(|call| call.name != name), "{name} is there twice");
        let mut call = Call { name: name.to_owned(), differs: differs.take(), ..Call::default() };
        let mut words = split(rest).into_iter().peekable();
        while let Some((word, is_quoted)) = words.next() {
            let text = String::from_utf8_lossy(&word).into_owned();
            match text.as_str() {
                "<" if !is_quoted => call.input = words.next().expect("an input follows").0,
                "~" if !is_quoted => {
                    let count = words.next().expect("a count follows").0;
                    call.lines = String::from_utf8_lossy(&count).parse().ok();
                }
                _ if call.words.is_empty() && text.starts_with("ETCDCTL_") => {
                    let (name, value) = text.split_once('=').expect("a variable has a value");
                    call.variables.push((name.to_owned(), value.into()));
                }
                _ => call.words.push(word),
            }
        }
        calls.push(call);
    }
    calls
}

/// The arguments, and whether each was quoted.
fn split(line: &str) -> Vec<(Vec<u8>, bool)> {
    let mut words = Vec::new();
    let mut bytes = line.bytes().peekable();
    while let Some(first) = bytes.find(|&byte| byte != b' ') {
        let mut word = Vec::new();
        match first {
            b'\'' => word.extend(bytes.by_ref().take_while(|&byte| byte != b'\'')),
            b'"' => loop {
                match bytes.next().expect("a quote is closed") {
                    b'"' => break,
                    b'\\' => word.push(match bytes.next().expect("an escape follows") {
                        b'n' => b'\n',
                        b't' => b'\t',
                        b'x' => {
                            let digits = [bytes.next(), bytes.next()].map(|digit| digit.expect("two digits follow"));
                            let digits = std::str::from_utf8(&digits).expect("digits are text");
                            u8::from_str_radix(digits, 16).expect("two hexadecimal digits")
                        }
                        other => other,
                    }),
                    byte => word.push(byte),
                }
            },
            byte => {
                word.push(byte);
                while let Some(byte) = bytes.next_if(|&byte| byte != b' ') {
                    word.push(byte);
                }
            }
        }
        words.push((word, matches!(first, b'\'' | b'"')));
    }
    words
}

#[test]
fn a_script_line_is_parsed() {
    let calls = parse("# nothing\n%tool because\na.b: ETCDCTL_X=1 get \"q\\x41\\n\" '' < \"in\" ~ 3\nc:\n");
    assert_eq!(calls[0].differs, Some("because".to_owned()));
    assert_eq!(calls[0].variables, [("ETCDCTL_X".to_owned(), "1".into())]);
    assert_eq!(calls[0].words, [b"get".to_vec(), b"qA\n".to_vec(), Vec::new()]);
    assert_eq!((calls[0].input.as_slice(), calls[0].lines), (&b"in"[..], Some(3)));
    assert_eq!(calls[1], Call { name: "c".to_owned(), ..Call::default() });
}
