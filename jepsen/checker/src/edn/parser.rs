//! Reads EDN: a recursive-descent parser over a text, and a reader that takes a file line by line.

use super::{Edn, Error};
use crate::limits::{EDN_DEPTH_MAX, EDN_FORM_BYTES_MAX};
use std::collections::BTreeMap;
use std::io::{self, BufRead};

/// Reads all forms of a text.
pub fn parse_all(text: &str) -> Result<Vec<Edn>, Error> {
    let mut parser = Parser { text, at: 0 };
    let mut forms = Vec::new();
    while parser.skip_to_form() {
        if let Some(form) = parser.form(0)? {
            forms.push(form);
        }
    }
    Ok(forms)
}

/// Reads a text with exactly one form.
pub fn parse(text: &str) -> Result<Edn, Error> {
    let mut forms = parse_all(text)?;
    if forms.len() != 1 {
        return Err(Error { at: 0, what: "wanted exactly one form".into() });
    }
    Ok(forms.remove(0))
}

/// Passes each form of a file to `visit`. A form may span several lines.
///
/// Jepsen also stores a history as one large vector, so a vector or list at the top level is passed item by item.
///
/// # Errors
///
/// Fails if the file cannot be read, if `visit` fails, or on a syntax error, which names the form's first line.
pub fn read_lines(input: impl BufRead, mut visit: impl FnMut(Edn) -> io::Result<()>) -> io::Result<()> {
    // The lines since the last complete form.
    let mut pending = String::new();
    let mut first_line_number = 1;

    for (line, number) in input.lines().zip(1..) {
        if pending.is_empty() {
            first_line_number = number;
        }
        pending.push_str(&line?);
        pending.push('\n');
        if pending.len() > EDN_FORM_BYTES_MAX {
            return Err(invalid_line(first_line_number, &format!("a form longer than {EDN_FORM_BYTES_MAX} bytes")));
        }

        let forms = match parse_all(&pending) {
            Ok(forms) => forms,
            // The parser ran out of text, so the form continues on the next line.
            Err(error) if error.at >= pending.len() => continue,
            Err(error) => return Err(invalid_line(first_line_number, &error.to_string())),
        };
        pending.clear();

        for form in forms {
            match form {
                Edn::Vector(items) | Edn::List(items) => {
                    for item in items {
                        visit(item)?;
                    }
                }
                form => visit(form)?,
            }
        }
    }

    if !pending.trim().is_empty() {
        return Err(invalid_line(first_line_number, "a form without its end"));
    }
    Ok(())
}

fn invalid_line(number: usize, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {number}: {what}"))
}

/// A position in a text. Each method that reads a form starts at the form's first character, and ends after its last.
struct Parser<'a> {
    text: &'a str,
    /// The offset in bytes of the next character.
    at: usize,
}

impl<'a> Parser<'a> {
    fn error<T>(&self, what: impl Into<String>) -> Result<T, Error> {
        Err(Error { at: self.at, what: what.into() })
    }

    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    /// Skips white space, commas and comments. Returns false at the end of the text.
    fn skip_to_form(&mut self) -> bool {
        while let Some(character) = self.peek() {
            match character {
                ';' => self.at += self.rest().find('\n').unwrap_or(self.rest().len()),
                ',' => self.at += 1,
                character if character.is_whitespace() => self.at += character.len_utf8(),
                _ => return true,
            }
        }
        false
    }

    /// Reads one form. Returns `None` for a discarded one.
    fn form(&mut self, depth: usize) -> Result<Option<Edn>, Error> {
        if depth > EDN_DEPTH_MAX {
            return self.error("brackets too deep");
        }
        let Some(character) = self.peek() else { return self.error("a form is missing") };

        let form = match character {
            '(' => Edn::List(self.items(depth, ')')?),
            '[' => Edn::Vector(self.items(depth, ']')?),
            '{' => self.map(depth)?,
            '"' => self.string()?,
            '#' => return self.form_after_hash(depth),
            ')' | ']' | '}' => return self.error(format!("{character} closes nothing")),
            _ => self.token()?,
        };
        Ok(Some(form))
    }

