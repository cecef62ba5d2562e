//! Parses flags with the rules and error messages of pflag, the Go library that etcdctl uses.

use super::secret;
use mechi_client::without_password;
use mechi_text::duration;
use mechi_text::number::{parse_bool, parse_int};
use mechi_text::quote::quote;

/// The type of a flag, with its default.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Bool(bool),
    Text(&'static str),
    /// A path or a key, which may be any bytes.
    Bytes(&'static str),
    /// Like `Bytes`, but a value can be given only as `--flag=value`. A bare `--flag` has an empty value, and does not
    /// consume the next word.
    Attached,
    Number(i64),
    /// Nanoseconds.
    Duration(i64),
    /// A comma-separated list. The first use replaces the default, further ones append.
    List(&'static str),
}

/// One flag of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    pub(crate) short: Option<char>,
    pub(crate) kind: Kind,
    pub(crate) help: &'static str,
    /// Whether help and completion omit it.
    pub(crate) is_hidden: bool,
}

impl Flag {
    pub(crate) const fn new(name: &'static str, kind: Kind, help: &'static str) -> Self {
        Self { name, short: None, kind, help, is_hidden: false }
    }

    pub(crate) const fn short(mut self, letter: char) -> Self {
        self.short = Some(letter);
        self
    }

    /// Hides the flag. This is for flags that old scripts may pass, but that do nothing or are refused.
    pub(crate) const fn hidden(mut self) -> Self {
        self.is_hidden = true;
        self
    }

    /// Whether the flag needs no value, and so never takes the next word.
    pub(crate) fn needs_no_value(&self) -> bool {
        matches!(self.kind, Kind::Bool(_) | Kind::Attached)
    }
}

pub(super) const fn switch(name: &'static str, help: &'static str) -> Flag {
    Flag::new(name, Kind::Bool(false), help)
}

pub(super) const fn text(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    Flag::new(name, Kind::Text(default), help)
}

pub(super) const fn bytes(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    Flag::new(name, Kind::Bytes(default), help)
}

pub(super) const fn number(name: &'static str, default: i64, help: &'static str) -> Flag {
    Flag::new(name, Kind::Number(default), help)
}

/// One second in nanoseconds, for the default of a [`Kind::Duration`].
pub(super) const SECOND: i64 = 1_000_000_000;

/// The value of a flag.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Value {
    Bool(bool),
    Text(String),
    Bytes(Vec<u8>),
    Number(i64),
    Duration(i64),
    List(Vec<String>),
}

impl Value {
    fn default_of(kind: Kind) -> Self {
        match kind {
            Kind::Bool(is_on) => Self::Bool(is_on),
            Kind::Text(text) => Self::Text(text.into()),
            Kind::Bytes(text) => Self::Bytes(text.into()),
            Kind::Attached => Self::Bytes(Vec::new()),
            Kind::Number(number) => Self::Number(number),
            Kind::Duration(nanos) => Self::Duration(nanos),
            Kind::List(word) => Self::List(vec![word.into()]),
        }
    }
}

/// The flags of a command with their values, and the other arguments.
///
/// The getters take a flag's name. They panic if the command's entry in the table has no such flag.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flags {
    settings: Vec<Setting>,
    /// The arguments that are not flags.
    pub(crate) args: Vec<Vec<u8>>,
}

/// A flag with its current value.
#[derive(Clone, Debug)]
struct Setting {
    flag: Flag,
    value: Value,
    /// Whether the value was set, even if to the default.
    is_changed: bool,
}

