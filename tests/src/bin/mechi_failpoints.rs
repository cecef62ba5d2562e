//! `mechi` with failpoints, for tests. A separate program, so that no build leaves them in `mechi`.

use std::process::ExitCode;

fn main() -> ExitCode {
    mechi_server::cli::main(concat!(env!("CARGO_PKG_VERSION"), "+failpoints"))
}
