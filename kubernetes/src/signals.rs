//! Turns signals into a request to stop.

use anyhow::Result;
use mechi_plane::log;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Returns a flag that becomes true on SIGTERM, SIGINT or SIGHUP. If `with_parent` is set, it also becomes true when
/// standard input closes. A second signal ends the process at once.
pub(crate) fn stop_signal(with_parent: bool) -> Result<watch::Receiver<bool>> {
    let (stop, stopped) = watch::channel(false);
    if with_parent {
        let stop = stop.clone();
        std::thread::spawn(move || {
            // Treat a read error like the end of the input.
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            stop.send_replace(true);
        });
    }

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let was_ignored = ignore_hangup();
    let mut hangup = if was_ignored { None } else { Some(signal(SignalKind::hangup())?) };
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
        tracing::info!("stopping");
        stop.send_replace(true);

        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::warn!("second signal: exiting at once; if a real node ran, `mechi-control node undo` cleans up");
        log::flush();
        std::process::exit(1);
    });
    Ok(stopped)
}

/// Ignores SIGHUP until the caller installs its handler. Returns whether it was ignored already, which means that the
/// program was started to outlive its terminal, as by `nohup`.
#[allow(unsafe_code)]
fn ignore_hangup() -> bool {
    const SIG_IGN: usize = 1;
    unsafe extern "C" {
        fn signal(number: std::ffi::c_int, handler: usize) -> usize;
    }
    // SAFETY: `SIG_IGN` is a valid disposition, with this value on Linux and macOS.
    unsafe { signal(SignalKind::hangup().as_raw_value(), SIG_IGN) == SIG_IGN }
}
