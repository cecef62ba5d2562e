//! `mechi` with failpoints, for tests. `mechi` itself lets nobody set one, whatever its build.

use mechi_server::allocator::Allocator;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    mechi_server::failpoint::allow();
    mechi_server::cli::main(concat!(env!("CARGO_PKG_VERSION"), "+failpoints"))
}