impl Setting {
    /// Parses `given` as this flag's type, and returns the flag's new value.
    fn parse(&self, given: &[u8]) -> Result<Value, Malformed> {
        let Flag { name, short, .. } = self.flag;
        let as_text = || str::from_utf8(given).map_err(|_| Malformed(format!("the value of --{name} is not UTF-8")));

        let parsed = match &self.value {
            Value::Bytes(_) => Ok(Value::Bytes(given.to_vec())),
            Value::Bool(_) => parse_bool(as_text()?).map(Value::Bool),
            Value::Text(_) => Ok(Value::Text(as_text()?.into())),
            Value::Number(_) => parse_int(as_text()?, 0).map(Value::Number),
            Value::Duration(_) => duration::parse(as_text()?).map(Value::Duration),
            Value::List(words) if self.is_changed => Ok(Value::List([words.clone(), split_list(as_text()?)].concat())),
            Value::List(_) => Ok(Value::List(split_list(as_text()?))),
        };

        parsed.map_err(|why| {
            let names = match short {
                Some(letter) => format!("-{letter}, --{name}"),
                None => format!("--{name}"),
            };
            Malformed(format!("invalid argument {} for \"{names}\" flag: {why}", quote(given)))
        })
    }
}

/// Why the command line is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed(pub(crate) String);

/// The words of a command line that are not parsed yet. A flag may take its value from them.
type Words<'a> = std::slice::Iter<'a, Vec<u8>>;

impl Flags {
    /// The flags at their defaults.
    pub(crate) fn new(flags: impl IntoIterator<Item = Flag>) -> Self {
        let at_default = |flag: Flag| Setting { flag, value: Value::default_of(flag.kind), is_changed: false };
        Self { settings: flags.into_iter().map(at_default).collect(), args: Vec::new() }
    }

    /// Parses `words`. Flags may stand between other arguments; `--` ends them.
    pub(crate) fn parse(&mut self, words: &[Vec<u8>]) -> Result<(), Malformed> {
        self.args.clear();

        let mut rest = words.iter();
        while let Some(word) = rest.next() {
            match word.as_slice() {
                b"--" => {
                    self.args.extend_from_slice(rest.as_slice());
                    break;
                }
                [b'-', b'-', body @ ..] => self.parse_long(body, &mut rest)?,
                [b'-', letters @ ..] if !letters.is_empty() => self.parse_shorts(letters, &mut rest)?,
                _ => self.args.push(word.clone()),
            }
        }
        Ok(())
    }

    /// Parses what follows two dashes: `name` or `name=value`.
    fn parse_long(&mut self, body: &[u8], rest: &mut Words<'_>) -> Result<(), Malformed> {
        // The first byte belongs to the name, even if it is `=`.
        let separator = (1..body.len()).find(|&index| body[index] == b'=');
        let name = String::from_utf8_lossy(&body[..separator.unwrap_or(body.len())]);

        // These errors do not contain the value, which may be a password after a misspelled flag.
        if name.starts_with(['-', '=']) {
            return Err(Malformed(format!("bad flag syntax: --{name}")));
        }
        let Some(flag) = self.find(&name).map(|setting| setting.flag) else {
            return Err(Malformed(format!("unknown flag: --{name}")));
        };

        if let Some(separator) = separator {
            return self.set(flag.name, &body[separator + 1..]);
        }
        match flag.kind {
            Kind::Attached => self.set(flag.name, b""),
            Kind::Bool(_) => self.set(flag.name, b"true"),
            _ => {
                let value = rest.next().ok_or_else(|| Malformed(format!("flag needs an argument: --{name}")))?;
                self.set(flag.name, value)
            }
        }
    }

    /// Parses the letters after one dash. The first flag that has a value takes the rest of the word, or the next word.
    fn parse_shorts(&mut self, mut letters: &[u8], rest: &mut Words<'_>) -> Result<(), Malformed> {
        while let Some((&letter, after)) = letters.split_first() {
            let letter = char::from(letter);
            let Some(flag) = self.find_short(letter) else {
                // Do not print the rest of the word. It may be a password, since other programs accept `-pPASSWORD`.
                let more = if after.is_empty() { "" } else { "..." };
                return Err(Malformed(format!("unknown shorthand flag: '{letter}' in -{letter}{more}")));
            };

            match after {
                // As in pflag, `=` is a separator only if a value follows it.
                [b'=', value @ ..] if !value.is_empty() => return self.set(flag.name, value),
                _ if flag.needs_no_value() => self.set(flag.name, b"true")?,
                [] => {
                    let missing = || Malformed(format!("flag needs an argument: '{letter}' in -{letter}"));
                    let value = rest.next().ok_or_else(missing)?;
                    return self.set(flag.name, value);
                }
                value => return self.set(flag.name, value),
            }
            letters = after;
        }
        Ok(())
    }

