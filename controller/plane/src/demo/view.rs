//! Shows the demonstration's progress: on a terminal a few lines that are updated in place, elsewhere one line after
//! the other.

use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::keys;
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::workload::Deployment;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// Width of a bar in characters.
const BAR: usize = 40;

/// The shortest time between two updates.
const PAUSE: Duration = Duration::from_millis(100);

/// The shortest time between two lines that are not on a terminal.
const LINE_PAUSE: Duration = Duration::from_millis(250);

/// The numbers that are shown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) nodes_ready: usize,
    pub(super) nodes: usize,
    pub(super) created: usize,
    pub(super) bound: usize,
    pub(super) running: usize,
    pub(super) ready: usize,
    /// From the Deployment's status.
    pub(super) available: usize,
    pub(super) scheduler: String,
    pub(super) controllers: String,
}

impl Counts {
    pub(super) fn of(cache: &Cache, namespace: &str, name: &str) -> Self {
        let mut counts = Self::default();
        for node in cache.all::<Node>() {
            counts.nodes += 1;
            counts.nodes_ready += usize::from(node.is_ready());
        }
        for pod in cache.in_namespace::<Pod>(namespace).filter(|pod| pod.is_active()) {
            counts.created += 1;
            counts.bound += usize::from(!pod.spec.node_name.is_empty());
            counts.running += usize::from(pod.status.phase == "Running");
            counts.ready += usize::from(pod.is_ready());
        }
        let deployment = cache.get::<Deployment>(namespace, name);
        counts.available = deployment.map_or(0, |deployment| deployment.status.available_replicas.max(0) as usize);
        let leader = |component: &str| {
            let held = cache.coord(&keys::election(component));
            held.map_or_else(|| "nobody".to_owned(), |held| String::from_utf8_lossy(&held.value).into_owned())
        };
        (counts.scheduler, counts.controllers) = (leader("scheduler"), leader("controllers"));
        counts
    }
}

/// Prints the progress to standard output.
pub(super) struct View {
    begun: Instant,
    is_terminal: bool,
    desired: usize,
    shown: Option<(Instant, Counts)>,
    lines: usize,
}

impl View {
    pub(super) fn new(desired: usize) -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        Self { begun: Instant::now(), is_terminal, desired, shown: None, lines: 0 }
    }

    /// Prints a line that stays.
    pub(super) fn print(&mut self, text: &str) {
        // The demonstration goes on if standard output is closed.
        let _ = writeln!(std::io::stdout(), "{text}");
        self.lines = 0;
    }

    /// Shows the numbers if they changed and the last update is long enough ago; `always` ignores the time.
    pub(super) fn show(&mut self, cache: &Cache, counts: &Counts, always: bool) {
        let pause = if self.is_terminal { PAUSE } else { LINE_PAUSE };
        let is_shown = |(at, shown): &(Instant, Counts)| shown == counts || at.elapsed() < pause && !always;
        if self.shown.as_ref().is_some_and(is_shown) {
            return;
        }
        self.shown = Some((Instant::now(), counts.clone()));
        let seconds = self.begun.elapsed().as_secs_f64();
        if !self.is_terminal {
            let Counts { nodes_ready, nodes, created, bound, running, ready, available, .. } = counts;
            let text = format!(
                "{seconds:6.1} s  nodes {nodes_ready}/{nodes}  pods: created {created}  bound {bound}  running {running}  ready {ready}  available {available}/{}",
                self.desired
            );
            return self.print(&text);
        }
        let bars = [
            ("created", counts.created),
            ("bound", counts.bound),
            ("running", counts.running),
            ("ready", counts.ready),
            ("available", counts.available),
        ];
        let mut text = format!(
            "{seconds:.1} s, revision {}\nscheduler   {} leads\ncontrollers {} leads\nnodes       {} of {} ready\n",
            cache.at(),
            counts.scheduler,
            counts.controllers,
            counts.nodes_ready,
            counts.nodes
        );
        for (name, count) in bars {
            let full = (count * BAR).checked_div(self.desired).unwrap_or(BAR).min(BAR);
            text.push_str(&format!("{name:<11} {}{} {count}\n", "█".repeat(full), "░".repeat(BAR - full)));
        }
        let up = if self.lines > 0 { format!("\x1b[{}A", self.lines) } else { String::new() };
        self.lines = text.lines().count();
        let text = text.replace('\n', "\x1b[K\n");
        let mut stdout = std::io::stdout();
        let _ = write!(stdout, "{up}{text}").and_then(|()| stdout.flush());
    }
}
