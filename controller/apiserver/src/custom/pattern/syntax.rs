//! Parses Go's regular expressions into the syntax tree of the crate `regex`, whose own dialect differs: there `\d` and
//! `\b` know all of Unicode, classes nest and have operators, and a brace is never a letter.

use crate::custom::budget::Budget;
use crate::limits::{PATTERN_DEPTH_MAX, PATTERN_REPEATS_MAX};
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Dot, Hir, HirKind, Look, Repetition};

type Result<T> = std::result::Result<T, String>;

/// The classes of ASCII, each with the first and last letters of its ranges.
const CLASSES: [(&str, &str); 17] = [
    ("d", "09"),
    ("s", "\t\n\x0c\r  "),
    ("w", "09AZ__az"),
    (":alnum", "09AZaz"),
    (":alpha", "AZaz"),
    (":ascii", "\0\x7f"),
    (":blank", "\t\t  "),
    (":cntrl", "\0\x1f\x7f\x7f"),
    (":digit", "09"),
    (":graph", "!~"),
    (":lower", "az"),
    (":print", " ~"),
    (":punct", "!/:@[`{~"),
    (":space", "\t\r  "),
    (":upper", "AZ"),
    (":word", "09AZ__az"),
    (":xdigit", "09AFaf"),
];

/// A part of a pattern.
pub(super) struct Part {
    pub(super) tree: Hir,
    /// Its letters, classes and operators, with counted repetitions written out.
    pub(super) size: u64,
    /// How often counted repetitions copy its innermost part.
    copies: u32,
}

impl Part {
    fn new(tree: Hir) -> Self {
        Self { tree, size: 1, copies: 1 }
    }

    fn joined(parts: Vec<Self>, join: fn(Vec<Hir>) -> Hir) -> Self {
        let size = parts.iter().map(|part| part.size).sum::<u64>().max(1);
        let copies = parts.iter().map(|part| part.copies).max().unwrap_or(1);
        Self { tree: join(parts.into_iter().map(|part| part.tree).collect()), size, copies }
    }
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multiline: bool,
    dot_matches_newline: bool,
    is_lazy: bool,
}

struct Parser<'a> {
    whole: &'a str,
    rest: &'a str,
    flags: Flags,
    budget: &'a mut Budget,
}

/// Parses a pattern.
///
/// - Errors: Go refuses it; the message is Go's.
pub(super) fn parse(text: &str, budget: &mut Budget) -> Result<Part> {
    let mut parser = Parser { whole: text, rest: text, flags: Flags::default(), budget };
    let part = parser.alternatives(0)?;
    if parser.rest.is_empty() { Ok(part) } else { Err(format!("unexpected ): `{text}`")) }
}

