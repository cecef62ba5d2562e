//! `check datascale`: measures the server's memory for a number of keys.

use super::load::Load;
use super::{Size, bar, compact, defragment, delete, has_keys, load, memory, say_errors};
use crate::call::Call;
use crate::exit::{ERROR, Exit, INVALID_INPUT};
use crate::output::say;
use crate::session::Session;
use mechi_text::quote::quote;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The length of each key, not counting the prefix.
const KEY_BYTES: usize = 512;
const VALUE_BYTES: usize = 512;

/// The workload that `--load` selects.
struct Model {
    key_count: u64,
    client_count: usize,
}

fn model(size: Size) -> Model {
    match size {
        Size::Small => Model { key_count: 10_000, client_count: 50 },
        Size::Medium => Model { key_count: 100_000, client_count: 200 },
        Size::Large => Model { key_count: 1_000_000, client_count: 500 },
        Size::ExtraLarge => Model { key_count: 3_000_000, client_count: 1000 },
    }
}

pub(in crate::commands) async fn run(call: &mut Call) -> Result<(), Exit> {
    let Model { key_count, client_count } = model(Size::parse(call.flags.text("load"))?);
    let prefix = call.flags.bytes("prefix").to_vec();

    let session = Session::open(call).await?;
    let writers = session.separate_clients(client_count)?;
    if has_keys(&session, &prefix).await? {
        let plain = String::from_utf8_lossy(&prefix);
        let why = format!("prefix {} has keys. Delete with etcdctl del --prefix {plain} first", quote(&prefix));
        return Err(Exit::new(INVALID_INPUT, why));
    }

    let bytes_before = resident(call, "before").await?;
    let pair_bytes = KEY_BYTES + VALUE_BYTES;
    say!(
        "Start data scale check for work load [{key_count} key-value pairs, {pair_bytes} bytes per key-value, \
         {client_count} concurrent clients]."
    );

    let load = Load {
        prefix: prefix.clone(),
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        requests_max: key_count,
        end: None,
        pace: None,
    };
    let done = Arc::new(AtomicU64::new(0));
    let writing = load::run(writers, load, done.clone());
    let stats = bar::until(key_count, "keys", || done.load(Ordering::Relaxed), writing).await;
    let bytes_after = resident(call, "after").await?;

    let revision = session.ask_or_exit(delete(&session.client, &prefix)).await?;
    if call.flags.on("auto-compact") {
        compact(&session, revision).await?;
    }
    if call.flags.on("auto-defrag") {
        defragment(&session).await?;
    }

    say_errors(&stats)?;
    say!("PASS: Approximate system memory used : {:.2} MB.", (bytes_after - bytes_before) / f64::from(1 << 20));
    Ok(())
}

/// Reads the first endpoint's resident memory in bytes. `when` is "before" or "after", for the error message.
async fn resident(call: &Call, when: &str) -> Result<f64, Exit> {
    let endpoint = call.flags.list("endpoints").first().map_or("", |word| word.trim());
    memory::resident(endpoint).await.map_err(|why| {
        say!("{why}\nFAIL: Could not read process_resident_memory_bytes {when} the put operations.");
        Exit::silent(ERROR)
    })
}
