//! Puts load on running servers, for example while they are profiled.
//!
//! Without `--rate` it runs a closed loop. With `--rate` it runs an open loop, whose latencies count from the time at
//! which an operation was due. With `--pids` it also prints the CPU time of those processes per operation.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};
use mechi_benches::arguments::{keys, rate, shape};
use mechi_benches::load::drive::{Extent, Shape, closed, open};
use mechi_benches::load::lease::keep_alives;
use mechi_benches::load::limits::{IN_FLIGHT_MAX, PODS_MAX, VALUE_BYTES_MAX, VALUE_BYTES_MIN};
use mechi_benches::load::pool::on_this_thread;
use mechi_benches::load::report::Report;
use mechi_benches::load::work::{Gets, GuardedTxns, Keys, Puts, VALUE_BYTES, Work, range_end};
use mechi_benches::{objects, process, table};
use mechi_harness::arguments::time;
use mechi_harness::client::Client;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const WARM: Duration = Duration::from_millis(500);

/// Every Kubernetes has namespaces, and no load writes one.
const NAMESPACES: &str = "/registry/namespaces/";

const EXAMPLES: &str = "\
Examples:
  target/dist/load --work get --seconds 20 --pids $(pgrep -x mechi)
  target/dist/load --endpoints 127.0.0.1:2379,127.0.0.1:2381 --work put-random --keys 1000000 --rate 5000";

/// Put one kind of load on running servers, and print its throughput and latencies
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLES, allow_negative_numbers = true)]
struct Options {
    /// The servers' client addresses; the connections are spread over them
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Operation
    #[arg(long, default_value = "put", next_line_help = true)]
    work: Kind,
    /// Number of keys that random puts and gets choose from; for objects, the number of pods
    #[arg(long, value_name = "N", default_value = "100000", value_parser = keys())]
    keys: u64,
    /// Bytes of each value, at most 16000
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = VALUE_BYTES,
        value_parser = RangedU64ValueParser::<usize>::new().range(VALUE_BYTES_MIN..=VALUE_BYTES_MAX)
    )]
    value_bytes: usize,
    /// C connections with S concurrent requests on each; --rate ignores S
    #[arg(long, value_name = "CxS", default_value = "16x16", value_parser = shape)]
    shape: Shape,
    /// Seconds to measure, after half a second of warm-up
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = time(1.0, 0.1..=86_400.0))]
    seconds: Duration,
    /// Start this many operations per second, without waiting for responses [default: a closed loop]
    #[arg(long, value_name = "N", value_parser = rate())]
    rate: Option<f64>,
    /// The servers' processes, to print their CPU time per operation
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    pids: Vec<u32>,
    /// Write into the store of a Kubernetes, or write objects into any store that has keys. Both can damage its data
    #[arg(long)]
    allow_other_keys: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    /// New keys
    Put,
    /// The same key
    PutOne,
    /// Random keys
    PutRandom,
    /// Guarded writes, as Kubernetes sends them
    Txn,
    /// Linearizable reads of random keys, after writing all of them
    Get,
    /// The same, serializable
    Sget,
    /// Renewals of one lease on each stream, at the first endpoint and in a closed loop
    Lease,
    /// kube-apiserver's writes and compactions for --keys pods, at the first endpoint; the store must be empty
    Objects,
}

