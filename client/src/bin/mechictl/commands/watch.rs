//! `watch`: prints events until the server ends the watch, and optionally runs a program for each.

use super::execute::{command, ended, not_started};
use super::get::Extent;
use super::watch_args::{FromEnvironment, Words, of_command_line, of_line};
use crate::call::Call;
use crate::cli::flags::Flags;
use crate::exit::{BAD_ARGS, ERROR, Exit, INTERRUPTED, INVALID_INPUT, bad_args};
use crate::go::scan::words;
use crate::limits::LINE_BYTES_MAX;
use crate::output::{complain, say};
use crate::printers::{Format, Reply};
use crate::session::Session;
use mechi_client::pb::{WatchCreateRequest, WatchResponse};
use mechi_client::proto::mvccpb::Event;
use mechi_client::proto::mvccpb::event::EventType;
use mechi_client::{Batch, Error, Watch, WatchOptions};
use mechi_text::quote::quote;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Stdin};

const CANCELED: &str = "watch is canceled by the server";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let variable = |name: &str| call.variables.get(name).cloned().unwrap_or_default();
    let env = FromEnvironment { key: variable("ETCDCTL_WATCH_KEY"), end: variable("ETCDCTL_WATCH_RANGE_END") };
    if env.key.is_empty() && !env.end.is_empty() {
        let end = quote(&env.end);
        return Err(bad_args(format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end}")));
    }

    if call.flags.on("interactive") {
        return interactive(call, &env).await;
    }
    let words = of_command_line(&call.words, call.args(), &env).map_err(bad_args)?;

    let session = Session::open(call).await?;
    let options = options(&words.keys, &call.flags).map_err(bad_args)?;
    let watch = open(&session, options).await?;

    follow(&session, watch, &words.command).await?;
    Err(Exit::new(INTERRUPTED, CANCELED))
}

/// Starts a watch for each line of standard input, and prints all events until the input ends.
async fn interactive(call: &mut Call, env: &FromEnvironment) -> Result<(), Exit> {
    let session = Session::open(call).await?;
    let mut input = BufReader::new(tokio::io::stdin());

    loop {
        let line = read_line(&mut input).await?;
        let without_byte_order_mark = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&line);
        let parsed = words(without_byte_order_mark).map_err(|why| Exit::new(INVALID_INPUT, why))?;
        let line = String::from_utf8_lossy(&line);

        match parsed.first().map(Vec::as_slice) {
            None => complain(&format!("Invalid command: {line} (watch and progress supported)")),
            Some(b"watch") if parsed.len() < 2 && env.key.is_empty() => {
                complain(&format!("Invalid command {line} (command type or key is not provided)"));
            }
            Some(b"watch") => {
                let (Words { keys, command }, flags) = of_line(&parsed, env).map_err(bad_args)?;
                match options(&keys, &flags) {
                    Ok(options) => follow_in_background(session.clone(), options, command).await?,
                    Err(why) => complain(&format!("Invalid command {line} ({why})")),
                }
            }
            Some(b"progress") => session.ask_or_exit(session.client.watch_progress()).await?,
            Some(_) => complain(&format!("Invalid command {line} (only support watch)")),
        }
    }
}

/// Reads a line, without its line feed. The end of the input is an error.
async fn read_line(input: &mut BufReader<Stdin>) -> Result<Vec<u8>, Exit> {
    let failed = |why: &str| Exit::new(INVALID_INPUT, format!("error reading watch request line: {why}"));

    let mut line = Vec::new();
    let mut bounded = input.take(LINE_BYTES_MAX);
    bounded.read_until(b'\n', &mut line).await.map_err(|error| failed(&error.to_string()))?;
    if line.pop() != Some(b'\n') {
        return Err(failed("EOF"));
    }
    Ok(line)
}

/// Opens a watch, and leaves its events to a task.
async fn follow_in_background(session: Session, options: WatchOptions, command: Vec<Vec<u8>>) -> Result<(), Exit> {
    // Open the watch before the next input line is read, since that line may request the watch's progress.
    let watch = open(&session, options).await?;

    tokio::spawn(async move {
        let Err(exit) = follow(&session, watch, &command).await else { return };

        // The task has no caller that could return the exit code, so it ends the program.
        if let Some(message) = exit.message {
            complain(&format!("Error: {message}"));
        }
        std::process::exit(exit.code.into());
    });
    Ok(())
}

