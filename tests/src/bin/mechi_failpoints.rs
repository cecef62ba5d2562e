//! `mechi` with failpoints, for tests. A separate program, so that no build leaves them in `mechi`.

use mechi_server::member::allocator::Allocator;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    mechi_server::cli::main(concat!(env!("CARGO_PKG_VERSION"), "+failpoints"))
}
