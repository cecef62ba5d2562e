//! Shell completion: the candidates, and the shells' scripts.

use super::find;
use super::flags::Flag;
use crate::output::{complain, out};
use crate::program::Program;

/// The hidden command that the scripts call with the words of the line, the last of which is incomplete.
pub(crate) const COMMAND: &str = "__complete";

/// Prints the candidates with their descriptions, in the format of cobra, etcdctl's command-line library. The final
/// `:4` is cobra's directive not to complete file names.
pub(crate) fn print(program: &Program, words: &[Vec<u8>]) {
    let mut text = String::new();
    for Candidate { name, help } in candidates(program, words) {
        text.push_str(&format!("{name}\t{help}\n"));
    }
    text.push_str(":4\n");

    out(text);
    complain("Completion ended with directive: ShellCompDirectiveNoFileComp");
}

/// A flag or a command that may complete the last word.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    name: String,
    help: String,
}

fn candidates(program: &Program, words: &[Vec<u8>]) -> Vec<Candidate> {
    let Some((typed, before)) = words.split_last() else { return Vec::new() };
    let typed = String::from_utf8_lossy(typed);
    let Ok((path, rest)) = find::find(program.root, program.name, before) else { return Vec::new() };
    let command = path.last().expect("the root is there");
    let flags = find::flags(&path);

    // The value of a flag has no candidates.
    let awaits_value =
        |flag: &Flag| !flag.needs_no_value() && before.last() == Some(&format!("--{}", flag.name).into_bytes());
    if flags.iter().any(awaits_value) {
        return Vec::new();
    }

    let mut candidates = Vec::new();
    if typed.starts_with('-') {
        for flag in flags.iter().filter(|flag| !flag.is_hidden) {
            let help = if flag.name == "help" { format!("help for {}", command.name) } else { flag.help.to_owned() };
            candidates.push(Candidate { name: format!("--{}", flag.name), help });
        }
    } else if find::without_flags(&rest, &path).is_empty() {
        for child in command.children {
            candidates.push(Candidate { name: child.name.to_owned(), help: child.short.to_owned() });
        }
    }

    candidates.retain(|candidate| candidate.name.starts_with(typed.trim_end()));
    candidates.sort();
    candidates
}

/// The script for a shell; `None` for an unknown one.
pub(crate) fn script(shell: &str, program: &str) -> Option<String> {
    let script = match shell {
        "bash" => BASH,
        "zsh" => ZSH,
        "fish" => FISH,
        "powershell" => POWERSHELL,
        _ => return None,
    };
    Some(script.replace("PROGRAM", program))
}

const BASH: &str = r#"# bash completion for PROGRAM: source <(PROGRAM completion bash)
_PROGRAM() {
    # COMP_WORDS is also split at = and :, as in --endpoints host:2379.
    local line=${COMP_LINE:0:COMP_POINT} words candidates=()
    read -ra words <<<"$line"
    [[ $line != *[[:blank:]] ]] || words+=("")
    while IFS= read -r line; do
        [[ $line == :* ]] || candidates+=("${line%%$'\t'*}")
    done < <("${COMP_WORDS[0]}" __complete "${words[@]:1}" 2>/dev/null)
    COMPREPLY=("${candidates[@]}")
}
complete -o default -F _PROGRAM PROGRAM
"#;

const ZSH: &str = r#"#compdef PROGRAM
_PROGRAM() {
    local line candidates=()
    while IFS= read -r line; do
        [[ $line == :* ]] || candidates+=("${${line//:/\\:}/$'\t'/:}")
    done < <("${words[1]}" __complete "${(@)words[2,CURRENT]}" 2>/dev/null)
    (( $#candidates )) && _describe 'PROGRAM' candidates || _files
}
# As an autoloaded file, this script is the first call of the function.
if [[ $funcstack[1] == _PROGRAM ]]; then _PROGRAM "$@"; else compdef _PROGRAM PROGRAM; fi
"#;

const FISH: &str = r#"# fish completion for PROGRAM: PROGRAM completion fish | source
function __PROGRAM_candidates
    set -l words (commandline -opc)
    $words[1] __complete $words[2..] (commandline -ct) 2>/dev/null | string match -v ':*'
end
complete -c PROGRAM -f -a '(__PROGRAM_candidates)'
"#;

// Before version 7.3, PowerShell drops an empty argument of a program. So this script passes a space for an empty word.
const POWERSHELL: &str = r#"# To load it: PROGRAM completion powershell | Out-String | Invoke-Expression
Register-ArgumentCompleter -Native -CommandName PROGRAM -ScriptBlock {
    param($typed, $line, $cursor)
    $words = @($line.CommandElements | Where-Object { $_.Extent.EndOffset -lt $cursor } | ForEach-Object { "$_" })
    & $words[0] __complete @($words | Select-Object -Skip 1) "$typed " 2>$null | Where-Object { $_ -notlike ':*' } |
        ForEach-Object {
            $name, $help = $_ -split "`t", 2
            [System.Management.Automation.CompletionResult]::new($name, $name, 'ParameterValue', $help)
        }
}
"#;