impl<'a> Parser<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn next(&mut self) -> Option<char> {
        let letter = self.rest.chars().next()?;
        self.rest = &self.rest[letter.len_utf8()..];
        Some(letter)
    }

    /// Takes the text before a mark, and the mark.
    fn until(&mut self, mark: &str) -> Option<&'a str> {
        let before;
        (before, self.rest) = self.rest.split_once(mark)?;
        Some(before)
    }

    /// An error that quotes what was read since `from` was the rest.
    fn error(&self, what: &str, from: &str) -> String {
        format!("{what}: `{}`", &from[..from.len() - self.rest.len()])
    }

    /// Reads up to a closing parenthesis, or to the end.
    fn alternatives(&mut self, depth: usize) -> Result<Part> {
        if depth > PATTERN_DEPTH_MAX {
            return Err(format!("expression nests too deeply: it may have {PATTERN_DEPTH_MAX} levels at most"));
        }
        let (mut branches, mut parts, mut last_repetition) = (Vec::new(), Vec::<Part>::new(), None);
        // Only a repetition of a repetition, with flags between them, deepens the tree without a group.
        let mut stacked = 0;
        while !self.rest.is_empty() && !self.rest.starts_with(')') {
            let (from, count) = (self.rest, parts.len());
            if let Some((min, max)) = self.counts()? {
                let greedy = self.eat("?") == self.flags.is_lazy;
                stacked += 1;
                if last_repetition.is_some() || depth + stacked > PATTERN_DEPTH_MAX {
                    return Err(self.error("invalid nested repetition operator", last_repetition.unwrap_or(from)));
                }
                let part = parts.pop().ok_or_else(|| self.error("missing argument to repetition operator", from))?;
                let times = max.unwrap_or(min.max(1));
                let (size, copies) = ((part.size + 1) * u64::from(times), part.copies * times);
                if copies > PATTERN_REPEATS_MAX {
                    return Err(self.error("invalid repeat count", from));
                }
                let tree = Hir::repetition(Repetition { min, max, greedy, sub: Box::new(part.tree) });
                parts.push(Part { tree, size, copies: copies.max(1) });
                last_repetition = Some(from);
                continue;
            }
            if self.eat("|") {
                branches.push(Part::joined(std::mem::take(&mut parts), Hir::concat));
            } else if self.eat("(") {
                parts.extend(self.group(from, depth)?);
            } else if self.eat(r"\Q") {
                for letter in self.until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest)).chars() {
                    parts.push(Part::new(self.letter(letter.into())?));
                }
            } else {
                parts.push(Part::new(self.atom()?));
            }
            (last_repetition, stacked) = (None, if parts.len() == count { stacked } else { 0 });
        }
        branches.push(Part::joined(parts, Hir::concat));
        let part = Part::joined(branches, Hir::alternation);
        self.budget.spend(part.size / 4).map(|()| part)
    }

    /// Reads a repetition's operator. A brace that begins none is a letter.
    fn counts(&mut self) -> Result<Option<(u32, Option<u32>)>> {
        for (operator, min, max) in [("*", 0, None), ("+", 1, None), ("?", 0, Some(1))] {
            if self.eat(operator) {
                return Ok(Some((min, max)));
            }
        }
        let number = |text: &str| {
            let is_number = text == "0" || !text.is_empty() && !text.starts_with('0') && !text.contains(',');
            is_number.then(|| text.parse().unwrap_or(u32::MAX))
        };
        let braced = |text: &'a str| {
            let text = text.strip_prefix('{')?;
            let (inner, rest) = text.split_at(text.find(|at: char| !at.is_ascii_digit() && at != ',')?);
            let (min, max) = inner.split_once(',').unwrap_or((inner, inner));
            Some((number(min)?, if max.is_empty() { None } else { Some(number(max)?) }, rest.strip_prefix('}')?))
        };
        let from = self.rest;
        let Some((min, max, rest)) = braced(from) else { return Ok(None) };
        self.rest = rest;
        if !(min..=PATTERN_REPEATS_MAX).contains(&max.unwrap_or(min)) {
            return Err(self.error("invalid repeat count", from));
        }
        Ok(Some((min, max)))
    }

    /// Reads what follows an opening parenthesis; `None` if it only sets flags.
    fn group(&mut self, from: &str, depth: usize) -> Result<Option<Part>> {
        let outer = self.flags;
        if self.eat("?P<") || self.eat("?<") {
            let name = self.until(">").ok_or_else(|| format!("invalid named capture: `{from}`"))?;
            if name.is_empty() || !name.bytes().all(|at| at.is_ascii_alphanumeric() || at == b'_') {
                return Err(self.error("invalid named capture", from));
            }
        } else if self.eat("?") {
            let (mut is_on, mut lacks_flag) = (true, false);
            loop {
                match self.next() {
                    Some('i') => self.flags.ignores_case = is_on,
                    Some('m') => self.flags.is_multiline = is_on,
                    Some('s') => self.flags.dot_matches_newline = is_on,
                    Some('U') => self.flags.is_lazy = is_on,
                    Some('-') if is_on => {
                        (is_on, lacks_flag) = (false, true);
                        continue;
                    }
                    Some(':') if !lacks_flag => break,
                    Some(')') if !lacks_flag => return Ok(None),
                    _ => return Err(self.error("invalid or unsupported Perl syntax", from)),
                }
                lacks_flag = false;
            }
        }
        let part = self.alternatives(depth + 1)?;
        self.flags = outer;
        if self.eat(")") { Ok(Some(part)) } else { Err(format!("missing closing ): `{}`", self.whole)) }
    }

    fn atom(&mut self) -> Result<Hir> {
        let (start, end) =
            if self.flags.is_multiline { (Look::StartLF, Look::EndLF) } else { (Look::Start, Look::End) };
        let anchors = [
            ("^", start),
            ("$", end),
            (r"\A", Look::Start),
            (r"\z", Look::End),
            (r"\b", Look::WordAscii),
            (r"\B", Look::WordAsciiNegate),
        ];
        if let Some((_, anchor)) = anchors.into_iter().find(|(text, _)| self.eat(text)) {
            return Ok(Hir::look(anchor));
        }
        if self.eat(".") {
            return Ok(Hir::dot(if self.flags.dot_matches_newline { Dot::AnyChar } else { Dot::AnyCharExceptLF }));
        }
        match if self.rest.starts_with('[') { Some(self.bracketed()?) } else { self.escaped_class()? } {
            Some(class) => Ok(Hir::class(Class::Unicode(class))),
            None => self.code().and_then(|code| self.letter(code)),
        }
    }

    fn letter(&mut self, code: u32) -> Result<Hir> {
        Ok(Hir::class(Class::Unicode(self.class(range(code, code), false)?)))
    }

    fn class(&mut self, ranges: impl IntoIterator<Item = ClassUnicodeRange>, is_negated: bool) -> Result<ClassUnicode> {
        let mut class = ClassUnicode::new(ranges);
        self.budget.spend(class.ranges().len() as u64)?;
        if self.flags.ignores_case {
            self.budget.spend(class.iter().map(|range| range.len() as u64).sum::<u64>() / 4)?;
            class.case_fold_simple();
        }
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    fn bracketed(&mut self) -> Result<ClassUnicode> {
        let (start, mut letters, mut classes) = (self.rest, Vec::new(), Vec::new());
        self.eat("[");
        let is_negated = self.eat("^");
        let first = self.rest;
        while self.rest.len() == first.len() || !self.eat("]") {
            let from = self.rest;
            if from.is_empty() {
                return Err(format!("missing closing ]: `{start}`"));
            }
            if from.starts_with("[:") {
                self.budget.spend_bytes(from.len())?;
            }
            if let Some((name, rest)) = from.strip_prefix("[:").and_then(|rest| rest.split_once(":]")) {
                self.rest = rest;
                let ranges = ascii(&format!(":{}", name.strip_prefix('^').unwrap_or(name)));
                let ranges = ranges.ok_or_else(|| self.error("invalid character class range", from))?;
                classes.extend(self.class(ranges, name.starts_with('^'))?.iter());
            } else if let Some(class) = self.escaped_class()? {
                classes.extend(class.iter());
            } else {
                let low = self.code()?;
                let is_range = self.rest.len() > 1 && !self.rest.starts_with("-]") && self.eat("-");
                let high = if is_range { self.code()? } else { low };
                if high < low {
                    return Err(self.error("invalid character class range", from));
                }
                letters.extend(range(low, high));
            }
        }
        let mut class = self.class(letters, false)?;
        class.union(&ClassUnicode::new(classes));
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    /// Reads a class such as `\d`, `\pL` or `\P{Greek}`, if one follows.
    fn escaped_class(&mut self) -> Result<Option<ClassUnicode>> {
        let from = self.rest;
        let kind = from.strip_prefix('\\').and_then(|rest| rest.chars().next());
        let Some(kind) = kind.filter(|kind| "dDsSwWpP".contains(*kind)) else { return Ok(None) };
        self.rest = &from[2..];
        if let Some(ranges) = ascii(&kind.to_lowercase().to_string()) {
            return self.class(ranges, kind.is_uppercase()).map(Some);
        }
        self.budget.spend(100)?;
        let name = if self.eat("{") { self.until("}").map(str::to_owned) } else { self.next().map(String::from) };
        let name = name.ok_or_else(|| format!("invalid character class range: `{from}`"))?;
        let ranges = unicode(name.strip_prefix('^').unwrap_or(&name));
        let ranges = ranges.ok_or_else(|| self.error("invalid character class range", from))?;
        self.class(ranges, kind.is_uppercase() != name.starts_with('^')).map(Some)
    }

    /// Reads a letter, which may be escaped, and returns its code point.
    fn code(&mut self) -> Result<u32> {
        let from = self.rest;
        if !self.eat("\\") {
            return Ok(self.next().map_or(0, u32::from));
        }
        let is_octal = |at: char| at.is_digit(8);
        let hexadecimal = |text: &str| u32::from_str_radix(text, 16).ok().filter(|_| !text.starts_with('+'));
        let code = match self.next().ok_or("trailing backslash at end of expression: ``")? {
            // One digit other than 0 would be a backreference.
            first @ '0'..='7' if first == '0' || self.rest.starts_with(is_octal) => {
                let digits = from[1..].chars().take(3).take_while(|at| is_octal(*at)).count();
                self.rest = &from[1 + digits..];
                u32::from_str_radix(&from[1..=digits], 8).ok()
            }
            'x' if self.eat("{") => self.until("}").and_then(hexadecimal).filter(|code| *code <= char::MAX.into()),
            'x' => self.next().zip(self.next()).and_then(|(high, low)| hexadecimal(&format!("{high}{low}"))),
            letter if letter.is_ascii() && !letter.is_ascii_alphanumeric() => Some(letter.into()),
            letter => "afnrtv".find(letter).map(|at| b"\x07\x0c\n\r\t\x0b"[at].into()),
        };
        code.ok_or_else(|| self.error("invalid escape sequence", from))
    }
}

/// The letters from one code point to another. Go allows surrogates, which no text has.
fn range(low: u32, high: u32) -> Option<ClassUnicodeRange> {
    let (low, high) = (char::from_u32(low).unwrap_or('\u{e000}'), char::from_u32(high).unwrap_or('\u{d7ff}'));
    (low <= high).then(|| ClassUnicodeRange::new(low, high))
}

fn ascii(name: &str) -> Option<Vec<ClassUnicodeRange>> {
    let (_, ends) = CLASSES.iter().find(|(known, _)| *known == name)?;
    Some(ends.as_bytes().chunks(2).map(|ends| ClassUnicodeRange::new(ends[0].into(), ends[1].into())).collect())
}

/// A general category or a script. Go knows no other properties.
fn unicode(name: &str) -> Option<Vec<ClassUnicodeRange>> {
    if name.starts_with("Is") || !name.bytes().all(|at| at.is_ascii_alphabetic() || b"_- ".contains(&at)) {
        return None;
    }
    let property = |kind| regex_syntax::parse(&format!(r"\p{{{kind}={name}}}")).ok();
    match property("gc").or_else(|| property("sc")).map(Hir::into_kind) {
        Some(HirKind::Class(Class::Unicode(class))) => Some(class.ranges().to_vec()),
        Some(HirKind::Literal(one)) => {
            Some(String::from_utf8_lossy(&one.0).chars().map(|at| ClassUnicodeRange::new(at, at)).collect())
        }
        _ => (name == "Cs").then(Vec::new),
    }
}