    /// Sets one flag by its name.
    ///
    /// # Errors
    ///
    /// The value has the wrong type. The flag then keeps its old value.
    pub(crate) fn set(&mut self, name: &str, given: &[u8]) -> Result<(), Malformed> {
        let setting = self.settings.iter_mut().find(|setting| setting.flag.name == name);
        let setting = setting.expect("the caller has found the flag");

        setting.value = setting.parse(given)?;
        setting.is_changed = true;
        Ok(())
    }

    fn find(&self, name: &str) -> Option<&Setting> {
        self.settings.iter().find(|setting| setting.flag.name == name)
    }

    fn find_short(&self, letter: char) -> Option<Flag> {
        self.settings.iter().map(|setting| setting.flag).find(|flag| flag.short == Some(letter))
    }

    fn setting(&self, name: &str) -> &Setting {
        self.find(name).unwrap_or_else(|| panic!("the table has no flag {name} for this command"))
    }

    /// Whether the flag was set.
    pub(crate) fn changed(&self, name: &str) -> bool {
        self.setting(name).is_changed
    }

    /// The names of the flags whose values differ from their defaults.
    pub(crate) fn given(&self) -> impl Iterator<Item = &'static str> {
        let given = self.settings.iter().filter(|setting| setting.value != Value::default_of(setting.flag.kind));
        given.map(|setting| setting.flag.name)
    }

    /// The name of the first flag that holds a negative number.
    pub(crate) fn first_negative(&self) -> Option<&'static str> {
        let negative = self.settings.iter().find(|setting| matches!(setting.value, Value::Number(..0)));
        negative.map(|setting| setting.flag.name)
    }

    /// The value of a boolean flag.
    pub(crate) fn on(&self, name: &str) -> bool {
        matches!(self.setting(name).value, Value::Bool(true))
    }

    /// The value of a text flag.
    pub(crate) fn text(&self, name: &str) -> &str {
        match &self.setting(name).value {
            Value::Text(text) => text,
            other => panic!("--{name} is no text: {other:?}"),
        }
    }

    /// The value of a flag that holds raw bytes, such as a path or a key.
    pub(crate) fn bytes(&self, name: &str) -> &[u8] {
        match &self.setting(name).value {
            Value::Bytes(bytes) => bytes,
            other => panic!("--{name} is text: {other:?}"),
        }
    }

    /// The value of a numeric flag.
    pub(crate) fn number(&self, name: &str) -> i64 {
        match self.setting(name).value {
            Value::Number(number) => number,
            ref other => panic!("--{name} is no number: {other:?}"),
        }
    }

    /// The value of a duration flag. A negative duration counts as 0.
    pub(crate) fn duration(&self, name: &str) -> std::time::Duration {
        match self.setting(name).value {
            Value::Duration(nanos) => std::time::Duration::from_nanos(nanos.try_into().unwrap_or(0)),
            ref other => panic!("--{name} is no duration: {other:?}"),
        }
    }

    /// The value of a list flag.
    pub(crate) fn list(&self, name: &str) -> &[String] {
        match &self.setting(name).value {
            Value::List(words) => words,
            other => panic!("--{name} is no list: {other:?}"),
        }
    }

    /// A flag's value as Go prints it, without passwords.
    pub(crate) fn printed(&self, name: &str) -> String {
        match &self.setting(name).value {
            Value::Bool(on) => on.to_string(),
            Value::Text(text) => secret::shown(name, text),
            Value::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Value::Number(number) => number.to_string(),
            Value::Duration(nanos) => duration::text(*nanos),
            Value::List(words) => {
                let words: Vec<String> = words.iter().map(|word| without_password(word)).collect();
                format!("[{}]", words.join(","))
            }
        }
    }
}

