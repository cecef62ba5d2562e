//! Parses Go's regular expressions into the syntax tree of the crate `regex`. We cannot use the crate's parser, because
//! its dialect differs: its `\d` and `\b` are Unicode-aware, its classes can nest and have operators, and it never
//! treats a brace as a literal.
//!
//! The parser descends recursively. It bounds the depth of groups and the product of nested repetition counts, and pays
//! for large classes from a budget, so a short pattern cannot yield a huge tree unnoticed.

use crate::custom::budget::Budget;
use crate::limits::{PATTERN_DEPTH_MAX, PATTERN_REPEATS_MAX};
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Dot, Hir, HirKind, Literal, Look, Repetition};

type Result<T> = std::result::Result<T, String>;

/// The cost of looking a class up in the tables of Unicode.
const UNICODE_CLASS_COST: u64 = 100;

/// The ASCII classes by name: `d` stands for `\d`, and `:alpha` for `[:alpha:]`. The second string lists the ranges as
/// pairs of characters, so `09AZ` means `0-9A-Z`.
const ASCII_CLASSES: [(&str, &str); 17] = [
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
    /// The number of its characters, classes and operators, with counted repetitions written out.
    pub(super) size: u64,
    /// The largest product of nested repetition counts within the part: 6 for `(a{2}){3}`.
    copies: u32,
}

impl Part {
    fn new(tree: Hir) -> Self {
        Self { tree, size: 1, copies: 1 }
    }

    /// Joins parts with [`Hir::concat`] or [`Hir::alternation`].
    fn joined(parts: Vec<Self>, join: fn(Vec<Hir>) -> Hir) -> Self {
        let size = parts.iter().map(|part| part.size).sum::<u64>().max(1);
        let copies = parts.iter().map(|part| part.copies).max().unwrap_or(1);
        Self { tree: join(parts.into_iter().map(|part| part.tree).collect()), size, copies }
    }

    /// Repeats the part. Returns `None` if nested repetitions would then make too many copies.
    fn repeated(self, counts: Counts, is_lazy: bool) -> Option<Self> {
        let Counts { min, max } = counts;
        let times = max.unwrap_or(min.max(1));
        let copies = self.copies * times;
        if copies > PATTERN_REPEATS_MAX {
            return None;
        }

        let size = (self.size + 1) * u64::from(times);
        let tree = Hir::repetition(Repetition { min, max, greedy: !is_lazy, sub: Box::new(self.tree) });
        Some(Self { tree, size, copies: copies.max(1) })
    }
}

/// The minimum and maximum count of a repetition.
#[derive(Clone, Copy)]
struct Counts {
    min: u32,
    /// `None` if there is no limit.
    max: Option<u32>,
}

/// The flags `i`, `m`, `s` and `U`.
#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multiline: bool,
    dot_matches_newline: bool,
    is_lazy: bool,
}

/// What follows the flags after `(?`.
#[derive(PartialEq, Eq)]
enum FlagsEnd {
    /// A colon: the flags hold within the group that it opens.
    Group,
    /// The closing parenthesis: the flags hold for the rest of the enclosing group.
    Closed,
}

/// The parser's state. In its methods, the parameter `start` is the value of `rest` at the beginning of the current
/// construct, which error messages quote.
struct Parser<'a> {
    whole: &'a str,
    /// The end of `whole` that is not read yet.
    rest: &'a str,
    flags: Flags,
    budget: &'a mut Budget,
}

/// Parses a pattern.
///
/// # Errors
///
/// Fails with Go's message if Go refuses the pattern. Also fails if it nests too deeply, or if the budget is spent.
pub(super) fn parse(text: &str, budget: &mut Budget) -> Result<Part> {
    let mut parser = Parser { whole: text, rest: text, flags: Flags::default(), budget };
    let part = parser.alternatives(0)?;

    if !parser.rest.is_empty() {
        return Err(format!("unexpected ): `{text}`"));
    }
    Ok(part)
}

