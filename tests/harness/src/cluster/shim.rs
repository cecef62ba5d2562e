//! The shim: a preloaded library that intercepts a member's calls to the C library. It injects slow or failing fsyncs,
//! a wrong wall clock, and bad sectors. It also applies the rules of a [firewall](super::firewall).
//!
//! It is one C file, compiled at the start of a run with the compiler that Rust links with. It maps a *control file*,
//! into which the test writes *orders*: the faults to inject. It has no effect on programs that do not call the C
//! library (etcd, like all Go programs).

use anyhow::{Context, Result, ensure};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SOURCE: &str = include_str!("shim.c");

/// The environment variable with the path of the control file.
const VARIABLE: &str = "MECHI_TEST_SHIM";

/// The 64-bit fields of the control file, in the order of `struct control` in `shim.c`.
#[derive(Clone, Copy)]
enum Field {
    // The orders, which the test writes.
    FsyncDelayUs,
    FsyncsToFail,
    ClockOffsetNs,
    ClockRatePpm,
    ClockBaseNs,
    // The counts, which the library writes.
    FsyncsSlowed,
    FsyncsFailed,
    ClocksChanged,
}

impl Field {
    const COUNT: u64 = 8;
    const ORDERS: [Self; 5] =
        [Self::FsyncDelayUs, Self::FsyncsToFail, Self::ClockOffsetNs, Self::ClockRatePpm, Self::ClockBaseNs];

    fn offset(self) -> u64 {
        8 * self as u64
    }
}

/// Compiles the library into a folder; returns its path.
///
/// # Errors
///
/// Fails if there is no C compiler (`cc`), or it refuses the source.
pub fn build(folder: &Path) -> Result<PathBuf> {
    let source = folder.join("shim.c");
    let library = folder.join("shim.so");
    std::fs::write(&source, SOURCE)?;

    let ran = Command::new("cc")
        .args(["-std=c23", "-O2", "-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(&source)
        .arg("-ldl")
        .output()
        .context("faults of fsync and clock need a C compiler: run cc")?;
    ensure!(ran.status.success(), "cc: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(library)
}

/// A set of unreadable file pages. Reading one fails with EIO in any process started with [`BadPages::env`].
#[derive(Debug, Default)]
pub struct BadPages {
    /// The files are kept open, so that a deleted file's inode is not reused for a new file.
    files: Vec<File>,
    /// Inode and offset of each page.
    numbers: Vec<String>,
}

impl BadPages {
    /// Marks the 4 KiB page that contains `offset` as unreadable.
    pub fn add(&mut self, path: &Path, offset: u64) -> Result<()> {
        let file = File::open(path)?;
        self.numbers.push(format!("{} {offset}", file.metadata()?.ino()));
        self.files.push(file);
        Ok(())
    }

    /// The environment that loads the `library` into a process and names the pages.
    pub fn env(&self, library: &Path) -> [(String, String); 2] {
        [("LD_PRELOAD".into(), library.display().to_string()), ("MECHI_TEST_BAD_PAGES".into(), self.numbers.join(" "))]
    }
}

/// The file that controls the library in one process, and counts what it did.
#[derive(Debug)]
pub struct Shim {
    file: File,
    path: PathBuf,
}

impl Shim {
    /// Creates the file; without orders, the library changes nothing.
    pub fn create(path: PathBuf) -> Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        file.set_len(8 * Field::COUNT)?;
        Ok(Self { file, path })
    }

    /// The environment that loads the library into a process and names the file.
    pub fn env(&self, library: &Path) -> [(String, String); 2] {
        [("LD_PRELOAD".into(), library.display().to_string()), (VARIABLE.into(), self.path.display().to_string())]
    }

    /// Delays each fsync.
    pub fn slow_fsyncs(&self, delay: Duration) -> Result<()> {
        self.write(Field::FsyncDelayUs, delay.as_micros() as i64)
    }

    /// Makes the next `count` fsyncs fail with EIO without syncing anything.
    pub fn fail_fsyncs(&self, count: i64) -> Result<()> {
        self.write(Field::FsyncsToFail, count)
    }

    /// Sets the offset of the wall clock from the true time.
    pub fn shift_clock(&self, nanoseconds: i64) -> Result<()> {
        self.write(Field::ClockOffsetNs, nanoseconds)
    }

    /// Makes the wall clock run faster from now on, by `millionths` of its normal speed. A negative value slows it
    /// down.
    pub fn speed_clock(&self, millionths: i64) -> Result<()> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.write(Field::ClockBaseNs, now.as_nanos() as i64)?;
        self.write(Field::ClockRatePpm, millionths)
    }

    /// Withdraws all orders.
    pub fn heal(&self) -> Result<()> {
        for order in Field::ORDERS {
            self.write(order, 0)?;
        }
        Ok(())
    }

    /// Delayed fsyncs, failed fsyncs, and reads of a wrong wall clock so far.
    pub fn counts(&self) -> Result<[i64; 3]> {
        Ok([self.read(Field::FsyncsSlowed)?, self.read(Field::FsyncsFailed)?, self.read(Field::ClocksChanged)?])
    }

    fn write(&self, field: Field, number: i64) -> Result<()> {
        Ok(self.file.write_all_at(&number.to_ne_bytes(), field.offset())?)
    }

    fn read(&self, field: Field) -> Result<i64> {
        let mut number = [0; 8];
        self.file.read_exact_at(&mut number, field.offset())?;
        Ok(i64::from_ne_bytes(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_library_delays_and_fails_fsyncs_and_shifts_the_clock() {
        let home = tempfile::tempdir().expect("a folder");
        let library = build(home.path()).expect("compiles");
        let shim = Shim::create(home.path().join("shim")).expect("is made");
        let file = home.path().join("file").display().to_string();
        let run = |program: &str, args: &[&str]| {
            let ran = Command::new(program).args(args).envs(shim.env(&library)).output().expect("runs");
            (ran.status.success(), String::from_utf8_lossy(&ran.stdout).trim().to_owned())
        };
        let write = ["if=/dev/zero", &format!("of={file}"), "count=1", "conv=fsync"];
        assert!(run("dd", &write).0);
        assert_eq!(shim.counts().expect("reads"), [0, 0, 0]);

        shim.fail_fsyncs(1).expect("writes");
        assert!(!run("dd", &write).0, "the fsync fails");
        assert!(run("dd", &write).0, "only that one");
        shim.slow_fsyncs(Duration::from_millis(1)).expect("writes");
        assert!(run("dd", &write).0);
        assert_eq!(shim.counts().expect("reads")[..2], [1, 1]);

        let now = || SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
        shim.shift_clock(-3_600_000_000_000).expect("writes");
        let shown: u64 = run("date", &["+%s"]).1.parse().expect("seconds");
        assert!(shown.abs_diff(now() - 3_600) < 60, "an hour ago, and not {shown}");
        shim.heal().expect("writes");
        let shown: u64 = run("date", &["+%s"]).1.parse().expect("seconds");
        assert!(shown.abs_diff(now()) < 60, "{shown}");
        assert!(shim.counts().expect("reads")[2] > 0);
    }
}
