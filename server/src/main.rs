//! The `mechi` program.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let code = mechi_server::cli::program::run();
    mechi_server::telemetry::logs::flush();
    code
}