impl<'a> Parser<'a> {
    /// Consumes `prefix` if the remaining input starts with it, and returns whether it did.
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    /// Reads up to and including a delimiter, and returns the text before it. Reads nothing if it is missing.
    fn until(&mut self, delimiter: &str) -> Option<&'a str> {
        let (before, after) = self.rest.split_once(delimiter)?;
        self.rest = after;
        Some(before)
    }

    /// Returns a message that quotes what was read since `start`.
    fn error(&self, what: &str, start: &str) -> String {
        format!("{what}: `{}`", &start[..start.len() - self.rest.len()])
    }

    /// Reads branches with `|` between them, up to a closing parenthesis or the end.
    fn alternatives(&mut self, depth: usize) -> Result<Part> {
        if depth > PATTERN_DEPTH_MAX {
            return Err(format!("expression nests too deeply: it may have {PATTERN_DEPTH_MAX} levels at most"));
        }

        let mut branches = vec![self.branch(depth)?];
        while self.eat("|") {
            branches.push(self.branch(depth)?);
        }

        let part = Part::joined(branches, Hir::alternation);
        self.budget.spend(part.size / 4)?;
        Ok(part)
    }

    /// Reads a sequence of parts, up to a `|`, a closing parenthesis or the end.
    fn branch(&mut self, depth: usize) -> Result<Part> {
        let mut parts = Vec::new();
        // The start of the previous token, if it was a repetition operator. Two operators in a row (`a**`) are an
        // error.
        let mut repetition_start = None;
        // The number of repetitions applied to the last part. Flags can separate them, as in `a*(?i)*`. Each adds a
        // level to the tree, so they count towards the depth limit.
        let mut repetition_count = 0;

        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            let start = self.rest;
            let Some(counts) = self.repetition_counts()? else {
                let part_count = parts.len();
                self.push_parts(&mut parts, depth)?;

                repetition_start = None;
                if parts.len() > part_count {
                    repetition_count = 0;
                }
                continue;
            };

            // A question mark after the operator inverts the flag `U`.
            let is_lazy = self.eat("?") != self.flags.is_lazy;
            repetition_count += 1;
            if repetition_start.is_some() || depth + repetition_count > PATTERN_DEPTH_MAX {
                return Err(self.error("invalid nested repetition operator", repetition_start.unwrap_or(start)));
            }
            repetition_start = Some(start);

            let part = parts.pop().ok_or_else(|| self.error("missing argument to repetition operator", start))?;
            parts.push(part.repeated(counts, is_lazy).ok_or_else(|| self.error("invalid repeat count", start))?);
        }
        Ok(Part::joined(parts, Hir::concat))
    }

    /// Reads a group, a quoted text or an atom, and appends its parts. `(?i)` and an empty `\Q\E` append nothing.
    fn push_parts(&mut self, parts: &mut Vec<Part>, depth: usize) -> Result<()> {
        let start = self.rest;
        if self.eat("(") {
            if let Some(group) = self.group(start, depth)? {
                parts.push(group);
            }
        } else if self.eat(r"\Q") {
            // Without `\E`, the quoted text is the rest of the pattern.
            let quoted = self.until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
            for character in quoted.chars() {
                parts.push(Part::new(self.literal(character.into())?));
            }
        } else {
            parts.push(Part::new(self.atom()?));
        }
        Ok(())
    }

    /// Reads a repetition operator, if one follows. A brace that does not start a count is a literal, and is left
    /// unread.
    fn repetition_counts(&mut self) -> Result<Option<Counts>> {
        for (operator, min, max) in [("*", 0, None), ("+", 1, None), ("?", 0, Some(1))] {
            if self.eat(operator) {
                return Ok(Some(Counts { min, max }));
            }
        }

        let start = self.rest;
        let Some((counts, rest)) = split_braced_counts(start) else { return Ok(None) };
        self.rest = rest;

        let largest = counts.max.unwrap_or(counts.min);
        if largest < counts.min || largest > PATTERN_REPEATS_MAX {
            return Err(self.error("invalid repeat count", start));
        }
        Ok(Some(counts))
    }

    /// Reads what follows an opening parenthesis; `None` if it only sets flags.
    fn group(&mut self, start: &str, depth: usize) -> Result<Option<Part>> {
        let outer_flags = self.flags;
        if self.eat("?P<") || self.eat("?<") {
            self.capture_name(start)?;
        } else if self.eat("?") && self.set_flags(start)? == FlagsEnd::Closed {
            return Ok(None);
        }

        let part = self.alternatives(depth + 1)?;
        self.flags = outer_flags;
        if !self.eat(")") {
            return Err(format!("missing closing ): `{}`", self.whole));
        }
        Ok(Some(part))
    }

    /// Reads and validates the name of a capture group. The name is discarded, since our searches return no captures.
    fn capture_name(&mut self, start: &str) -> Result<()> {
        let name = self.until(">").ok_or_else(|| format!("invalid named capture: `{start}`"))?;

        let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if name.is_empty() || !is_word {
            return Err(self.error("invalid named capture", start));
        }
        Ok(())
    }

    /// Reads and applies flags such as `im-s`. A dash switches off the flags after it, and must precede at least one.
    fn set_flags(&mut self, start: &str) -> Result<FlagsEnd> {
        let mut is_on = true;
        let mut is_after_dash = false;
        loop {
            let character = self.next();
            match character {
                Some('i') => self.flags.ignores_case = is_on,
                Some('m') => self.flags.is_multiline = is_on,
                Some('s') => self.flags.dot_matches_newline = is_on,
                Some('U') => self.flags.is_lazy = is_on,
                Some('-') if is_on => is_on = false,
                Some(':') if !is_after_dash => return Ok(FlagsEnd::Group),
                Some(')') if !is_after_dash => return Ok(FlagsEnd::Closed),
                _ => return Err(self.error("invalid or unsupported Perl syntax", start)),
            }
            is_after_dash = character == Some('-');
        }
    }

    /// Reads an anchor, a dot, a class or a single character.
    fn atom(&mut self) -> Result<Hir> {
        if let Some(anchor) = self.anchor() {
            return Ok(Hir::look(anchor));
        }
        if self.eat(".") {
            return Ok(Hir::dot(if self.flags.dot_matches_newline { Dot::AnyChar } else { Dot::AnyCharExceptLF }));
        }
        if self.rest.starts_with('[') {
            return Ok(Hir::class(Class::Unicode(self.bracketed_class()?)));
        }
        if let Some(class) = self.escaped_class()? {
            return Ok(Hir::class(Class::Unicode(class)));
        }

        let code_point = self.code_point()?;
        self.literal(code_point)
    }

    fn anchor(&mut self) -> Option<Look> {
        let is_multiline = self.flags.is_multiline;
        let anchors = [
            ("^", if is_multiline { Look::StartLF } else { Look::Start }),
            ("$", if is_multiline { Look::EndLF } else { Look::End }),
            (r"\A", Look::Start),
            (r"\z", Look::End),
            (r"\b", Look::WordAscii),
            (r"\B", Look::WordAsciiNegate),
        ];

        for (text, anchor) in anchors {
            if self.eat(text) {
                return Some(anchor);
            }
        }
        None
    }

    /// Returns the tree for one character. This is a class, because with the flag `i` it must match every letter case.
    fn literal(&mut self, code_point: u32) -> Result<Hir> {
        let class = self.class(range(code_point, code_point))?;
        Ok(Hir::class(Class::Unicode(class)))
    }

    /// Makes a class of ranges, and pays for it. Under the flag `i` it adds the other cases of each character.
    fn class(&mut self, ranges: impl IntoIterator<Item = ClassUnicodeRange>) -> Result<ClassUnicode> {
        let mut class = ClassUnicode::new(ranges);
        self.budget.spend(class.ranges().len() as u64)?;

        if self.flags.ignores_case {
            let character_count: u64 = class.iter().map(|range| range.len() as u64).sum();
            self.budget.spend(character_count / 4)?;
            class.case_fold_simple();
        }
        Ok(class)
    }

    /// Reads a class in brackets.
    fn bracketed_class(&mut self) -> Result<ClassUnicode> {
        let start = self.rest;
        self.eat("[");
        let is_negated = self.eat("^");

        // The ranges of inner classes are kept apart, because the flag `i` was already applied to them.
        let mut plain_ranges = Vec::new();
        let mut class_ranges: Vec<ClassUnicodeRange> = Vec::new();
        // The first item is read before any closing bracket, so a bracket in that place is a literal.
        loop {
            if self.rest.is_empty() {
                return Err(format!("missing closing ]: `{start}`"));
            }

            if let Some(class) = self.posix_class()? {
                class_ranges.extend(class.iter());
            } else if let Some(class) = self.escaped_class()? {
                class_ranges.extend(class.iter());
            } else if let Some(range) = self.character_range()? {
                plain_ranges.push(range);
            }

            if self.eat("]") {
                break;
            }
        }

        let mut class = self.class(plain_ranges)?;
        class.union(&ClassUnicode::new(class_ranges));
        Ok(negated_if(is_negated, class))
    }

    /// Reads a class such as `[:alpha:]` or `[:^alpha:]`, if one follows.
    fn posix_class(&mut self) -> Result<Option<ClassUnicode>> {
        let start = self.rest;
        let Some(inside) = start.strip_prefix("[:") else { return Ok(None) };

        // The search for `:]` may scan the rest of the pattern, so pay for that first.
        self.budget.spend_bytes(start.len())?;
        let Some((name, rest)) = inside.split_once(":]") else { return Ok(None) };
        self.rest = rest;

        let ranges = ascii_ranges(&format!(":{}", name.strip_prefix('^').unwrap_or(name)));
        let ranges = ranges.ok_or_else(|| self.error("invalid character class range", start))?;
        let class = self.class(ranges)?;
        Ok(Some(negated_if(name.starts_with('^'), class)))
    }

    /// Reads a character, or a range such as `a-z`, within brackets. Returns `None` if it has only surrogates.
    fn character_range(&mut self) -> Result<Option<ClassUnicodeRange>> {
        let start = self.rest;
        let low = self.code_point()?;

        // A dash before the closing bracket, or at the end of the pattern, is a literal.
        let may_be_range = self.rest.len() > 1 && !self.rest.starts_with("-]");
        let high = if may_be_range && self.eat("-") { self.code_point()? } else { low };
        if high < low {
            return Err(self.error("invalid character class range", start));
        }
        Ok(range(low, high))
    }

    /// Reads a class such as `\d`, `\pL` or `\P{Greek}`, if one follows. A capital letter negates it.
    fn escaped_class(&mut self) -> Result<Option<ClassUnicode>> {
        let start = self.rest;
        let letter = start.strip_prefix('\\').and_then(|rest| rest.chars().next());
        let Some(letter @ ('d' | 'D' | 's' | 'S' | 'w' | 'W' | 'p' | 'P')) = letter else { return Ok(None) };
        self.rest = &start[2..];

        if let Some(ranges) = ascii_ranges(&letter.to_lowercase().to_string()) {
            let class = self.class(ranges)?;
            return Ok(Some(negated_if(letter.is_uppercase(), class)));
        }

        self.budget.spend(UNICODE_CLASS_COST)?;
        let name = if self.eat("{") { self.until("}").map(str::to_owned) } else { self.next().map(String::from) };
        let name = name.ok_or_else(|| format!("invalid character class range: `{start}`"))?;
        let ranges = unicode_ranges(name.strip_prefix('^').unwrap_or(&name));
        let ranges = ranges.ok_or_else(|| self.error("invalid character class range", start))?;

        // A caret negates the class, too, and both negations together cancel out.
        let is_negated = letter.is_uppercase() != name.starts_with('^');
        let class = self.class(ranges)?;
        Ok(Some(negated_if(is_negated, class)))
    }

    /// Reads a character, which may be escaped, and returns its code point.
    fn code_point(&mut self) -> Result<u32> {
        let start = self.rest;
        if !self.eat("\\") {
            return Ok(self.next().map_or(0, u32::from));
        }

        let is_octal = |character: char| character.is_digit(8);
        let code_point = match self.next().ok_or("trailing backslash at end of expression: ``")? {
            // A single digit other than 0 would be a backreference.
            first @ '0'..='7' if first == '0' || self.rest.starts_with(is_octal) => {
                let after_backslash = &start[1..];
                let digit_count = after_backslash.chars().take(3).take_while(|character| is_octal(*character)).count();
                let (digits, rest) = after_backslash.split_at(digit_count);
                self.rest = rest;
                u32::from_str_radix(digits, 8).ok()
            }
            'x' => self.hexadecimal_escape(),
            'a' => Some(0x07),
            'f' => Some(0x0c),
            'n' => Some(0x0a),
            'r' => Some(0x0d),
            't' => Some(0x09),
            'v' => Some(0x0b),
            symbol if symbol.is_ascii() && !symbol.is_ascii_alphanumeric() => Some(u32::from(symbol)),
            _ => None,
        };
        code_point.ok_or_else(|| self.error("invalid escape sequence", start))
    }

    /// Reads what follows `\x`: two digits, or any number of them in braces.
    fn hexadecimal_escape(&mut self) -> Option<u32> {
        if self.eat("{") {
            let code_point = parse_hexadecimal(self.until("}")?)?;
            return (code_point <= u32::from(char::MAX)).then_some(code_point);
        }

        let high = self.next()?;
        let low = self.next()?;
        parse_hexadecimal(&format!("{high}{low}"))
    }
}

