//! The version and commit of a build.
//!
//! This is a macro so that a new commit recompiles only the crates that expand it, which are the three programs. A
//! build script would also recompile their libraries and all tests.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

use proc_macro::TokenStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Characters of a commit's hash that are shown.
const HASH_CHARS: usize = 7;

/// Expands to a `&'static str` such as `1.2.3+1a2b3c4`: the calling package's version, and its commit.
///
/// The commit is the first of: the variable `MECHI_COMMIT`, the commit that `cargo package` has recorded, git's `HEAD`,
/// and `unknown`. Uncommitted changes do not show.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let mut commit = variable("MECHI_COMMIT");
    let mut git_files = Vec::new();
    if commit.is_empty() {
        let package = PathBuf::from(variable("CARGO_MANIFEST_DIR"));
        let hash = packaged_commit(&package).or_else(|| checked_out_commit(&package, &mut git_files));
        commit = hash.map_or("unknown".into(), |hash| hash.chars().take(HASH_CHARS).collect());
    }

    expansion(&commit, &git_files).parse().expect("the code is valid")
}

/// An environment variable of the build, or an empty text.
fn variable(name: &str) -> String {
    std::env::var_os(name).unwrap_or_default().to_string_lossy().into_owned()
}

/// The code that the macro expands to.
fn expansion(commit: &str, git_files: &[String]) -> String {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ".-".contains(letter);
    if !commit.chars().all(is_allowed) {
        let message = format!("MECHI_COMMIT={commit} may have only letters, digits, '.' and '-'");
        return format!("compile_error!({message:?})");
    }

    // The unused constants make Cargo recompile the caller when the variable or one of the files changes.
    let includes: String = git_files.iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
    let version = variable("CARGO_PKG_VERSION");
    format!(r#"{{ const _: Option<&str> = option_env!("MECHI_COMMIT"); {includes} "{version}+{commit}" }}"#)
}

/// The commit in an archive of `cargo package`.
fn packaged_commit(package: &Path) -> Option<String> {
    let json = std::fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    // Splitting `"sha1": "1a2b"` at the quotes gives the key, the colon, and then the hash.
    let hash = json.split('"').skip_while(|part| *part != "sha1").nth(2)?;
    Some(hash.to_owned())
}

/// Returns the checked-out commit. Also collects in `git_files` the files to watch for a new commit.
fn checked_out_commit(package: &Path, git_files: &mut Vec<String>) -> Option<String> {
    // Our programs' packages are directly below the repository root. At any other depth, the source is vendored into
    // another project's repository, whose commit would be misleading.
    if rev_parse(package, &["--show-cdup"])? != "../" {
        return None;
    }

    // Watch the reflog too: a branch in `packed-refs` has no file of its own to watch, but a commit extends the reflog.
    let branch = rev_parse(package, &["--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        let file = package.join(rev_parse(package, &["--git-path", name])?);
        if file.is_file()
            && let Some(path) = file.to_str()
        {
            git_files.push(path.to_owned());
        }
    }

    rev_parse(package, &["HEAD"])
}

/// Runs `git rev-parse` in `dir`, and returns its output if it succeeds.
fn rev_parse(dir: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).current_dir(dir).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}
