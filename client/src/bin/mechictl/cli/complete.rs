//! Shell completion: the candidates, and the shells' scripts.

use super::find;
use super::flags::Flag;
use crate::output::{complain, out};
use crate::program::Program;

/// The hidden command that the scripts call with the words of the line, the last of which is incomplete.
pub(crate) const COMMAND: &str = "__complete";

/// Prints the candidates with their descriptions, and cobra's directive "no files".
pub(crate) fn print(program: &Program, words: &[Vec<u8>]) {
    out(candidates(program, words).iter().map(|line| format!("{line}\n")).collect::<String>() + ":4\n");
    complain("Completion ended with directive: ShellCompDirectiveNoFileComp");
}

fn candidates(program: &Program, words: &[Vec<u8>]) -> Vec<String> {
    let Some((typed, before)) = words.split_last() else { return Vec::new() };
    let typed = String::from_utf8_lossy(typed);
    let Ok((path, rest)) = find::find(program.root, program.name, before) else { return Vec::new() };
    let mut found = Vec::new();
    let awaits_value = |flag: &Flag| !flag.is_bool() && before.last() == Some(&format!("--{}", flag.name).into_bytes());
    if find::flags(&path).iter().any(awaits_value) {
        return Vec::new();
    } else if typed.starts_with('-') {
        for flag in find::flags(&path).into_iter().filter(|flag| !flag.is_hidden) {
            let help = if flag.name == "help" {
                format!("help for {}", path.last().map_or("", |c| c.name))
            } else {
                flag.help.into()
            };
            found.push((format!("--{}", flag.name), help));
        }
    } else if find::without_flags(&rest, &path).is_empty() {
        let command = path.last().expect("the root is there");
        found.extend(command.children.iter().map(|child| (child.name.to_owned(), child.short.to_owned())));
    }
    found.retain(|(name, _)| name.starts_with(typed.trim_end()));
    found.sort();
    found.into_iter().map(|(name, help)| format!("{name}\t{help}")).collect()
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