fn parse_hexadecimal(digits: &str) -> Option<u32> {
    // `from_str_radix` would accept a sign.
    if digits.starts_with('+') {
        return None;
    }
    u32::from_str_radix(digits, 16).ok()
}

/// Parses `{2}`, `{2,}` or `{2,5}` at the start of a text, and also returns the text after it.
fn split_braced_counts(text: &str) -> Option<(Counts, &str)> {
    let inside = text.strip_prefix('{')?;
    let length = inside.find(|character: char| !character.is_ascii_digit() && character != ',')?;
    let (numbers, rest) = inside.split_at(length);

    let (min, max) = numbers.split_once(',').unwrap_or((numbers, numbers));
    let min = parse_count(min)?;
    let max = if max.is_empty() { None } else { Some(parse_count(max)?) };
    Some((Counts { min, max }, rest.strip_prefix('}')?))
}

/// Parses a number without leading zeros from a text of digits and commas. A number that is too large saturates.
fn parse_count(text: &str) -> Option<u32> {
    let has_leading_zero = text.len() > 1 && text.starts_with('0');
    let is_number = !text.is_empty() && !text.contains(',');
    if !is_number || has_leading_zero {
        return None;
    }
    Some(text.parse().unwrap_or(u32::MAX))
}

fn negated_if(is_negated: bool, mut class: ClassUnicode) -> ClassUnicode {
    if is_negated {
        class.negate();
    }
    class
}

