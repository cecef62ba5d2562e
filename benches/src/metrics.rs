//! The figures of a comparison, with their units.

/// Whether a higher or a lower value is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Better {
    More,
    Less,
}

/// One figure.
#[derive(Debug)]
pub struct Metric {
    /// Its name in results and on the command line.
    pub name: &'static str,
    /// Its title in the table.
    pub title: &'static str,
    /// Its unit.
    pub unit: &'static str,
    /// Whether a higher or a lower value is better.
    pub better: Better,
}

const fn more(name: &'static str, title: &'static str, unit: &'static str) -> Metric {
    Metric { name, title, unit, better: Better::More }
}

const fn less(name: &'static str, title: &'static str, unit: &'static str) -> Metric {
    Metric { name, title, unit, better: Better::Less }
}

impl Metric {
    /// How many times better Mechi's value is than etcd's.
    pub fn ratio(&self, etcd: f64, mechi: f64) -> f64 {
        match self.better {
            Better::More => mechi / etcd,
            Better::Less => etcd / mechi,
        }
    }
}

/// All figures, in the order of the table.
pub static METRICS: &[Metric] = &[
    more("put_1", "puts, one member, 256 clients, new keys", "1/s"),
    more("put_one_key_1", "puts, one member, 256 clients, one key", "1/s"),
    more("put_random_1", "puts, one member, 256 clients, overwriting 100 k keys", "1/s"),
    more("put_3", "puts, three members, 256 clients", "1/s"),
    less("put_3_cpu", "CPU per put, three members, all processes", "µs"),
    less("put_1_cpu", "CPU per put, one member", "µs"),
    more("put_3_all", "puts, three members, clients spread over all", "1/s"),
    more("txn_1", "guarded Txn-puts, one member, 256 clients", "1/s"),
    more("txn_3", "guarded Txn-puts, three members, 256 clients", "1/s"),
    less("thread_all", "the leader's CPU per watched guarded write, three members, 256 clients", "µs"),
    less("thread_connections", "of that, the threads for connections, with the fast path", "µs"),
    less("thread_driver", "of that, the driver's thread", "µs"),
    less("thread_wal", "of that, the WAL's thread", "µs"),
    less("thread_apply", "of that, the apply thread", "µs"),
    less("thread_keeper", "of that, the keeper's thread", "µs"),
    less("thread_watch", "of that, the watch thread", "µs"),
    less("thread_others", "of that, the store's threads and all others", "µs"),
    less("thread_busiest", "the busiest of the threads driver, WAL, apply, keeper and watch", "µs"),
    less("tail_p999", "guarded writes, one member, 256 clients for 16 s, p99.9", "ms"),
    less("tail_max", "the slowest of them", "ms"),
    less("lone_put_1_p50", "lone client's put, one member, p50", "ms"),
    less("lone_put_1_p99", "lone client's put, one member, p99", "ms"),
    less("fdatasync", "the disk's own write and fdatasync right after that, p50", "ms"),
    less("bare_put", "a request to a server that only writes and syncs, p50", "ms"),
    less("lone_put_1_switches", "context switches of that member per put", "switches"),
    less("lone_put_3_p50", "lone client's put, three members, p50", "ms"),
    less("lone_put_3_p99", "lone client's put, three members, p99", "ms"),
    less("busy_put_p50", "lone client's put on a busy machine, one member, p50", "ms"),
    less("busy_put_p99", "lone client's put on a busy machine, one member, p99", "ms"),
    less("beside_writes_1", "lone client's put beside a client with 512 open puts, p99", "ms"),
    less("beside_writes_10", "the same with 5,120", "ms"),
    less("beside_lists_1", "lone client's put beside a client with one open list of 500 keys, p99", "ms"),
    less("beside_lists_10", "the same with ten", "ms"),
    less("busy_get_p50", "lone client's get on a busy machine, one member, p50", "ms"),
    less("busy_get_p99", "lone client's get on a busy machine, one member, p99", "ms"),
    more("apiserver", "guarded writes in an apiserver's mix, three members, 16 clients", "1/s"),
    less("plain_cpu", "CPU per put without TLS, one member, 16 clients", "µs"),
    less("tls_cpu", "the same with TLS and client certificates", "µs"),
    less("half_load_p50", "puts at half of etcd's maximum, three members, p50", "ms"),
    less("half_load_p99", "puts at half of etcd's maximum, three members, p99", "ms"),
    less("half_load_p999", "puts at half of etcd's maximum, three members, p99.9", "ms"),
    less("half_load_cpu", "CPU per put at half of etcd's maximum, three members", "µs"),
    more("get_1", "linearizable gets, one member, 256 clients", "1/s"),
    more("get_3", "linearizable gets, three members, 256 clients", "1/s"),
    more("sget_1", "serializable gets, one member, 256 clients", "1/s"),
    more("sget_3", "serializable gets, three members, 256 clients", "1/s"),
    less("list_300k", "list of 300 k keys of 37 + 256 bytes", "ms"),
    less("list_300k_cpu", "CPU per key of that list", "µs"),
    less("page_300k_p50", "page of 500 of 300 k keys, pinned revision, p50", "ms"),
    less("list_1m", "list of a million keys", "ms"),
    less("list_1m_cpu", "CPU per key of that list", "µs"),
    less("list_1m_extra", "peak memory beyond the fill's after three such lists", "MB"),
    less("page_1m_p50", "page of 500 of a million keys, pinned revision, p50", "ms"),
    more("watch", "watch events, 1,000 watchers on 1,000 streams", "1/s"),
    more("watch_shared", "watch events, 1,000 watchers on 10 streams", "1/s"),
    more("keep_alive", "lease keep-alives, 256 streams", "1/s"),
    less("rss_1m", "RSS at a million keys of 37 + 256 bytes, live", "MB"),
    less("rss_1m_anonymous", "of that, anonymous", "MB"),
    less("rss_1m_file", "of that, mapped files", "MB"),
    less("rss_1m_restarted", "RSS at a million keys after a restart", "MB"),
    less("rss_1m_restarted_anonymous", "of that, anonymous", "MB"),
    less("rss_1m_restarted_file", "of that, mapped files", "MB"),
    less("disk_1m", "disk at a million keys, live", "MB"),
    less("restart_1m", "restart after SIGTERM with a million keys, to the first linearizable read", "ms"),
    less("restart_1m_cpu", "CPU of that restart", "ms"),
    less("restart_1m_killed", "the same after kill -9", "ms"),
    less("stream_bytes", "memory per watch stream, 10 k streams", "KB"),
    less("watch_bytes", "memory per 100 k watches on 10 streams", "MB"),
    less("failover", "kill -9 of the leader to the next acknowledged write, three members", "ms"),
    less("empty_start", "start of an empty member, until it leads", "ms"),
    less("empty_rss", "its RSS", "MB"),
    less("empty_disk", "its disk space", "MB"),
    less("restart_1g", "restart after kill -9 with 1 GiB in values of 4 KiB, to the first read", "ms"),
    less("restart_1g_cpu", "CPU of that restart", "ms"),
    less("restart_1g_settled_cpu", "CPU of a restart with 1 GiB and of the next 15 s", "ms"),
    less("rest_cpu", "CPU of one of three members with 40 MB, at rest", "ms/s"),
    less("rest_reads", "its reads from the disk", "kB/s"),
    less("rest_anonymous", "its anonymous memory", "MB"),
    less("rate_100_cpu", "CPU per put of 2 KiB at 100 a second, three members", "µs"),
    less("rate_100_p50", "p50 of these puts", "ms"),
    less("rate_1000_cpu", "CPU per put of 2 KiB at 1,000 a second, three members", "µs"),
    less("rate_1000_p50", "p50 of these puts", "ms"),
    less("steady_anonymous", "peak anonymous memory at 1,000 puts/s of 2 KiB, with compactions", "MB"),
    less("steady_files", "peak of the database's files there, against that of the uncompacted bytes", "times"),
    less("steady_5_anonymous", "peak of anonymous memory if compactions keep five minutes", "MB"),
    less("steady_5_revision", "of that, for each further retained revision", "B"),
    less("steady_5_files", "peak of the database's files there, against that of the uncompacted bytes", "times"),
    less("objects_write_cpu", "Kubernetes' objects: CPU per write, one member", "µs"),
    less("objects_disk", "Kubernetes' objects: disk", "MB"),
    less("objects_rss", "Kubernetes' objects: RSS after the writes", "MB"),
    less("objects_anonymous", "of that, anonymous", "MB"),
    less("objects_peak", "Kubernetes' objects: peak of anonymous memory", "MB"),
    less("objects_restart", "Kubernetes' objects: restart to the first linearizable read", "ms"),
    less("objects_cold_restart", "that restart with a cold page cache", "ms"),
    less("objects_cold_list", "list of all pods right after the cold restart", "ms"),
    less("objects_cold_list_cpu", "CPU of that list", "ms"),
    less("huge_put_cpu", "CPU per put of the last quarter of 5 million keys and 8 GiB, in a cgroup of 2 GiB", "µs"),
    less("huge_put_growth", "the same against the first quarter", "times"),
    less("huge_get_cpu", "CPU of a lone client's random get in 8 GiB that do not fit into memory", "µs"),
    less("huge_anonymous", "anonymous memory there", "MB"),
];

/// The figure of this name.
pub fn find(name: &str) -> Option<&'static Metric> {
    METRICS.iter().find(|metric| metric.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        for metric in METRICS {
            assert!(std::ptr::eq(find(metric.name).expect("listed"), metric), "{} is listed twice", metric.name);
        }
    }

    #[test]
    fn a_ratio_above_one_means_that_mechi_is_better() {
        let metric = |name| find(name).expect("listed");
        assert_eq!(metric("put_3").ratio(10.0, 30.0), 3.0);
        assert_eq!(metric("failover").ratio(1_000.0, 10.0), 100.0);
    }
}
