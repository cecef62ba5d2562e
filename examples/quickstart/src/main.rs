//! `cargo run -p mechi-quickstart`: builds `mechi` and `mechictl`, says how to use them, and becomes `mechi local`.
//!
//! `cargo run` builds only the program that it runs, so the client would need a second build. This program has no
//! dependencies, and has Cargo build both at once. Its arguments go to `mechi local`.

use std::io::{Error, Result};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// With `--workspace`, a later build of `mechi-control` reuses these dependencies.
const BUILD: [&str; 8] = ["build", "--release", "--locked", "--workspace", "--bin", "mechi", "--bin", "mechictl"];

fn main() -> ExitCode {
    let error = match build() {
        Ok(folder) => start_cluster(&folder),
        Err(error) => error,
    };
    eprintln!("quickstart: {error}");
    ExitCode::FAILURE
}

/// Builds the two programs beside this one, and returns their folder.
fn build() -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").ok_or_else(|| Error::other("start it with cargo run -p mechi-quickstart"))?;

    // This program is TARGET/PROFILE/quickstart. Naming TARGET keeps a `--target-dir` of the outer command in force.
    let own_path = std::env::current_exe()?;
    let target = own_path.ancestors().nth(2).ok_or_else(|| Error::other("it is not in Cargo's target folder"))?;

    let mut command = Command::new(cargo);
    command.args(BUILD).arg("--target-dir").arg(target);
    for (name, _) in std::env::vars_os() {
        // These describe this package. Build scripts that read them would run again in each later build.
        let describes_package = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        if name.to_str().is_some_and(describes_package) {
            command.env_remove(name);
        }
    }

    eprintln!("Building mechi and mechictl. The first build takes some minutes.");
    let status = command.status()?;
    if !status.success() {
        return Err(Error::other(format!("the build failed ({status})")));
    }
    Ok(target.join("release"))
}

/// Replaces this process by `mechi local`, and so returns only with an error.
fn start_cluster(folder: &Path) -> Error {
    let quoted_folder = folder.display().to_string().replace('\'', r"'\''");
    println!("Once the members below serve, paste these lines into another terminal:");
    println!();
    println!("export PATH='{quoted_folder}':\"$PATH\"");
    // It writes nothing, since the README's example counts on the revisions of an empty store.
    println!("mechictl member list");
    println!();

    let mechi = folder.join("mechi");
    let error = Command::new(&mechi).arg("local").args(std::env::args_os().skip(1)).exec();
    Error::other(format!("start {}: {error}", mechi.display()))
}
