//! The `mechi` program.

use mechi_server::allocator::Allocator;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    mechi_server::cli::main(mechi_version::version!())
}