fn main() -> Result<()> {
    let options = mechi_text::arguments::parse::<Options>();
    check_pids(&options)?;
    if !options.allow_other_keys {
        refuse_kubernetes(&options.endpoints)?;
    }

    let (keys, value_bytes) = (options.keys, options.value_bytes);
    let report = match options.work {
        Kind::Put => run(&options, Puts::new(Keys::New(0), value_bytes))?,
        Kind::PutOne => run(&options, Puts::new(Keys::One, value_bytes))?,
        Kind::PutRandom => run(&options, Puts::new(Keys::Random(keys), value_bytes))?,
        Kind::Txn => {
            // In an open loop every operation in flight is a client of its own.
            let clients = options.rate.map_or(options.shape.clients(), |_| IN_FLIGHT_MAX);
            run(&options, GuardedTxns::new(0, clients, value_bytes))?
        }
        Kind::Lease => {
            ensure!(options.rate.is_none(), "keep-alives have no open loop, and take no --rate");

            let streams = (options.shape.connections, options.shape.streams);
            keep_alives(&options.endpoints[0], streams, (WARM, options.seconds), &|| cpu(&options))?
        }
        Kind::Objects => write_objects(&options)?,
        Kind::Get | Kind::Sget => {
            let fill = Puts::new(Keys::New(0), value_bytes);
            closed(&options.endpoints, Shape::MANY, Extent::Count(keys), fill, &|| Duration::ZERO).context("fill")?;
            run(&options, Gets::new(Keys::Random(keys), matches!(options.work, Kind::Sget)))?
        }
    };

    check_pids(&options)?;
    println!(
        "{} {}/s; p50 {} p99 {} p99.9 {} max {} ms; load {} µs{}; load average {:?}",
        options.work.to_possible_value().expect("none is hidden").get_name(),
        table::number(report.per_second()),
        table::number(report.ms(0.5)),
        table::number(report.ms(0.99)),
        table::number(report.ms(0.999)),
        table::number(report.ms(1.0)),
        table::number(report.client_us()),
        if options.pids.is_empty() {
            String::new()
        } else {
            format!(", servers {} µs", table::number(report.server_us()))
        },
        process::load_average(),
    );
    Ok(())
}

fn write_objects(options: &Options) -> Result<Report> {
    let unset = Options::parse_from(["load"]);
    let settings = |options: &Options| (options.value_bytes, options.shape, options.seconds, options.rate);
    ensure!(settings(options) == settings(&unset), "objects take no --value-bytes, --shape, --seconds or --rate");
    ensure!(options.keys <= PODS_MAX, "--keys is {}, and objects allow at most {PODS_MAX} pods", options.keys);

    let endpoint = &options.endpoints[0];
    if !options.allow_other_keys {
        let keys = count_keys(endpoint, "\0", "\0".into())?;
        ensure!(keys == 0, "{endpoint} has {keys} keys, and this load would discard their history: use an empty store");
    }

    let (report, _) = objects::populate(endpoint, options.keys, &|| cpu(options), || Ok(()))?;
    Ok(report)
}

/// The loads write random bytes where Kubernetes keeps its pods. kube-apiserver could then list no pods.
fn refuse_kubernetes(endpoints: &[String]) -> Result<()> {
    for endpoint in endpoints {
        let namespaces = count_keys(endpoint, NAMESPACES, range_end(NAMESPACES))?;
        ensure!(namespaces == 0, "{endpoint} has keys of Kubernetes under {NAMESPACES}: use an empty store");
    }
    Ok(())
}

fn count_keys(endpoint: &str, first: &'static str, range_end: Bytes) -> Result<i64> {
    let request = pb::RangeRequest { key: first.into(), range_end, count_only: true, ..Default::default() };
    let count = on_this_thread(async {
        let mut client = Client::connect(endpoint).await?;
        Ok(client.kv.range(request).await?.into_inner().count)
    });
    count.with_context(|| format!("count the keys at {endpoint}"))
}

/// Fails unless all of `--pids` run, since [`cpu`] counts no time for a missing process.
fn check_pids(options: &Options) -> Result<()> {
    for pid in &options.pids {
        process::cpu(*pid).context("--pids")?;
    }
    Ok(())
}

fn cpu(options: &Options) -> Duration {
    options.pids.iter().filter_map(|pid| process::cpu(*pid).ok()).sum()
}

fn run(options: &Options, work: impl Work + 'static) -> Result<Report> {
    let cpu = || cpu(options);
    match options.rate {
        Some(rate) => open(&options.endpoints, options.shape.connections, rate, (WARM, options.seconds), work, &cpu),
        None => closed(&options.endpoints, options.shape, Extent::Time(WARM, options.seconds), work, &cpu),
    }
}
