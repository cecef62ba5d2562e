//! Controls a member that runs under valgrind's callgrind, and reads its profiles.
//!
//! The keeper works by the clock, so its instructions fall into whichever measurement is running. callgrind therefore
//! counts each thread separately, and a [`Dump`] sorts the threads by name into two profiles.

use anyhow::{Context, Result, ensure};
use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The threads that serve requests, beside tokio's workers.
const REQUEST_THREADS: [&str; 4] = ["driver", "wal", "apply", "watch"];

/// The command that runs a program under callgrind, which will write its dumps into the empty folder `dumps`.
pub fn wrapper(dumps: &Path) -> Vec<String> {
    vec![
        "valgrind".into(),
        "--tool=callgrind".into(),
        // Valgrind runs one thread at a time. Without fair scheduling, sled's spinning threads starve the WAL's.
        "--fair-sched=yes".into(),
        "--instr-atstart=no".into(),
        "--separate-threads=yes".into(),
        // Absolute positions allow profiles to be concatenated.
        "--compress-pos=no".into(),
        format!("--callgrind-out-file={}/out", dumps.display()),
    ]
}

/// A process that was started with [`wrapper`].
pub struct Callgrind {
    pid: u32,
    dumps: PathBuf,
}

/// The instructions since the last dump or reset.
#[derive(Default)]
pub struct Dump {
    /// The threads that serve requests.
    pub requests: Profile,
    /// All other threads: mainly the keeper and the store's.
    pub background: Profile,
}

impl Callgrind {
    /// Starts counting in process `pid`.
    pub fn attach(pid: u32, dumps: &Path) -> Result<Self> {
        let callgrind = Self { pid, dumps: dumps.to_owned() };
        callgrind.command(&["instrumentation", "on"])?;
        Ok(callgrind)
    }

    /// Sets all counts to zero.
    pub fn reset(&self) -> Result<()> {
        self.command(&["zero"]).map(drop)
    }

    /// Takes the counts, and sets them to zero.
    pub fn dump(&self) -> Result<Dump> {
        let threads = self.command(&["-c", "dump", "-c", "v.info", "scheduler"])?;
        let request_threads = self.request_threads(&threads)?;

        let mut dump = Dump::default();
        for entry in fs::read_dir(&self.dumps)? {
            // A dump's files are named `out.PART-THREAD`.
            let path = entry?.path();
            let Some((_, thread)) = path.extension().and_then(|name| name.to_str()?.split_once('-')) else { continue };

            let profile = Profile::parse(&fs::read_to_string(&path)?)?;
            if request_threads.contains(&thread.parse()?) {
                dump.requests.add(&profile);
            } else {
                dump.background.add(&profile);
            }
            fs::remove_file(&path)?;
        }
        Ok(dump)
    }

    /// Valgrind's numbers of the threads that serve requests. `listing` has lines like `Thread 2: ... (lwpid 4711)`.
    fn request_threads(&self, listing: &str) -> Result<HashSet<u32>> {
        let mut numbers = HashSet::new();
        for line in listing.lines().filter_map(|line| line.strip_prefix("Thread ")) {
            let (number, _) = line.split_once(':').context("a thread without a number")?;
            let (_, id) = line.trim_end_matches(')').split_once("(lwpid ").context("a thread without an id")?;

            // A thread of the store may have ended since the listing.
            let name = fs::read_to_string(format!("/proc/{}/task/{id}/comm", self.pid)).unwrap_or_default();
            if name.starts_with("tokio") || REQUEST_THREADS.contains(&name.trim_end()) {
                numbers.insert(number.parse()?);
            }
        }

        ensure!(numbers.len() > REQUEST_THREADS.len(), "some threads of the member are missing in:\n{listing}");
        Ok(numbers)
    }

    fn command(&self, words: &[&str]) -> Result<String> {
        let output = Command::new("vgdb").arg(format!("--pid={}", self.pid)).args(words).output();
        let output = output.context("start vgdb; Debian has it in the package valgrind")?;
        ensure!(output.status.success(), "vgdb {words:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// The instructions of some threads, by function.
#[derive(Default)]
pub struct Profile {
    /// The sum over all functions.
    pub instructions: u64,
    /// The lines between the header and the totals, in callgrind's format.
    body: String,
}

impl Profile {
    fn parse(text: &str) -> Result<Self> {
        let (_, rest) = text.split_once("\nsummary:").context("a dump without a summary")?;
        let (_, rest) = rest.split_once('\n').context("a dump without a body")?;
        let (body, totals) = rest.rsplit_once("totals:").context("a dump without totals")?;
        Ok(Self { instructions: totals.trim().parse()?, body: body.to_owned() })
    }

    /// Adds another profile of the same process.
    pub fn add(&mut self, other: &Self) {
        self.instructions += other.instructions;
        self.body.push_str(&other.body);
    }

    /// The instructions in calls of functions with `word` in their path, from functions without it.
    pub fn instructions_within(&self, word: &str) -> Result<u64> {
        // Only the first mention of a function has its name after its number.
        let mut matches = HashMap::new();
        let mut has_word = |function: &str| {
            let (number, name) = function.split_once(' ').unwrap_or((function, ""));
            *matches.entry(number.to_owned()).or_insert_with(|| name.contains(word))
        };

        let mut sum = 0;
        let mut is_caller_within = false;
        let mut is_callee_within = false;
        let mut lines = self.body.lines();
        while let Some(line) = lines.next() {
            match line.split_once('=') {
                Some(("fn", function)) => is_caller_within = has_word(function),
                Some(("cfn", function)) => is_callee_within = has_word(function),
                Some(("calls", _)) if is_callee_within && !is_caller_within => {
                    let (_, cost) =
                        lines.next().and_then(|line| line.split_once(' ')).context("a call without cost")?;
                    sum += cost.trim().parse::<u64>()?;
                }
                _ => {}
            }
        }
        Ok(sum)
    }

    /// Writes a file for `callgrind_annotate`.
    pub fn save(&self, path: &Path) -> Result<()> {
        let Self { instructions, body } = self;
        let text = format!("# callgrind format\npositions: line\nevents: Ir\n{body}totals: {instructions}\n");
        fs::write(path, text).with_context(|| format!("write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_calls_count_once_in_each_added_profile() {
        let text = "events: Ir\nsummary: 35\n\nfn=(1) step\n0 5\ncfn=(2) step_scrub\ncalls=1 0\n0 30\n\n\
                    fn=(2)\n0 10\ncfn=(3) scrub::sector\ncalls=4 0\n0 20\n\nfn=(3)\n0 20\n\ntotals: 35\n";
        let mut profile = Profile::parse(text).unwrap();
        profile.add(&Profile::parse(text).unwrap());

        assert_eq!(profile.instructions, 70);
        assert_eq!(profile.instructions_within("scrub").unwrap(), 60);
        assert_eq!(profile.instructions_within("flush").unwrap(), 0);
        assert!(Profile::parse(&text[..40]).is_err(), "an incomplete dump");
    }
}