/// Returns the characters from one code point to another; `None` if there are none.
///
/// Go allows surrogate code points in a range, but they cannot occur in UTF-8. If a bound is a surrogate, the range is
/// narrowed to the nearest valid character.
fn range(low: u32, high: u32) -> Option<ClassUnicodeRange> {
    let low = char::from_u32(low).unwrap_or('\u{e000}');
    let high = char::from_u32(high).unwrap_or('\u{d7ff}');
    (low <= high).then(|| ClassUnicodeRange::new(low, high))
}

/// Returns the ranges of a class in [`ASCII_CLASSES`].
fn ascii_ranges(name: &str) -> Option<Vec<ClassUnicodeRange>> {
    let (_, pairs) = ASCII_CLASSES.iter().find(|(known, _)| *known == name)?;
    Some(pairs.as_bytes().chunks(2).map(|pair| ClassUnicodeRange::new(pair[0].into(), pair[1].into())).collect())
}

/// Returns the ranges of a general category or a script. Go knows no other properties.
fn unicode_ranges(name: &str) -> Option<Vec<ClassUnicodeRange>> {
    // We look up the name by passing a pattern to `regex_syntax`. That crate accepts more names than Go, so filter
    // first.
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_- ".contains(&byte));
    if name.starts_with("Is") || !is_plain {
        return None;
    }

    let look_up = |property: &str| regex_syntax::parse(&format!(r"\p{{{property}={name}}}")).ok();
    match look_up("gc").or_else(|| look_up("sc")).map(Hir::into_kind) {
        Some(HirKind::Class(Class::Unicode(class))) => Some(class.ranges().to_vec()),
        // The crate turns a class of one character into a literal.
        Some(HirKind::Literal(Literal(bytes))) => {
            let text = String::from_utf8_lossy(&bytes);
            Some(text.chars().map(|character| ClassUnicodeRange::new(character, character)).collect())
        }
        // `Cs` is the category of the surrogates, which cannot occur in UTF-8.
        _ if name == "Cs" => Some(Vec::new()),
        _ => None,
    }
}
