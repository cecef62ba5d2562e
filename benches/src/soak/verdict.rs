//! Judges a soak: memory must be flat, disk space bounded, and there may be no error.

use super::{Record, Sample};

/// The accepted change of memory over the judged time, as a fraction of its mean.
const FLAT: f64 = 0.10;

/// The accepted disk space, as a multiple of the live data: once for the database, and once for all other files.
const DISK: f64 = 4.0;

/// The same for all files together, which peak at different times.
const DISK_IN_ALL: f64 = 7.0;

/// The fixed part of that bound, which is mostly the WAL and its reserve.
const DISK_FIXED_BYTES: f64 = (500 << 20) as f64;

/// From so much live data on, the multiples hold without the fixed part. A million keys have more.
const LARGE_LIVE_BYTES: u64 = 250_000_000;

/// The verdict and its figures.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    /// Seconds for which memory was judged.
    pub span: f64,
    /// Mean memory of all members in that time, in bytes.
    pub memory: f64,
    /// The change of a straight line through the memory in that time, as a fraction of the mean.
    pub drift: f64,
    /// The difference of the highest and the lowest memory, as a fraction of the mean.
    pub swing: f64,
    /// The highest disk space of all samples, as a multiple of the live data.
    pub disk: f64,
    /// The same for the database (sled) alone.
    pub database: f64,
    /// The same for all other files: snapshots, WAL and reserved space. For etcd, these are all files.
    pub base: f64,
    /// The criteria that are not met.
    pub wrong: Vec<String>,
}

/// Judges a record: memory after the settling time, disk space and errors from the start on.
pub fn judge(record: &Record) -> Verdict {
    let samples: Vec<&Sample> = record.samples.iter().filter(|sample| sample.at >= record.settling).collect();
    let memory = |sample: &Sample| (sample.anonymous + sample.file) as f64;
    let points: Vec<(f64, f64)> = samples.iter().map(|sample| (sample.at, memory(sample))).collect();
    let mean = points.iter().map(|point| point.1).sum::<f64>() / points.len().max(1) as f64;
    let span = points.last().map_or(0.0, |point| point.0) - points.first().map_or(0.0, |point| point.0);
    let part = |value: f64| if mean > 0.0 { value / mean } else { 0.0 };
    let drift = part(slope(&points) * span);
    let most = points.iter().map(|point| point.1).fold(0.0, f64::max);
    let least = points.iter().map(|point| point.1).fold(f64::MAX, f64::min);
    let live = (record.live_bytes * record.members as u64).max(1) as f64;
    let peak = |bytes: fn(&Sample) -> u64| record.samples.iter().map(bytes).max().unwrap_or(0) as f64 / live;
    let (disk, database) = (peak(|sample| sample.disk), peak(database_bytes));
    let base = peak(|sample| sample.disk.saturating_sub(database_bytes(sample)));
    let mut wrong = Vec::new();
    if drift.abs() > FLAT {
        wrong.push(format!(
            "memory changes by {:.1} % over {span:.0} s, more than {:.0} %",
            drift * 100.0,
            FLAT * 100.0
        ));
    }
    if points.len() < 2 || record.background.is_empty() {
        wrong.push("the run is incomplete".to_owned());
    }
    wrong.extend(record.background.iter().filter(|(_, done)| *done == 0).map(|(name, _)| format!("no {name}")));
    let spaces = if record.live_bytes >= LARGE_LIVE_BYTES {
        vec![("the database", database, DISK), ("snapshots and WAL", base, DISK), ("all files", disk, DISK_IN_ALL)]
    } else {
        vec![("all files", disk, DISK_IN_ALL + DISK_FIXED_BYTES / record.live_bytes.max(1) as f64)]
    };
    for (files, times, most) in spaces {
        if times > most {
            wrong.push(format!("{files} reached {times:.2} times the live data, more than {most:.2} times"));
        }
    }
    wrong.extend(record.error.as_ref().map(|error| format!("an error: {error}")));
    Verdict { span, memory: mean, drift, swing: part(most - least), disk, database, base, wrong }
}

fn database_bytes(sample: &Sample) -> u64 {
    sample.disk_parts.get("store").copied().unwrap_or(0)
}

