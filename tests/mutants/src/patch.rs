//! The definition of a mutant, and the patching of its source. The build script and the tests share this file.

/// A known bug that a test can switch on.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    pub name: &'static str,
    /// The bug, in one sentence.
    pub description: &'static str,
    /// Each of these tests must find the bug.
    pub finders: &'static [Finder],
    pub patches: &'static [Patch],
}

/// A test, and the violation that it must report. Any other failure does not count.
#[derive(Clone, Copy, Debug)]
pub enum Finder {
    /// The simulator, with the seed that it tries first.
    Simulator(u64, &'static str),
    /// The crash images of the WAL.
    Images(&'static str),
    /// The recovery of a WAL that is damaged in its middle.
    Damage(&'static str),
    /// The crash images of a whole member.
    Lives(&'static str),
    /// The careless operator. It runs the plans whose debug output contains every text of the first list, and must
    /// report one rule of the second list.
    Operator(&'static [&'static str], &'static [&'static str]),
}

/// One change to a file.
#[derive(Clone, Copy, Debug)]
pub struct Patch {
    pub form: Form,
    /// The file: below `server/core/src`, or for [`Finder::Operator`] from the top of the repository.
    pub file: &'static str,
    /// A text that the file has exactly once.
    pub old: &'static str,
    /// The text of the bug. `ACTIVE` in it is true while the mutant is on.
    pub new: &'static str,
}

/// How a patch changes the text.
#[derive(Clone, Copy, Debug)]
pub enum Form {
    /// With the mutant on, `new` runs instead of `old`: an expression, or statements that end with a semicolon.
    Instead,
    /// With the mutant on, the statements `new` run before `old`.
    Before,
    /// `new` replaces `old` whether the mutant is on or not.
    Always,
}

pub(crate) const fn instead(file: &'static str, old: &'static str, new: &'static str) -> Patch {
    Patch { form: Form::Instead, file, old, new }
}

pub(crate) const fn before(file: &'static str, old: &'static str, new: &'static str) -> Patch {
    Patch { form: Form::Before, file, old, new }
}

pub(crate) const fn always(file: &'static str, old: &'static str, new: &'static str) -> Patch {
    Patch { form: Form::Always, file, old, new }
}

pub(crate) const fn mutant(
    name: &'static str,
    description: &'static str,
    finders: &'static [Finder],
    patches: &'static [Patch],
) -> Mutant {
    Mutant { name, description, finders, patches }
}

impl Mutant {
    /// Whether the mutant needs a build of the whole server, and not only of the core.
    pub fn is_of_server(&self) -> bool {
        matches!(self.finders, [Finder::Operator(..)])
    }
}

impl Patch {
    /// Returns the file's `text` with the bug in it. `switch` is an expression that is true while the mutant is on.
    ///
    /// # Errors
    ///
    /// The file does not have the old text exactly once.
    pub fn apply(&self, text: &str, switch: &str) -> Result<String, String> {
        let Self { form, file, old, new } = self;
        let found = text.matches(old).count();
        if found != 1 {
            return Err(format!("{file} has this text {found} times, wanted it once: {old}"));
        }

        let new = new.replace("ACTIVE", switch);
        let patched = match form {
            Form::Instead if old.ends_with(';') => format!("if {switch} {{ {new} }} else {{ {old} }}"),
            Form::Instead => format!("(if {switch} {{ {new} }} else {{ {old} }})"),
            Form::Before => format!("if {switch} {{ {new} }} {old}"),
            Form::Always => new,
        };
        Ok(text.replacen(old, &patched, 1))
    }
}
