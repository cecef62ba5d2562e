//! Commands about the program itself: `version`, `help`, `options` and `completion`.

use crate::call::Call;
use crate::cli::{complete, find, usage};
use crate::exit::{Exit, bad_args};
use crate::output::{complain, out, say};
use mechi_text::quote::backquoted;

pub(super) fn version(call: &Call) -> Result<(), Exit> {
    let program = &call.program;
    say!("{} version: {}\nAPI version: {}", program.name, program.version, program.api_version);
    Ok(())
}

/// Prints the help of a command, or the general help.
pub(super) fn help(call: &Call) -> Result<(), Exit> {
    let program = &call.program;
    match find::find(program.root, program.name, call.args()) {
        Ok((path, _)) => out(usage::usage(program, &path)),
        Err(_) => {
            let words: Vec<String> = call.args().iter().map(|word| backquoted(word)).collect();
            complain(&format!("Unknown help topic [{}]", words.join(" ")));
            out(usage::usage_without_help_flag(program));
        }
    }
    Ok(())
}

pub(super) fn options(call: &Call) -> Result<(), Exit> {
    out(usage::options(call.program.root));
    Ok(())
}

pub(super) fn completion(call: &Call) -> Result<(), Exit> {
    let shells = "completion takes the name of a shell: bash, zsh, fish or powershell";
    let [shell] = call.args() else { return Err(bad_args(shells)) };
    let shell = String::from_utf8_lossy(shell);

    let script = complete::script(&shell, call.program.name).ok_or_else(|| bad_args(shells))?;
    out(script);
    Ok(())
}