    /// Reads the forms between an opening bracket and `close`.
    fn items(&mut self, depth: usize, close: char) -> Result<Vec<Edn>, Error> {
        self.at += 1;
        let mut items = Vec::new();
        while self.skip_to_form() {
            if self.peek() == Some(close) {
                self.at += 1;
                return Ok(items);
            }
            if let Some(item) = self.form(depth + 1)? {
                items.push(item);
            }
        }
        self.error(format!("{close} is missing"))
    }

    fn map(&mut self, depth: usize) -> Result<Edn, Error> {
        let start = self.at;
        let mut items = self.items(depth, '}')?.into_iter();

        let mut map = BTreeMap::new();
        while let Some(key) = items.next() {
            let Some(value) = items.next() else {
                return Err(Error { at: start, what: format!("the key {key} has no value") });
            };
            if map.insert(key.clone(), value).is_some() {
                return Err(Error { at: start, what: format!("the key {key} stands twice") });
            }
        }
        Ok(Edn::Map(map))
    }

    /// Reads what begins with `#`: a set, a discarded form or a tagged form.
    fn form_after_hash(&mut self, depth: usize) -> Result<Option<Edn>, Error> {
        self.at += 1;
        match self.peek() {
            Some('{') => {
                let items = self.items(depth, '}')?;
                Ok(Some(Edn::Set(items.into_iter().collect())))
            }
            Some('_') => {
                self.at += 1;
                self.next_form(depth)?;
                Ok(None)
            }
            Some(character) if character.is_alphabetic() => {
                let _tag = self.token()?;
                self.next_form(depth)
            }
            Some(_) => self.error("an unknown kind of form"),
            None => self.error("a form is missing"),
        }
    }

    /// Reads the form that a tag or `#_` applies to.
    fn next_form(&mut self, depth: usize) -> Result<Option<Edn>, Error> {
        if !self.skip_to_form() {
            return self.error("a form is missing");
        }
        self.form(depth + 1)
    }

    fn string(&mut self) -> Result<Edn, Error> {
        self.at += 1;
        let mut text = String::new();
        loop {
            match self.string_character()? {
                '"' => return Ok(Edn::Str(text)),
                '\\' => text.push(self.escape()?),
                character => text.push(character),
            }
        }
    }

    fn string_character(&mut self) -> Result<char, Error> {
        let Some(character) = self.peek() else { return self.error("a text without its end") };
        self.at += character.len_utf8();
        Ok(character)
    }

    /// Reads what follows a backslash in a string.
    fn escape(&mut self) -> Result<char, Error> {
        match self.string_character()? {
            'n' => Ok('\n'),
            'r' => Ok('\r'),
            't' => Ok('\t'),
            'b' => Ok('\u{8}'),
            'f' => Ok('\u{c}'),
            'u' => self.code_point(),
            literal @ ('"' | '\\') => Ok(literal),
            other => self.error(format!("unknown escape \\{other}")),
        }
    }

    /// Reads the four hexadecimal digits after `\u`.
    fn code_point(&mut self) -> Result<char, Error> {
        let digits = self.rest().get(..4);
        let character = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()).and_then(char::from_u32);
        let Some(character) = character else { return self.error("\\u wants four digits of a character") };
        self.at += 4;
        Ok(character)
    }

    /// Reads nil, a boolean, a number, a keyword or a symbol.
    fn token(&mut self) -> Result<Edn, Error> {
        let rest = self.rest();
        let is_delimiter = |character: char| character.is_whitespace() || "()[]{}\",;".contains(character);
        let token = &rest[..rest.find(is_delimiter).unwrap_or(rest.len())];
        if token.starts_with('\\') {
            return self.error("characters are not read");
        }
        self.at += token.len();

        Ok(match token {
            "nil" => Edn::Nil,
            "true" => Edn::Bool(true),
            "false" => Edn::Bool(false),
            ":" => return self.error("a keyword without a name"),
            _ if token.starts_with(':') => Edn::keyword(&token[1..]),
            _ => integer_or_symbol(token),
        })
    }
}

fn integer_or_symbol(token: &str) -> Edn {
    // Clojure appends `N` to an integer of arbitrary size.
    let digits = token.strip_suffix('N').unwrap_or(token);
    match digits.parse() {
        Ok(integer) => Edn::Int(integer),
        Err(_) => Edn::Symbol(token.to_owned()),
    }
}
