//! A progress bar on standard output, if that is a terminal.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::time::Duration;
use tokio::time::interval;

/// The interval of updates.
const REFRESH: Duration = Duration::from_millis(200);

const TEMPLATE: &str = " {pos} / {len} {msg} [{wide_bar}] {percent:>3}% {elapsed}, {eta} left";

/// Runs `work`, and shows a progress bar until it ends. `current` returns how many of the `total` units are done.
pub(crate) async fn until<T>(
    total: u64,
    unit: &'static str,
    current: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> T {
    let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid").progress_chars("=> ");
    let bar =
        ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stdout()).with_style(style).with_message(unit);
    let mut refresh = interval(REFRESH);
    tokio::pin!(work);

    loop {
        tokio::select! {
            biased;
            outcome = &mut work => {
                bar.finish_and_clear();
                return outcome;
            }
            _ = refresh.tick() => bar.set_position(current()),
        }
    }
}
