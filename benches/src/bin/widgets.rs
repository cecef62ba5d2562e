//! The controller that `control` measures, and its user. `benches/kube-rs` is the same program on kube-rs.
//! `ENDPOINTS` names the store.

use anyhow::{Context as _, anyhow, bail};
use mechi_benches::control::widget::{PREFIX, Widget, name};
use mechi_controller::{Client, Config, ControlPlane, Object, Objects, Result, Step};
use std::sync::Once;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn reconcile(step: &mut Step<'_>, widget: &Object<Widget>) -> Result {
    await_start();

    Ok(step.update(widget, |widget| widget.status.observed = widget.spec.serial)?)
}

/// Holds the first reconcile until the benchmark has started its clocks.
fn await_start() {
    static START: Once = Once::new();
    START.call_once(|| {
        println!("loaded");
        std::io::stdin().lines().next();
    });
}

/// Changes every `stride`-th widget in an open loop. The new serial is the time at which the change was due.
async fn change(widgets: Objects, count: u32, stride: u32, pause: Duration) -> anyhow::Result<()> {
    let begun = SystemTime::now();
    let mut requests = Vec::new();
    for n in 0..count {
        let due = begun + pause * n;
        // Tokio's timer would add up to a millisecond.
        std::thread::sleep(due.duration_since(SystemTime::now()).unwrap_or_default());

        let (widgets, name) = (widgets.clone(), name((n * stride) as usize));
        let serial = due.duration_since(UNIX_EPOCH)?.as_micros() as u64;
        let set_serial = move |widget: &mut Object<Widget>| widget.spec.serial = serial;
        requests.push(tokio::spawn(async move { widgets.update(&name, set_serial).await }));
    }
    for request in requests {
        request.await??;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let endpoints = std::env::var("ENDPOINTS").context("read ENDPOINTS, which the program `control` sets")?;
    let client = Client::connect(Config::new(endpoints.split(',')).require_leader()).await?;

    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["control"] => ControlPlane::new(PREFIX).controller(reconcile).run(client).await.map_err(|it| anyhow!(it)),
        ["change", count, stride, pause_us] => {
            let pause = Duration::from_micros(pause_us.parse()?);
            change(Objects::new(client, PREFIX), count.parse()?, stride.parse()?, pause).await
        }
        _ => bail!("usage: control | change COUNT STRIDE PAUSE_MICROSECONDS"),
    }
}
