//! Counts the instructions that one put, guarded Txn, get and watch event take in a running member.
//!
//! The member runs under valgrind's callgrind. Each row has two counts. The first covers the threads that serve
//! requests, while the row's requests run, less their instructions when idle. The second covers the keeper and the
//! store until the row's writes are flushed, without the scrubber. So each row begins with nothing left to flush.

use anyhow::{Context, Result, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, ValueEnum};
use mechi_benches::arguments::{MechiProgram, keys};
use mechi_benches::callgrind::{self, Callgrind};
use mechi_benches::load::drive::{Extent, Shape, closed};
use mechi_benches::load::fanout::{Watchers, fan_out};
use mechi_benches::load::library;
use mechi_benches::load::limits::DRAIN_MAX;
use mechi_benches::load::pool::on_this_thread;
use mechi_benches::load::work::{Gets, GuardedTxns, Keys, Puts, VALUE_BYTES, Work};
use mechi_client::{Client, Config};
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_proto::authpb::{Permission, permission};
use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// These flags keep the machine's speed out of the counts. Otherwise the member would log each slow request, and a slow
/// fsync would take writes off the fast path.
const FLAGS: [&str; 3] = ["--warning-unary-request-duration=1h", "--unsafe-no-fsync", "--bcrypt-cost=4"];

/// Time for which the idle member is measured.
const IDLE: Duration = Duration::from_secs(2);

/// The pause between two checks whether the member has flushed.
const FLUSH_POLL: Duration = Duration::from_millis(300);

const WATCHERS: Watchers = Watchers { connections: 2, streams: 25, watches: 1 };

/// A put that all watchers receive costs about as much as this many other operations.
const WATCHED_PUT_OPERATIONS: u64 = 10;

const EXAMPLE: &str = "\
Kinds:
  get sget put guarded-txn watch-event put-by-mechi-client put-over-TLS put-by-a-user put-by-a-user-over-TLS

Needs Debian's package valgrind.

Example:
  target/dist/instructions --only put,guarded-txn,get,watch-event
  callgrind_annotate --inclusive=yes target/instructions/callgrind.put.256 | head -60";

/// Count the instructions that a put, guarded Txn, get and watch event take in a running member
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLE, allow_negative_numbers = true)]
struct Options {
    #[command(flatten)]
    mechi: MechiProgram,
    /// Operations to measure of each kind
    #[arg(long, value_name = "N", default_value = "2000", value_parser = keys())]
    operations: u64,
    /// Measure only these kinds, listed below [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', hide_possible_values = true)]
    only: Vec<Operation>,
    /// Numbers of clients, except for watch events
    #[arg(
        long,
        value_name = "N,...",
        value_delimiter = ',',
        default_value = "1,256",
        value_parser = PossibleValuesParser::new(["1", "256"])
            .map(|clients| if clients == "1" { Shape::LONE } else { Shape::MANY })
    )]
    clients: Vec<Shape>,
    /// Write the profiles into this folder, two for each row
    #[arg(long, value_name = "DIR", default_value = "target/instructions")]
    out: PathBuf,
}

/// The kinds of operations, in the order of the rows. Users come last, since authentication stays enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Operation {
    Get,
    Sget,
    Put,
    GuardedTxn,
    WatchEvent,
    PutByMechiClient,
    #[value(name = "put-over-TLS")]
    PutOverTls,
    PutByAUser,
    #[value(name = "put-by-a-user-over-TLS")]
    PutByAUserOverTls,
}

fn main() -> Result<()> {
    let options = Options::parse();
    std::fs::create_dir_all(&options.out)?;

    println!("starting under valgrind");
    let dumps = tempfile::tempdir()?;
    let tls_port = Port::keep();
    let mut server = Server::temporary(Kind::Mechi, &FLAGS)?;
    server.program = Some(options.mechi.find());
    server.wrapper = callgrind::wrapper(dumps.path());
    let certified = library::add_tls_listener(&mut server, &tls_port)?;
    server.spawn()?;

    let load = Load::prepare(server.endpoint(), certified, options.operations)?;
    let callgrind = Callgrind::attach(server.pid().context("it runs")?, dumps.path())?;
    let meter = Meter::calibrate(callgrind, load, options.out.clone())?;

    println!("\n| path | clients | instructions per operation | idle share taken off | and in the background |");
    println!("| --- | --- | --- | --- | --- |");
    let mut has_users = false;
    for &operation in Operation::value_variants() {
        if !options.only.is_empty() && !options.only.contains(&operation) {
            continue;
        }
        if !has_users && matches!(operation, Operation::PutByAUser | Operation::PutByAUserOverTls) {
            on_this_thread(enable_authentication(Config::new([server.endpoint()]).request_timeout(DRAIN_MAX)))?;
            has_users = true;
        }

        let shapes = if operation == Operation::WatchEvent { &[Shape::LONE] } else { &options.clients[..] };
        for &shape in shapes {
            meter.print_row(operation, shape)?;
        }
    }

    println!("\nwhere they went: callgrind_annotate {}/callgrind.PATH.CLIENTS", options.out.display());
    Ok(())
}

/// Sends the operations.
struct Load {
    endpoint: String,
    certified: Config,
    /// The operations of a row, and the number of keys for puts and gets.
    operations: u64,
    /// All rows share it, since it remembers the revisions of its keys. Puts and gets use other keys.
    txns: Rc<RefCell<GuardedTxns>>,
}

