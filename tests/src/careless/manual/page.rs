//! Finds the procedures in the pages of `docs/operate`, and their commands.

use anyhow::{Context, Result};
use mechi_harness::files;
use std::collections::BTreeMap;
use std::path::Path;

const PAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operate");

/// A code span in a numbered step is a command if it begins with one of these.
const PROGRAMS: [&str; 3] = ["mechi ", "mechictl ", "etcdutl "];

/// The text of a page.
pub(crate) fn text(page: &str) -> Result<String> {
    std::fs::read_to_string(Path::new(PAGES).join(page)).with_context(|| format!("read {page}"))
}

/// Each section that has commands or numbered steps, as `page.md#anchor`, with its commands. The first section of a
/// page has no anchor.
pub(super) fn procedures() -> Result<BTreeMap<String, Vec<String>>> {
    let pages = files::named(Path::new(PAGES), ".md");
    let of_page = |path| Ok(parse(files::name(path), &text(files::name(path))?));
    Ok(pages.iter().map(|path| of_page(path)).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
}

fn parse(page: &str, text: &str) -> BTreeMap<String, Vec<String>> {
    let (mut found, mut section) = (BTreeMap::<String, Vec<String>>::new(), page.to_owned());
    let (mut lines, mut is_step) = (text.lines(), false);
    while let Some(line) = lines.next() {
        let is_numbered = line.split_once(". ").is_some_and(|(number, _)| number.parse::<u8>().is_ok());
        is_step = is_numbered || is_step && (line.is_empty() || line.starts_with(' '));
        if let Some((indent, language)) = line.split_once("```") {
            let block = lines.by_ref().take_while(|line| line.trim() != "```");
            let commands = commands(language, block.map(|line| line.strip_prefix(indent).unwrap_or(line)));
            commands.into_iter().for_each(|command| found.entry(section.clone()).or_default().push(command));
        } else if line.starts_with("##") {
            let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            section = format!("{page}#{}", title.replace(|it: char| !it.is_alphanumeric() && it != '-', ""));
        } else if is_step {
            let spans =
                line.split('`').skip(1).step_by(2).filter(|span| PROGRAMS.iter().any(|it| span.starts_with(it)));
            found.entry(section.clone()).or_default().extend(spans.map(str::to_owned));
        }
    }
    found
}

/// The commands in a fenced block: all of `sh`, and in any other language the lines with a prompt.
fn commands<'a>(language: &str, lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let (mut commands, is_script) = (Vec::<String>::new(), matches!(language, "sh" | "bash" | "shell"));
    for line in lines {
        match commands.last_mut() {
            Some(last) if last.ends_with('\\') || is_script && line.starts_with([' ', '}']) => {
                *last = format!("{last}\n{line}");
            }
            _ => commands.extend(line.strip_prefix("$ ").or(is_script.then_some(line)).map(str::to_owned)),
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    #[test]
    fn prompts_scripts_and_numbered_steps_are_procedures_and_other_code_is_not() {
        let text = "# T\n```console\n$ a \\\n  b\nout\n```\n## Its `name`\n1. Run `mechi x`, not `y`.\n\n   ```sh\n   \
                    f() {\n     g\n   }\n   f\n   ```\n\nLater `mechi z`.\n## Steps\n1. Stop.\
                    \n## None\n```ini\nA=b\n```";
        let found = format!("{:?}", super::parse("p", text));
        assert_eq!(found, r#"{"p": ["a \\\n  b"], "p#its-name": ["mechi x", "f() {\n  g\n}", "f"], "p#steps": []}"#);
    }
}
