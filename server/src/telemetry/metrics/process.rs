//! What the kernel says about this process: memory, time, file descriptors, the network.

use prometheus::core::Collector;
use prometheus::{Counter, Gauge, IntCounterVec, Opts, Registry};
use rustix::process::{Resource, getrlimit};
use std::sync::LazyLock;

/// Counts the streams and connections that the listeners have ended. It is static, because the listeners outlive a
/// member and its metrics.
pub static PROTOCOL_ERRORS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let opts =
        Opts::new("mechi_protocol_errors_total", "Streams and connections that were ended for a protocol reason.");
    let errors = IntCounterVec::new(opts, &["ended"]).expect("the name is well formed");
    for ended in ["stream", "connection"] {
        errors.with_label_values(&[ended]).inc_by(0);
    }
    errors
});

/// `process_*` and `os_fd_*`, read from /proc at every scrape. A metric that cannot be read keeps its last value.
#[derive(Debug)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "most of the values come from /proc"))]
pub(super) struct Process {
    resident: Gauge,
    virtual_size: Gauge,
    virtual_max: Gauge,
    cpu_seconds: Counter,
    start_time: Gauge,
    open_fds: Gauge,
    max_fds: Gauge,
    fd_used: Gauge,
    fd_limit: Gauge,
    network_received: Counter,
    network_sent: Counter,
    log_lines_dropped: Counter,
}

impl Process {
    pub(super) fn new(registry: &Registry) -> Self {
        // Only Linux has /proc. Elsewhere, the metrics that come from there are left out, since they would read 0.
        let register = |name: &str, metric: Box<dyn Collector>| {
            let needs_proc = name.starts_with("process_") && !name.ends_with("_fds");
            if cfg!(target_os = "linux") || !needs_proc {
                registry.register(metric).expect("the name is unique");
            }
        };
        let gauge = |name, help| {
            let gauge = Gauge::new(name, help).expect("the name is well formed");
            register(name, Box::new(gauge.clone()));
            gauge
        };
        let counter = |name, help| {
            let counter = Counter::new(name, help).expect("the name is well formed");
            register(name, Box::new(counter.clone()));
            counter
        };

        for counters in [&PROTOCOL_ERRORS, &crate::telemetry::troubles::TOTAL] {
            registry.register(Box::new(IntCounterVec::clone(counters))).expect("the name is unique");
        }
        Self {
            resident: gauge("process_resident_memory_bytes", "Resident memory size in bytes."),
            virtual_size: gauge("process_virtual_memory_bytes", "Virtual memory size in bytes."),
            virtual_max: gauge(
                "process_virtual_memory_max_bytes",
                "Maximum amount of virtual memory available in bytes.",
            ),
            cpu_seconds: counter("process_cpu_seconds_total", "Total user and system CPU time spent in seconds."),
            start_time: gauge("process_start_time_seconds", "Start time of the process since unix epoch in seconds."),
            open_fds: gauge("process_open_fds", "Number of open file descriptors."),
            max_fds: gauge("process_max_fds", "Maximum number of open file descriptors."),
            fd_used: gauge("os_fd_used", "The number of used file descriptors."),
            fd_limit: gauge("os_fd_limit", "The file descriptor limit."),
            // Like Go's collector, these two counters come from `/proc/self/net/netstat`, which covers the whole
            // network namespace.
            network_received: counter(
                "process_network_receive_bytes_total",
                "Number of bytes received over the network by the process's network namespace.",
            ),
            network_sent: counter(
                "process_network_transmit_bytes_total",
                "Number of bytes sent over the network by the process's network namespace.",
            ),
            log_lines_dropped: counter(
                "mechi_log_lines_dropped_total",
                "Log lines dropped because no output took them.",
            ),
        }
    }

    /// Updates the metrics. Returns the size of the resident memory and of its file-backed part, in bytes, if the
    /// system reports them.
    pub(super) fn refresh(&self) -> Option<(f64, f64)> {
        let max_fds = open_files_limit();
        set(&self.max_fds, max_fds);
        set(&self.fd_limit, max_fds);
        // Subtract the descriptor that `read_dir` itself holds open.
        let open = std::fs::read_dir(crate::platform::OPEN_FDS).ok().map(|fds| fds.count().saturating_sub(1) as f64);
        set(&self.open_fds, open);
        set(&self.fd_used, open);

        raise_to(&self.log_lines_dropped, Some(crate::telemetry::logs::dropped_lines() as f64));
        self.refresh_from_proc()
    }

    #[cfg(target_os = "linux")]
    fn refresh_from_proc(&self) -> Option<(f64, f64)> {
        // Go's collector shows the largest number for "unlimited".
        self.virtual_max.set(getrlimit(Resource::As).current.unwrap_or(u64::MAX) as f64);

        let network = std::fs::read_to_string("/proc/self/net/netstat").unwrap_or_default();
        raise_to(&self.network_received, ip_bytes(&network, "InOctets"));
        raise_to(&self.network_sent, ip_bytes(&network, "OutOctets"));

        let process = procfs::process::Process::myself().ok()?;
        if let Ok(stat) = process.stat() {
            let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
            raise_to(&self.cpu_seconds, Some(seconds(stat.utime + stat.stime)));
            set(&self.start_time, procfs::boot_time_secs().ok().map(|boot| boot as f64 + seconds(stat.starttime)));
        }

        let memory = process.statm().ok()?;
        let bytes = |pages: u64| (pages * procfs::page_size()) as f64;
        self.resident.set(bytes(memory.resident));
        self.virtual_size.set(bytes(memory.size));
        Some((bytes(memory.resident), bytes(memory.shared)))
    }

    #[cfg(not(target_os = "linux"))]
    fn refresh_from_proc(&self) -> Option<(f64, f64)> {
        None
    }
}

/// The limit of open files, if there is one.
pub fn open_files_limit() -> Option<f64> {
    getrlimit(Resource::Nofile).current.map(|files| files as f64)
}

fn set(gauge: &Gauge, value: Option<f64>) {
    if let Some(value) = value {
        gauge.set(value);
    }
}

/// Brings a counter up to a total that is counted elsewhere.
fn raise_to(counter: &Counter, total: Option<f64>) {
    if let Some(total) = total {
        counter.inc_by((total - counter.get()).max(0.0));
    }
}

/// Reads a counter of the group `IpExt` from the text of `/proc/self/net/netstat`. The group has two lines: first the
/// names, then the values. `procfs` does not read this file.
#[cfg(target_os = "linux")]
fn ip_bytes(netstat: &str, name: &str) -> Option<f64> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let names = lines.next()?;
    let numbers = lines.next()?;

    let column = names.split_whitespace().position(|found| found == name)?;
    numbers.split_whitespace().nth(column)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_network_counters_are_read() {
        let netstat = "TcpExt: InOctets A\nTcpExt: 1 2\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 700 800\n";
        assert_eq!((ip_bytes(netstat, "InOctets"), ip_bytes(netstat, "OutOctets")), (Some(700.0), Some(800.0)));
        assert_eq!(ip_bytes("IpExt: A\n", "A"), None);
    }

    #[test]
    fn this_process_has_memory_and_files() {
        let process = Process::new(&Registry::new());
        process.refresh();
        assert!(process.resident.get() > 0.0 && process.fd_used.get() >= 3.0 && process.start_time.get() > 0.0);
    }
}