/// The options of a watch on `args`: a key, and optionally the end of a range.
fn options(args: &[Vec<u8>], flags: &Flags) -> Result<WatchOptions, String> {
    let is_prefix = flags.on("prefix");
    let keys = match args {
        [] => return Err("bad number of arguments".into()),
        [_, _] if is_prefix => return Err("`range_end` and `--prefix` are mutually exclusive".into()),
        [key, end] => Extent::Until(end).keys(key),
        [key, ..] if is_prefix => Extent::Prefix.keys(key),
        [key, ..] => Extent::OneKey.keys(key),
    };

    Ok(WatchOptions::from(WatchCreateRequest {
        key: keys.key,
        range_end: keys.end,
        start_revision: flags.number("rev"),
        prev_kv: flags.on("prev-kv"),
        progress_notify: flags.on("progress-notify"),
        ..WatchCreateRequest::default()
    }))
}

async fn open(session: &Session, options: WatchOptions) -> Result<Watch, Exit> {
    match session.client_without_timeout().watch(options).await {
        Ok(watch) => Ok(watch),
        Err(error @ (Error::WatchCompacted { .. } | Error::WatchCanceled { .. })) => {
            print_cancellation(session, &error).await?;
            Err(Exit::new(INTERRUPTED, CANCELED))
        }
        Err(error) => Err(Exit::new(BAD_ARGS, session.error_message(&error))),
    }
}

/// Prints a watch's events until the server ends it.
async fn follow(session: &Session, mut watch: Watch, command: &[Vec<u8>]) -> Result<(), Exit> {
    while let Some(batch) = watch.next().await {
        match batch {
            Ok(batch) => print(session, &batch, command).await?,
            Err(error) => return print_cancellation(session, &error).await,
        }
    }
    Ok(())
}

async fn print(session: &Session, batch: &Batch, command: &[Vec<u8>]) -> Result<(), Exit> {
    if batch.is_progress() {
        say!("progress notify: {}", batch.revision());
    }
    session.print(&Reply::Watch(batch.0.clone()))?;

    if let Some((program, args)) = command.split_first() {
        for event in batch.events() {
            execute(program, args, event, batch.revision()).await?;
        }
    }
    Ok(())
}

/// Prints why the server ended the watch, and its last response.
async fn print_cancellation(session: &Session, error: &Error) -> Result<(), Exit> {
    let (reason, compact_revision) = match error {
        Error::WatchCompacted { compact_revision } => {
            ("etcdserver: mvcc: required revision has been compacted".to_owned(), *compact_revision)
        }
        Error::WatchCanceled { reason } => (reason.clone(), 0),
        other => (session.error_message(other), 0),
    };
    complain(&format!("watch was canceled ({reason})"));

    let mut last = WatchResponse { canceled: true, compact_revision, ..WatchResponse::default() };
    if session.printer.format != Format::Simple {
        // The library does not return the server's final response, so rebuild its header from the member's status. That
        // header identifies the member, but has no revision.
        let header = session.client.status().await.ok().and_then(|status| status.header);
        last.header = header.map(|header| mechi_client::pb::ResponseHeader { revision: 0, ..header });
    }
    session.print(&Reply::Watch(last))
}

/// Runs a program, with the event in its environment.
async fn execute(program: &[u8], args: &[Vec<u8>], event: &Event, revision: i64) -> Result<(), Exit> {
    let kv = event.kv.clone().unwrap_or_default();
    let kind = if event.r#type() == EventType::Delete { "DELETE" } else { "PUT" };
    let ran = command(program, args)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", quote(kind.as_bytes()))
        .env("ETCD_WATCH_KEY", quote(&kv.key))
        .env("ETCD_WATCH_VALUE", quote(&kv.value))
        .status()
        .await;

    let why = match ran {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => ended(status),
        Err(error) => not_started(program, &error),
    };
    let words: Vec<String> = std::iter::once(program).chain(args.iter().map(Vec::as_slice)).map(quote).collect();
    complain(&format!("command [{}] error ({why})", words.join(" ")));
    Err(Exit::silent(ERROR))
}
