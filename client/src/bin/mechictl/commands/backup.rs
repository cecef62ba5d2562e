//! The commands of `backup`: they run the server's program, which knows the backups' format.

use super::snapshot::server;
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Replaces this process by the server's program, so it returns only with an error.
pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    call.read_environment().await?;
    let subcommand = *call.path.last().expect("the root is there");
    let name = subcommand.name;
    let [source] = call.args() else {
        return Err(bad_args(format!("backup {name} needs one argument: a directory or s3://BUCKET/PREFIX")));
    };

    let mut command = Command::new(server());
    command.args(["backup", name]);
    for flag in subcommand.flags.iter().chain(subcommand.persistent) {
        if call.flags.changed(flag.name) {
            let argument = [b"--", flag.name.as_bytes(), b"=", call.flags.bytes(flag.name)].concat();
            command.arg(OsStr::from_bytes(&argument));
        }
    }
    if name == "list" {
        command.arg(format!("--write-out={}", call.flags.text("write-out")));
    }
    command.arg("--").arg(OsStr::from_bytes(source));

    let why = command.exec();
    Err(Exit::new(ERROR, format!("run {}: {why}", command.get_program().display())))
}