/// Splits a comma-separated list, whose quoted words may contain commas. An empty text is an empty list.
fn split_list(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = if text.is_empty() { None } else { Some(text) };

    while let Some(text) = rest {
        let quoted = text.strip_prefix('"').and_then(|inner| inner.split_once('"'));
        if let Some((word, tail)) = quoted {
            words.push(word.to_owned());
            rest = tail.strip_prefix(',');
        } else if let Some((word, tail)) = text.split_once(',') {
            words.push(word.to_owned());
            rest = Some(tail);
        } else {
            words.push(text.to_owned());
            rest = None;
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags() -> Flags {
        Flags::new([
            Flag::new("prefix", Kind::Bool(false), ""),
            Flag::new("rev", Kind::Number(0), ""),
            Flag::new("write-out", Kind::Text("simple"), "").short('w'),
            Flag::new("interactive", Kind::Bool(false), "").short('i'),
            Flag::new("endpoints", Kind::List("127.0.0.1:2379"), ""),
        ])
    }

    fn parse(line: &str) -> Result<Flags, String> {
        let mut flags = flags();
        let words: Vec<Vec<u8>> = line.split_whitespace().map(|word| word.as_bytes().to_vec()).collect();
        flags.parse(&words).map(|()| flags).map_err(|Malformed(why)| why)
    }

    #[test]
    fn flags_and_arguments_may_alternate() {
        let flags = parse("a --rev 0x10 b -iwjson --prefix=F -- --rev").expect("well formed");
        assert_eq!(flags.args, [b"a".to_vec(), b"b".to_vec(), b"--rev".to_vec()]);
        assert_eq!((flags.number("rev"), flags.text("write-out")), (16, "json"));
        assert!(flags.on("interactive") && !flags.on("prefix") && flags.changed("prefix"));
    }

    #[test]
    fn the_first_given_list_replaces_the_default() {
        assert_eq!(parse("x").expect("well formed").printed("endpoints"), "[127.0.0.1:2379]");
        let flags = parse("--endpoints=a,b --endpoints c").expect("well formed");
        assert_eq!(flags.list("endpoints"), ["a", "b", "c"]);
        assert!(parse("--endpoints=").expect("well formed").list("endpoints").is_empty());
    }

    #[test]
    fn a_path_may_be_any_bytes_and_a_text_must_be_utf8() {
        let mut flags = Flags::new([Flag::new("cert", Kind::Bytes(""), ""), Flag::new("user", Kind::Text(""), "")]);
        flags.parse(&[b"--cert=gr\xf6n".to_vec(), b"\xf6".to_vec()]).expect("well formed");
        assert_eq!((flags.bytes("cert"), &flags.args[..]), (&b"gr\xf6n"[..], &[b"\xf6".to_vec()][..]));
        let Err(Malformed(why)) = flags.parse(&[b"--user".to_vec(), b"gr\xf6n".to_vec()]) else { panic!("taken") };
        assert_eq!(why, "the value of --user is not UTF-8");
    }

    #[test]
    fn a_mistyped_flag_is_named_without_its_value() {
        for (line, want) in [
            ("--pasword=secret", "unknown flag: --pasword"),
            ("---password=secret", "bad flag syntax: ---password"),
            ("-psecret", "unknown shorthand flag: 'p' in -p..."),
        ] {
            assert_eq!(parse(line).expect_err("malformed"), want);
        }
    }

    #[test]
    fn errors_have_the_text_of_pflag() {
        for (line, want) in [
            ("--nope=1", "unknown flag: --nope"),
            ("---x", "bad flag syntax: ---x"),
            ("--=x", "bad flag syntax: --=x"),
            ("--rev", "flag needs an argument: --rev"),
            ("-iw", "flag needs an argument: 'w' in -w"),
            ("-iz", "unknown shorthand flag: 'z' in -z"),
            ("--rev=x", "invalid argument \"x\" for \"--rev\" flag: strconv.ParseInt: parsing \"x\": invalid syntax"),
            (
                "-i=x",
                "invalid argument \"x\" for \"-i, --interactive\" flag: strconv.ParseBool: parsing \"x\": invalid syntax",
            ),
        ] {
            assert_eq!(parse(line).expect_err("malformed"), want);
        }
    }
}
