//! Shows the demonstration's progress: on a terminal it updates a few lines in place, and otherwise it prints a line
//! for each update.

use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::keys;
use mechi_model::types::node::Node;
use mechi_model::types::pod::Pod;
use mechi_model::types::workload::Deployment;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// The width of a bar in characters.
const BAR_WIDTH: usize = 40;

/// The shortest time between two updates on a terminal.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest time between two lines if the output is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_millis(250);

/// The name shown while an election has no leader.
const NO_LEADER: &str = "nobody";

/// How far the demonstration has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) nodes_ready: usize,
    nodes: usize,

    // The pods that have reached each stage.
    created: usize,
    bound: usize,
    running: usize,
    ready: usize,
    /// The number of available replicas in the Deployment's status.
    available: usize,

    scheduler_leader: String,
    controllers_leader: String,
}

impl Progress {
    /// Counts the nodes, and the pods in the namespace of a Deployment.
    pub(super) fn read(cache: &Cache, namespace: &str, name: &str) -> Self {
        let mut progress = Self {
            scheduler_leader: leader(cache, "scheduler"),
            controllers_leader: leader(cache, "controllers"),
            ..Self::default()
        };

        for node in cache.all::<Node>() {
            progress.nodes += 1;
            progress.nodes_ready += usize::from(node.is_ready());
        }
        for pod in cache.in_namespace::<Pod>(namespace).filter(|pod| pod.is_active()) {
            progress.created += 1;
            progress.bound += usize::from(!pod.spec.node_name.is_empty());
            progress.running += usize::from(pod.status.phase == "Running");
            progress.ready += usize::from(pod.is_ready());
        }
        if let Some(deployment) = cache.get::<Deployment>(namespace, name) {
            progress.available = deployment.status.available_replicas.max(0) as usize;
        }
        progress
    }

    pub(super) fn has_leaders(&self) -> bool {
        self.scheduler_leader != NO_LEADER && self.controllers_leader != NO_LEADER
    }

    /// Whether exactly the desired pods exist, and all are ready and available.
    pub(super) fn is_complete(&self, desired: usize) -> bool {
        self.created == desired && self.ready == desired && self.available == desired
    }
}

fn leader(cache: &Cache, component: &str) -> String {
    match cache.coord(&keys::election(component)) {
        Some(election) => String::from_utf8_lossy(&election.value).into_owned(),
        None => NO_LEADER.to_owned(),
    }
}

/// Prints the progress to standard output. Write errors are ignored.
pub(super) struct View {
    started: Instant,
    is_terminal: bool,
    /// The number of pods that the Deployment asks for.
    desired: usize,
    last_shown: Option<Shown>,
    /// How many lines the next update on a terminal overwrites.
    line_count: usize,
}

struct Shown {
    at: Instant,
    progress: Progress,
}

impl View {
    pub(super) fn new(desired: usize) -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        Self { started: Instant::now(), is_terminal, desired, last_shown: None, line_count: 0 }
    }

    /// Prints a line that later updates do not overwrite.
    pub(super) fn print(&mut self, text: &str) {
        let _ = writeln!(std::io::stdout(), "{text}");
        self.line_count = 0;
    }

    /// Shows the progress, if an update is due.
    pub(super) fn show(&mut self, cache: &Cache, progress: &Progress) {
        if !self.is_due(progress) {
            return;
        }
        self.last_shown = Some(Shown { at: Instant::now(), progress: progress.clone() });

        let seconds = self.started.elapsed().as_secs_f64();
        if self.is_terminal {
            self.redraw(&self.panel(seconds, cache, progress));
        } else {
            self.print(&self.line(seconds, progress));
        }
    }

    /// Whether the progress has changed, and the last update is old enough. The final state is shown at once.
    fn is_due(&self, progress: &Progress) -> bool {
        let Some(last) = &self.last_shown else { return true };

        let interval = if self.is_terminal { TERMINAL_INTERVAL } else { LINE_INTERVAL };
        let may_update = last.at.elapsed() >= interval || progress.is_complete(self.desired);
        may_update && last.progress != *progress
    }

    fn line(&self, seconds: f64, progress: &Progress) -> String {
        let Progress { nodes_ready, nodes, created, bound, running, ready, available, .. } = progress;
        format!(
            "{seconds:6.1} s  nodes {nodes_ready}/{nodes}  pods: created {created}  bound {bound}  running {running}  \
             ready {ready}  available {available}/{}",
            self.desired
        )
    }

    /// Formats the lines for a terminal, with a bar for each stage.
    fn panel(&self, seconds: f64, cache: &Cache, progress: &Progress) -> String {
        let mut text = format!("{seconds:.1} s, revision {}\n", cache.at());
        text += &format!("scheduler   {} leads\n", progress.scheduler_leader);
        text += &format!("controllers {} leads\n", progress.controllers_leader);
        text += &format!("nodes       {} of {} ready\n", progress.nodes_ready, progress.nodes);

        let stages = [
            ("created", progress.created),
            ("bound", progress.bound),
            ("running", progress.running),
            ("ready", progress.ready),
            ("available", progress.available),
        ];
        for (stage, count) in stages {
            let filled = (count * BAR_WIDTH).checked_div(self.desired).unwrap_or(BAR_WIDTH).min(BAR_WIDTH);
            text += &format!("{stage:<11} {}{} {count}\n", "█".repeat(filled), "░".repeat(BAR_WIDTH - filled));
        }
        text
    }

    /// Moves the cursor up to the last panel and overwrites it, erasing the rest of each line.
    fn redraw(&mut self, panel: &str) {
        let cursor_up = if self.line_count > 0 { format!("\x1b[{}A", self.line_count) } else { String::new() };
        let lines_with_erase = panel.replace('\n', "\x1b[K\n");
        self.line_count = panel.lines().count();

        let mut stdout = std::io::stdout();
        let _ = write!(stdout, "{cursor_up}{lines_with_erase}").and_then(|()| stdout.flush());
    }
}
