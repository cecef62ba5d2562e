//! The version and commit of a build.
//!
//! This is a macro so that a new commit recompiles only the crates that expand it, which are the three programs. A
//! build script would also recompile their libraries and all tests.

use proc_macro::TokenStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Characters of a commit's hash that are shown.
const HASH_CHARS: usize = 7;

/// Expands to a `&'static str` such as `0.2.0+1a2b3c4`: the calling package's version, and its commit.
///
/// The commit is the first of: the variable `MECHI_COMMIT`, the commit that `cargo package` has recorded, git's `HEAD`,
/// and `unknown`. Uncommitted changes do not show.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let variable = |name| std::env::var_os(name).unwrap_or_default().to_string_lossy().into_owned();
    let package = PathBuf::from(variable("CARGO_MANIFEST_DIR"));
    let mut inputs = Vec::new();
    let mut commit = variable("MECHI_COMMIT");
    if commit.is_empty() {
        let hash = packaged(&package).or_else(|| checked_out(&package, &mut inputs));
        commit = hash.map_or("unknown".into(), |hash| hash.chars().take(HASH_CHARS).collect());
    }
    let code = if commit.chars().all(|letter| letter.is_ascii_alphanumeric() || ".-".contains(letter)) {
        // Cargo recompiles the caller when the variable or an included file changes.
        let inputs: String = inputs.iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
        let version = variable("CARGO_PKG_VERSION");
        format!(r#"{{ const _: Option<&str> = option_env!("MECHI_COMMIT"); {inputs} "{version}+{commit}" }}"#)
    } else {
        format!("compile_error!({:?})", format!("MECHI_COMMIT={commit} may have only letters, digits, '.' and '-'"))
    };
    code.parse().expect("the code is valid")
}

/// The commit in an archive of `cargo package`.
fn packaged(package: &Path) -> Option<String> {
    let json = std::fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    Some(json.split('"').skip_while(|text| *text != "sha1").nth(2)?.to_owned())
}

/// The commit of the checkout. Adds the files that change with it to `inputs`.
fn checked_out(package: &Path, inputs: &mut Vec<String>) -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").arg("rev-parse").args(arguments).current_dir(package).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    };
    // The programs are one level below the top. Deeper down they are a copy in another project's repository.
    git(&["--show-cdup"]).filter(|up| up == "../")?;
    // A packed branch has no file until its next commit, which also extends the reflog.
    for name in ["HEAD", "logs/HEAD", &git(&["--symbolic-full-name", "HEAD"])?] {
        let file = package.join(git(&["--git-path", name])?);
        inputs.extend(file.to_str().filter(|_| file.is_file()).map(str::to_owned));
    }
    git(&["HEAD"])
}