impl Load {
    /// Creates the keys, and reads them so that their values stay in memory.
    fn prepare(endpoint: String, certified: Config, operations: u64) -> Result<Self> {
        let txns = Rc::new(RefCell::new(GuardedTxns::new(operations, Shape::MANY.clients(), VALUE_BYTES)));
        let load = Self { endpoint, certified, operations, txns };

        for operation in [Operation::Put, Operation::Get, Operation::GuardedTxn] {
            load.run(operation, Shape::MANY, operations)?;
        }
        load.wait_until_flushed()?;
        Ok(load)
    }

    /// Sends `count` operations, or watched puts of a similar cost. Returns the number of operations or events.
    fn run(&self, operation: Operation, shape: Shape, count: u64) -> Result<u64> {
        let anonymous = Config::new([self.endpoint.clone()]);
        let library_puts = |config: Config| {
            // Under valgrind on a busy machine, a put can outlast the client's default timeout.
            let config = config.request_timeout(DRAIN_MAX);
            library::puts(config, shape.clients() as u64, count).map(|()| count)
        };
        let shuffled = Keys::Shuffled { next: 0, keys: self.operations };

        match operation {
            Operation::Get => self.closed_loop(shape, count, Gets::new(shuffled, false)),
            Operation::Sget => self.closed_loop(shape, count, Gets::new(shuffled, true)),
            Operation::Put => self.closed_loop(shape, count, Puts::new(Keys::New(0), VALUE_BYTES)),
            Operation::GuardedTxn => self.closed_loop(shape, count, self.txns.clone()),
            Operation::WatchEvent => {
                let puts = Extent::Count(count.div_ceil(WATCHED_PUT_OPERATIONS));
                Ok(fan_out(&self.endpoint, WATCHERS, puts, VALUE_BYTES, &Duration::default)?.operations)
            }
            Operation::PutByMechiClient => library_puts(anonymous),
            Operation::PutByAUser => library_puts(anonymous.credentials("user", "secret")),
            Operation::PutOverTls | Operation::PutByAUserOverTls => library_puts(self.certified.clone()),
        }
    }

    fn closed_loop(&self, shape: Shape, count: u64, work: impl Work + 'static) -> Result<u64> {
        let to = std::slice::from_ref(&self.endpoint);
        Ok(closed(to, shape, Extent::Count(count), work, &Duration::default)?.operations)
    }

    fn wait_until_flushed(&self) -> Result<()> {
        let began = Instant::now();
        loop {
            let (_, metrics) = http_get(&self.endpoint, "/metrics")?;
            let gauge = |name: &str| {
                let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
                value.with_context(|| format!("the member has no metric {name}"))
            };
            if gauge("mechi_store_flushed_revision")? >= gauge("etcd_debugging_mvcc_current_revision")? {
                return Ok(());
            }

            ensure!(began.elapsed() < DRAIN_MAX, "the member has not flushed within {DRAIN_MAX:?}");
            std::thread::sleep(FLUSH_POLL);
        }
    }
}

/// Measures the rows.
struct Meter {
    callgrind: Callgrind,
    load: Load,
    out: PathBuf,
    /// The instructions of the threads that serve requests, without any request.
    idle_per_second: f64,
}

impl Meter {
    fn calibrate(callgrind: Callgrind, load: Load, out: PathBuf) -> Result<Self> {
        callgrind.reset()?;
        std::thread::sleep(IDLE);
        let idle_per_second = callgrind.dump()?.requests.instructions as f64 / IDLE.as_secs_f64();
        Ok(Self { callgrind, load, out, idle_per_second })
    }

    fn print_row(&self, operation: Operation, shape: Shape) -> Result<()> {
        // A run of one operation counts the connections and the login, which costs more than a hundred puts.
        self.callgrind.reset()?;
        let setup_operations = self.load.run(operation, shape, 1)?;
        let setup = self.callgrind.dump()?.requests.instructions;

        self.callgrind.reset()?;
        let began = Instant::now();
        let operations = self.load.run(operation, shape, self.load.operations)?;
        let idle = self.idle_per_second * began.elapsed().as_secs_f64();
        let mut dump = self.callgrind.dump()?;

        self.load.wait_until_flushed()?;
        dump.background.add(&self.callgrind.dump()?.background);

        let name = operation.to_possible_value().expect("none is hidden").get_name().to_owned();
        let clients = if operation == Operation::WatchEvent { WATCHERS.total() } else { shape.clients() };
        dump.requests.save(&self.out.join(format!("callgrind.{name}.{clients}")))?;
        dump.background.save(&self.out.join(format!("callgrind.background.{name}.{clients}")))?;

        let requests = dump.requests.instructions.saturating_sub(setup) as f64;
        let each = (requests - idle).max(0.0) / (operations - setup_operations).max(1) as f64;
        let idle_percent = idle / requests.max(1.0) * 100.0;
        let scrub = dump.background.instructions_within("scrub")?;
        let background = dump.background.instructions.saturating_sub(scrub) / operations;
        println!("| {name} | {clients} | {each:.0} | {idle_percent:.1} % | {background} |");
        Ok(())
    }
}

/// Adds a user with the permission for all keys of the benchmark.
async fn enable_authentication(config: Config) -> Result<()> {
    let client = Client::connect(config).await?;
    for name in ["root", "user"] {
        client.user_add(name.into(), Some("secret".into())).await?;
        client.role_add(name.into()).await?;
        client.user_grant_role(name.into(), name.into()).await?;
    }
    let keys = Permission { perm_type: permission::Type::Readwrite.into(), key: "/".into(), range_end: "0".into() };
    client.role_grant_permission("user".into(), keys).await?;
    client.auth_enable().await?;
    Ok(())
}
