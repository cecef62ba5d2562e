//! The CPU time, memory and disk space of a process.

use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

pub use mechi_harness::process::disk_bytes as disk;

/// The CPU time (user and system) of a process so far, with all its threads, also those that have ended.
#[allow(unsafe_code)]
pub fn cpu(pid: u32) -> Result<Duration> {
    // Linux's id of a process's clock. `/proc` has that time only in steps of 10 ms.
    let clock = i32::try_from(pid).ok().filter(|pid| (1..1 << 28).contains(pid)).map(|pid| (!pid << 3) | 2);
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`.
    let is_read = clock.is_some_and(|clock| unsafe { libc::clock_gettime(clock as _, &raw mut time) } == 0);
    ensure!(is_read, "process {pid} does not exist");
    Ok(Duration::new(time.tv_sec.try_into()?, time.tv_nsec.try_into()?))
}

/// A thread of a process.
pub struct Thread {
    /// Its name, which Linux cuts to 15 bytes.
    pub name: String,
    /// Its CPU time (user and system) so far.
    pub cpu: Duration,
}

/// The running threads of a process, by their ids.
pub fn threads(pid: u32) -> Result<BTreeMap<u32, Thread>> {
    let mut threads = BTreeMap::new();
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let task = task?;
        let read = |file| fs::read_to_string(task.path().join(file));
        // The thread may have ended.
        let (Ok(name), Ok(schedstat)) = (read("comm"), read("schedstat")) else { continue };

        let (nanoseconds, _) = schedstat.split_once(' ').context("an unknown form of schedstat")?;
        let thread = Thread { name: name.trim_end().to_owned(), cpu: Duration::from_nanos(nanoseconds.parse()?) };
        threads.insert(task.file_name().to_string_lossy().parse()?, thread);
    }
    Ok(threads)
}

/// Drops all files below a folder from the page cache. No process may have them mapped.
pub fn uncache(folder: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            uncache(&path)?;
        } else if path.is_file() {
            // The kernel does not drop dirty pages.
            let file = fs::File::open(&path)?;
            file.sync_data()?;
            #[cfg(target_os = "linux")]
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

/// The bytes that a process has read from disks so far.
pub fn disk_reads(pid: u32) -> Result<u64> {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).with_context(|| format!("process {pid}"))?;
    io.lines()
        .find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok())
        .context("an unknown form of /proc/PID/io")
}

/// The resident memory of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Anonymous memory in bytes.
    pub anonymous: u64,
    /// Mapped files in bytes. The kernel can evict them.
    pub file: u64,
    /// The highest sum of both since [`reset_peak`].
    pub peak: u64,
}

impl Memory {
    /// The sum of both.
    pub fn rss(self) -> u64 {
        self.anonymous + self.file
    }

    /// The memory of several processes.
    pub fn sum(self, other: Self) -> Self {
        Self { anonymous: self.anonymous + other.anonymous, file: self.file + other.file, peak: self.peak + other.peak }
    }
}

/// The memory of a process.
pub fn memory(pid: u32) -> Result<Memory> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).with_context(|| format!("process {pid}"))?;
    memory_of(&status).context("an unknown form of /proc/PID/status")
}

fn memory_of(status: &str) -> Option<Memory> {
    let kib = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
    };
    Some(Memory { anonymous: kib("RssAnon")?, file: kib("RssFile")? + kib("RssShmem")?, peak: kib("VmHWM")? })
}

/// Resets the peak of a process to its current memory.
pub fn reset_peak(pid: u32) -> Result<()> {
    fs::write(format!("/proc/{pid}/clear_refs"), "5").with_context(|| format!("process {pid}"))
}

/// The disk space of each direct subfolder, by name.
pub fn disk_parts(folder: &Path) -> BTreeMap<String, u64> {
    let Ok(entries) = fs::read_dir(folder) else { return BTreeMap::new() };
    let parts = entries.filter_map(Result::ok).filter(|entry| entry.path().is_dir());
    parts.map(|entry| (entry.file_name().to_string_lossy().into_owned(), disk(&entry.path()))).collect()
}

/// The load averages over one, five and fifteen minutes.
pub fn load_average() -> [f64; 3] {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let mut numbers = text.split(' ').map(|number| number.parse().unwrap_or_default());
    [(); 3].map(|()| numbers.next().unwrap_or_default())
}

/// The context switches of a process's threads, voluntary or not.
pub fn context_switches(pid: u32) -> Result<u64> {
    let mut sum = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have ended.
        let status = fs::read_to_string(task?.path().join("status")).unwrap_or_default();
        let counts = status.lines().filter_map(|line| line.split_once("ctxt_switches:")?.1.trim().parse::<u64>().ok());
        sum += counts.sum::<u64>();
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_includes_threads_that_have_ended() {
        let spin = || {
            let own = || Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime));
            while own().expect("a time") < Duration::from_millis(3) {}
        };
        let before = cpu(std::process::id()).expect("it runs");
        std::thread::spawn(spin).join().expect("it ends");
        assert!(cpu(std::process::id()).expect("it runs") - before >= Duration::from_millis(3));
        cpu(u32::MAX).expect_err("no such process");
    }

    #[test]
    fn memory_is_split_into_anonymous_and_file() {
        let status = "Name:\tx\nVmHWM:\t    40 kB\nRssAnon:\t   10 kB\nRssFile:\t   20 kB\nRssShmem:\t    1 kB\n";
        let memory = memory_of(status).expect("known");
        assert_eq!(memory, Memory { anonymous: 10 << 10, file: 21 << 10, peak: 40 << 10 });
        assert_eq!(memory.sum(memory).rss(), 62 << 10);
        assert_eq!(memory_of("Name:\tx\n"), None);
    }

    #[test]
    fn disk_space_is_summed_by_folder() {
        let folder = tempfile::tempdir().expect("a folder");
        for (name, bytes) in [("wal", 100_000), ("snap", 10)] {
            fs::create_dir(folder.path().join(name)).expect("made");
            fs::write(folder.path().join(name).join("file"), vec![1; bytes]).expect("written");
        }
        let parts = disk_parts(folder.path());
        assert!(parts["wal"] >= 100_000 && parts["snap"] < 100_000, "{parts:?}");
        assert_eq!(disk(folder.path()), parts.values().sum::<u64>());
        assert_eq!(disk(Path::new("/nowhere")), 0);
    }

    #[test]
    fn this_process_can_be_read() {
        let pid = std::process::id();
        assert!(memory(pid).expect("runs").rss() > 0);
        cpu(pid).expect("runs");
    }
}
