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

/// The kernel's unit of CPU time and start time in /proc: 100 a second on every Linux that runs Rust's std.
const TICKS_PER_SECOND: f64 = 100.0;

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

        registry.register(Box::new(PROTOCOL_ERRORS.clone())).expect("the name is unique");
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
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();

        if let Some(times) = stat_times(&read("/proc/self/stat"), &read("/proc/stat")) {
            raise_to(&self.cpu_seconds, Some(times.cpu_seconds));
            self.start_time.set(times.start);
        }

        let status = read("/proc/self/status");
        set(&self.resident, status_bytes(&status, "VmRSS:"));
        set(&self.virtual_size, status_bytes(&status, "VmSize:"));
        let limits = read("/proc/self/limits");
        set(&self.virtual_max, limit(&limits, "Max address space"));

        let max_fds = open_files_limit();
        set(&self.max_fds, max_fds);
        set(&self.fd_limit, max_fds);
        // Subtract the descriptor that `read_dir` itself holds open.
        let open = std::fs::read_dir(crate::platform::OPEN_FDS).ok().map(|fds| fds.count().saturating_sub(1) as f64);
        set(&self.open_fds, open);
        set(&self.fd_used, open);

        let network = read("/proc/self/net/netstat");
        raise_to(&self.network_received, ip_bytes(&network, "InOctets"));
        raise_to(&self.network_sent, ip_bytes(&network, "OutOctets"));

        raise_to(&self.log_lines_dropped, Some(crate::telemetry::logs::dropped_lines() as f64));
        status_bytes(&status, "VmRSS:").zip(status_bytes(&status, "RssFile:"))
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
/// names, then the values.
fn ip_bytes(netstat: &str, name: &str) -> Option<f64> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let names = lines.next()?;
    let numbers = lines.next()?;

    let column = names.split_whitespace().position(|found| found == name)?;
    numbers.split_whitespace().nth(column)?.parse().ok()
}

struct Times {
    cpu_seconds: f64,
    /// The start of the process, in seconds of Unix time.
    start: f64,
}

/// Reads the process's times from the texts of `/proc/self/stat` and `/proc/stat`.
fn stat_times(own: &str, machine: &str) -> Option<Times> {
    // The command's name is in parentheses and may itself hold spaces and parentheses.
    let after_name = &own[own.rfind(')')? + 1..];
    let field = |position: usize| after_name.split_whitespace().nth(position)?.parse::<f64>().ok();
    let user_ticks = field(11)?;
    let system_ticks = field(12)?;
    let start_ticks_after_boot = field(19)?;

    let boot_seconds: f64 = machine.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    Some(Times {
        cpu_seconds: (user_ticks + system_ticks) / TICKS_PER_SECOND,
        start: boot_seconds + start_ticks_after_boot / TICKS_PER_SECOND,
    })
}

/// Reads a size in kB from the text of `/proc/self/status`, and converts it to bytes.
fn status_bytes(status: &str, name: &str) -> Option<f64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<f64>().ok()? * 1024.0)
}

/// Reads a soft limit from the text of `/proc/self/limits`.
fn limit(limits: &str, name: &str) -> Option<f64> {
    let soft = limits.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?;
    // Go's collector shows the largest number for `unlimited`.
    if soft == "unlimited" { Some(u64::MAX as f64) } else { soft.parse().ok() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_files_are_read() {
        let own = "7 (a (b) c) S 1 7 7 0 -1 0 0 0 0 0 250 50 0 0 20 0 4 0 1000 0 0 0";
        let times = stat_times(own, "cpu 1\nbtime 5000\n").unwrap();
        assert_eq!((times.cpu_seconds, times.start), (3.0, 5010.0));
        assert!(stat_times("", "").is_none());
        assert_eq!(status_bytes("VmSize:\t 8 kB\nVmRSS:\t 4 kB\n", "VmRSS:"), Some(4096.0));
        let limits = "Max open files            1024                 4096                 files\n\
                      Max address space         unlimited            unlimited            bytes\n";
        assert_eq!(limit(limits, "Max open files"), Some(1024.0));
        assert_eq!(limit(limits, "Max address space"), Some(u64::MAX as f64));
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
