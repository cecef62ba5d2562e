//! The machine, the date and the commit of a measurement.

use std::env::temp_dir;
use std::fs;
use std::process::Command;

/// Processor, cores, memory, kernel, and the file system of the servers' data.
pub fn describe() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let line = |text: &str, name: &str| -> String {
        let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_default();
        line.split_once(':').map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
    };
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kib: u64 = line(&read("/proc/meminfo"), "MemTotal").trim_end_matches(" kB").parse().unwrap_or(0);
    let kernel = read("/proc/sys/kernel/osrelease");
    let model = line(&read("/proc/cpuinfo"), "model name");
    format!("{cores} cores of {model}, {} GiB, Linux {}, data on {}", kib >> 20, kernel.trim(), file_system())
}

/// The type of the file system of the temporary folder, in which the servers keep their data.
pub fn file_system() -> String {
    output_of(
        "findmnt",
        &["--first-only", "--noheadings", "--output=FSTYPE", "--target", &temp_dir().to_string_lossy()],
    )
}

/// The current date and time in UTC.
pub fn date() -> String {
    output_of("date", &["-u", "+%Y-%m-%d %H:%M UTC"])
}

/// The commit of the working directory, with `-dirty` if it has changes; empty outside a repository.
pub fn commit() -> String {
    output_of("git", &["describe", "--always", "--dirty", "--abbrev=12"])
}

fn output_of(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}
