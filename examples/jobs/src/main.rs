//! The example's command line: a replica of the control plane, a worker, and a user.

use clap::{Parser, Subcommand};
use mechi_controller::{Client, Config, Error, Event, Object, Objects, Resource, Result, Watch};
use mechi_jobs::{Batch, Job, PREFIX, Tally, WORKER, Worker};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

/// Runs commands on workers
#[derive(Parser)]
struct Arguments {
    /// The members of Mechi or etcd
    #[arg(long, global = true, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a replica of the control plane
    Control,
    /// Runs the jobs that are placed on a worker, each at least once
    Worker { name: String, cpus: u32 },
    /// Runs a command COUNT times, waits for the results, and deletes the jobs
    Run {
        name: String,
        count: usize,
        #[arg(required = true, last = true)]
        command: Vec<String>,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();

    if let Err(error) = dispatch(Arguments::parse()).await {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn dispatch(arguments: Arguments) -> Result {
    let client = Client::connect(Config::new(arguments.endpoints).require_leader()).await?;
    let objects = Objects::new(client.clone(), PREFIX);

    match arguments.command {
        Command::Control => mechi_jobs::plane().lease(Duration::from_secs(3)).run(client).await,
        Command::Worker { name, cpus } => work(&objects, &name, cpus).await,
        Command::Run { name, count, command } => {
            run(&objects, &name, Batch { count, job: Job { cpus: 1, command } }).await
        }
    }
}

/// Catches SIGTERM and Ctrl-C from now on. The future ends at the first of them.
fn stop_signal() -> Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

async fn run(objects: &Objects, name: &str, batch: Batch) -> Result {
    let stop = stop_signal()?;
    let batches = objects.watch::<Batch>().await?;
    objects.create(&Object::new(name, batch)).await?;

    let tally = tokio::select! {
        tally = final_tally(batches, name) => tally,
        () = stop => Err("interrupted".into()),
    };
    remove::<Batch>(objects, name).await?;

    let Tally { succeeded, failed } = tally?;
    println!("{succeeded} succeeded, {failed} failed");
    if failed > 0 { Err("not all jobs have succeeded".into()) } else { Ok(()) }
}

async fn final_tally(mut batches: Watch<Batch>, name: &str) -> Result<Tally> {
    loop {
        match batches.next().await? {
            Event::Put(batch) if batch.name == name => {
                if batch.status.succeeded + batch.status.failed >= batch.spec.count {
                    return Ok(batch.status);
                }
            }
            Event::Removed(removed) if removed == name => return Err("the batch was deleted".into()),
            _ => {}
        }
    }
}

/// Deletes an object, unless it is gone already.
async fn remove<T: Resource>(objects: &Objects, name: &str) -> Result {
    match objects.delete::<T>(name).await {
        Err(Error::NotFound(_)) => Ok(()),
        deleted => Ok(deleted?),
    }
}

async fn work(objects: &Objects, name: &str, cpus: u32) -> Result {
    let stop = stop_signal()?;
    // A bad name ends the worker here. Later failures are outlasted.
    register(objects, name, cpus).await?;

    let follow_for_ever = async {
        loop {
            let Err(error) = follow(objects, name, cpus).await;
            eprintln!("{error}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        () = stop => {}
        () = follow_for_ever => {}
    }

    // The scheduler then places its jobs elsewhere.
    remove::<Worker>(objects, name).await
}

async fn register(objects: &Objects, name: &str, cpus: u32) -> Result<(), Error> {
    match objects.create(&Object::new(name, Worker { cpus })).await {
        Err(Error::Exists(_)) => objects.update::<Worker>(name, |worker| worker.spec.cpus = cpus).await,
        created => created,
    }
}

/// Runs the worker's jobs until the watch fails. They are killed then, since they may have been placed elsewhere.
async fn follow(objects: &Objects, name: &str, cpus: u32) -> Result<Infallible> {
    // The store may have been replaced by an empty one.
    register(objects, name, cpus).await?;

    // Dropping a job's set of tasks kills its process.
    let mut running: BTreeMap<String, JoinSet<()>> = BTreeMap::new();
    let mut jobs = objects.watch::<Job>().await?;
    loop {
        match jobs.next().await? {
            Event::Put(job) if job.status.is_none() && job.labels.get(WORKER).is_some_and(|worker| worker == name) => {
                let tasks = running.entry(job.name.clone()).or_default();
                if tasks.is_empty() {
                    tasks.spawn(execute(objects.clone(), job));
                }
            }
            Event::Put(Object { name, .. }) | Event::Removed(name) => drop(running.remove(&name)),
        }
    }
}

async fn execute(objects: Objects, job: Object<Job>) {
    let has_succeeded = match &job.spec.command[..] {
        [] => false,
        [program, arguments @ ..] => {
            let status = tokio::process::Command::new(program).args(arguments).kill_on_drop(true).status().await;
            status.inspect_err(|error| eprintln!("{}: {error}", job.name)).is_ok_and(|status| status.success())
        }
    };

    // Once the store has the result, the watch ends this task.
    while let Err(error) = objects.update::<Job>(&job.name, |job| job.status = Some(has_succeeded)).await {
        eprintln!("{}: {error}", job.name);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