/// The slope of the linear regression.
fn slope(points: &[(f64, f64)]) -> f64 {
    let count = points.len().max(1) as f64;
    let (x, y) = points.iter().fold((0.0, 0.0), |(x, y), point| (x + point.0 / count, y + point.1 / count));
    let over: f64 = points.iter().map(|point| (point.0 - x) * (point.1 - y)).sum();
    let under: f64 = points.iter().map(|point| (point.0 - x).powi(2)).sum();
    if under > 0.0 { over / under } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// A record of 1,000 seconds. The functions give memory in bytes and disk space in MB, by the elapsed fraction of
    /// that time.
    fn record(memory: impl Fn(f64) -> f64, disk: impl Fn(f64) -> f64) -> Record {
        let sample = |n: i32| {
            let share = f64::from(n) / 100.0;
            Sample {
                at: share * 1_000.0,
                anonymous: memory(share) as u64,
                file: 0,
                members: Vec::new(),
                disk: disk(share) as u64 * MB,
                disk_parts: Default::default(),
                writes: 0.0,
                p50: 0.0,
                p99: 0.0,
                most: 0.0,
                cores: 0.0,
                load_average: 0.0,
            }
        };
        Record {
            command: String::new(),
            date: String::new(),
            machine: String::new(),
            server: String::new(),
            members: 3,
            rate: 1.0,
            maximum: None,
            live_bytes: 1_000 * MB,
            settling: 200.0,
            samples: (0..=100).map(sample).collect(),
            background: vec![("gets".into(), 1)],
            error: None,
        }
    }

    #[test]
    fn only_steady_memory_growth_fails() {
        let flat = |_| 5e6;
        assert_eq!(judge(&record(flat, |_| 9e3)).wrong, [""; 0]);
        let settling = |share: f64| 5e6 * (share / 0.2).min(1.0);
        assert_eq!(judge(&record(settling, |_| 9e3)).wrong, [""; 0]);
        let teeth = |share: f64| 5e6 + 1e6 * (share * 20.0).fract();
        let verdict = judge(&record(teeth, |_| 9e3));
        assert!(verdict.wrong.is_empty() && verdict.swing > 0.10, "{verdict:?}");
        let leak = |share: f64| 5e6 + 1e6 * share;
        let verdict = judge(&record(leak, |_| 9e3));
        assert!((verdict.drift - 0.8 / 5.6).abs() < 0.001 && verdict.wrong.len() == 1, "{verdict:?}");
    }

    #[test]
    fn neither_the_database_nor_the_other_files_may_use_the_limit_of_the_other() {
        for (database, base, failures) in [(9_000, 12_000, 0), (12_000, 12_000, 1), (13_000, 1, 1), (1, 13_000, 1)] {
            let mut record = record(|_| 5e6, |_| 1.0);
            record.samples[7].disk = (database + base) * MB;
            record.samples[7].disk_parts.insert("store".into(), database * MB);
            assert_eq!(judge(&record).wrong.len(), failures, "{database} and {base}");
        }
    }

    #[test]
    fn little_data_may_take_the_fixed_part_of_the_formula_and_no_more() {
        // Three members may each take 524 MB and 7 times 100 MB.
        for (disk_mb, failures) in [(3_670.0, 0), (3_680.0, 1)] {
            let small = Record { live_bytes: 100 * MB, ..record(|_| 5e6, |_| disk_mb) };
            assert_eq!(judge(&small).wrong.len(), failures, "{disk_mb} MB");
        }
    }

    #[test]
    fn disk_space_above_the_limit_and_errors_fail() {
        for at in [0.1, 0.5] {
            let peak = |share: f64| if share == at { 13e3 } else { 6e3 };
            let verdict = judge(&record(|_| 5e6, peak));
            assert!((verdict.disk - 13.0 / 3.0).abs() < 0.01 && verdict.wrong.len() == 1, "{verdict:?}");
        }
        let failed = Record { error: Some("broken".into()), ..record(|_| 5e6, |_| 1.0) };
        assert_eq!(judge(&failed).wrong, ["an error: broken"]);
        let killed = Record { background: Vec::new(), ..record(|_| 5e6, |_| 1.0) };
        assert_eq!(judge(&killed).wrong, ["the run is incomplete"]);
    }
}
