//! A scheduler for any two kinds: it places jobs on workers.
//!
//! A job is placed by a label that names its worker, so the jobs of a worker are a list. The scheduler looks at all
//! workers without guards, and then really reads the one that it has chosen, with that list. The store refuses the
//! placement if either has changed, so no worker is overbooked. The list is read without statuses, so a job's heartbeat
//! refuses nothing.
//!
//! A job that fits nowhere is tried again only on the workers that have changed since. Jobs with equal specs that
//! follow each other in a batch share one look at the workers.

use crate::controller::{Controller, creates};
use crate::error::Result;
use crate::kv::Revision;
use crate::layout::{self, Id};
use crate::limits::FITS_MAX;
use crate::object::{Desired, Object, Resource};
use crate::snapshot::{Change, Snapshot};
use crate::step::{Select, Step};
use bytes::Bytes;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

type Judge<J, W, R> = Arc<dyn Fn(&J, &Object<W>, &[J]) -> R + Send + Sync>;
type Test<J> = Arc<dyn Fn(&Object<J>) -> bool + Send + Sync>;

/// Places objects of the kind `J`, the jobs, on objects of the kind `W`, the workers.
///
/// Older jobs are tried first, and one that fits nowhere does not hold up the others. The jobs of a worker that is
/// removed are placed again. A job is not moved because it grows or its worker shrinks.
#[derive(Clone)]
pub struct Scheduler<J: Resource, W: Resource> {
    label: String,
    fits: Judge<J, W, bool>,
    score: Option<Judge<J, W, i64>>,
    is_finished: Test<J>,
}

impl<J: Resource, W: Resource> Scheduler<J, W> {
    /// A scheduler that writes the name of a job's worker into the job's `label`.
    ///
    /// `fits(job, worker, placed)` says whether a worker has room for a job beside the jobs that are placed on it.
    pub fn new(label: &str, fits: impl Fn(&J, &Object<W>, &[J]) -> bool + Send + Sync + 'static) -> Self {
        Self { label: label.to_owned(), fits: Arc::new(fits), score: None, is_finished: Arc::new(|_| false) }
    }

    /// Chooses the worker with the highest `score(job, worker, placed)`. Without it, the first by name is chosen.
    #[must_use]
    pub fn prefer(self, score: impl Fn(&J, &Object<W>, &[J]) -> i64 + Send + Sync + 'static) -> Self {
        Self { score: Some(Arc::new(score)), ..self }
    }

    /// Takes a job off its worker once it is finished. Without this, a job keeps its room until it is removed.
    #[must_use]
    pub fn until(self, is_finished: impl Fn(&Object<J>) -> bool + Send + Sync + 'static) -> Self {
        Self { is_finished: Arc::new(is_finished), ..self }
    }

    /// A worker's score for a job; `None` if the job does not fit.
    fn points(&self, job: &J, (worker, placed): &Contents<J, W>) -> Option<i64> {
        (self.fits)(job, worker, placed).then(|| self.score.as_ref().map_or(0, |score| score(job, worker, placed)))
    }
}

/// Takes jobs off their workers. Its subjects are the jobs.
pub(crate) struct Releaser<J: Resource, W: Resource>(pub(crate) Scheduler<J, W>);

impl<J: Resource, W: Resource> Controller for Releaser<J, W> {
    fn name(&self) -> &str {
        "releaser"
    }

    fn discover(&mut self, change: &Change, found: &mut dyn FnMut(Id)) {
        if creates::<J>(change) {
            found(change.id.clone());
        }
    }

    fn reconcile(&mut self, step: &mut Step<'_>, subject: &str, _: Option<Bytes>) -> Result {
        let Scheduler { label, is_finished, .. } = &self.0;
        let Some(job) = step.get::<J>(layout::split(subject).1)? else { return Ok(()) };
        let Some(worker) = job.labels.get(label) else { return Ok(()) };

        if is_finished(&job) || step.read(&layout::id(W::KIND, worker)).is_none() {
            step.update(&job, |job| drop(job.labels.remove(label)))?;
        }
        Ok(())
    }
}

/// Places jobs in batches. Its only subject is the kind of the jobs.
///
/// Its state only saves work. Times are those of `clock`, which counts changes.
pub(crate) struct Placer<J: Resource, W: Resource> {
    scheduler: Scheduler<J, W>,
    clock: u64,
    /// The jobs without a worker, oldest first, with the time at which each fitted nowhere; 0 if it was not tried.
    waiting: BTreeMap<(Revision, Id), u64>,
    workers: BTreeMap<String, Room<J, W>>,
}

/// What the placer knows of a worker.
struct Room<J, W: Resource> {
    changed_at: u64,
    /// The worker and its jobs, as of `changed_at`; `None` until they are needed, or if the worker takes no jobs.
    contents: Option<Contents<J, W>>,
}

type Contents<J, W> = (Arc<Object<W>>, Vec<J>);

/// The workers that take jobs during one batch, and what was found out for the last job.
struct Candidates<'a, J: Resource, W: Resource> {
    scheduler: &'a Scheduler<J, W>,
    /// By name, each with the time of its last change.
    workers: Vec<(u64, &'a mut Contents<J, W>)>,
    /// The positions of the workers that have changed after `since`.
    changed: Vec<usize>,
    since: Option<u64>,
    /// The positions of the changed workers that fit a job with this `spec`, with their points.
    fitting: Vec<(usize, i64)>,
    spec: Option<&'a Value>,
    fit_count: usize,
}

impl<'a, J: Resource, W: Resource> Candidates<'a, J, W> {
    fn new(scheduler: &'a Scheduler<J, W>, rooms: impl Iterator<Item = &'a mut Room<J, W>>) -> Self {
        let workers = rooms.filter_map(|room| Some((room.changed_at, room.contents.as_mut()?))).collect();
        Self { scheduler, workers, changed: Vec::new(), since: None, fitting: Vec::new(), spec: None, fit_count: 0 }
    }

    /// Adds a job to the best of the workers that have changed after `since`, and returns that worker. `spec` is the
    /// job as it is stored.
    fn place(&mut self, job: &J, spec: &'a Value, since: u64) -> Option<&Object<W>> {
        if self.since != Some(since) {
            self.changed = (0..self.workers.len()).filter(|position| self.workers[*position].0 > since).collect();
            (self.since, self.spec) = (Some(since), None);
        }
        if self.spec != Some(spec) {
            self.judge_all(job);
            self.spec = Some(spec);
        }

        // Of equal ones, this finds the first.
        let (rank, &(position, _)) = self.fitting.iter().enumerate().min_by_key(|(_, (_, points))| Reverse(*points))?;
        let contents = &mut *self.workers[position].1;
        contents.1.push(job.clone());

        self.fit_count += 1;
        match self.scheduler.points(job, contents) {
            Some(points) => self.fitting[rank].1 = points,
            None => drop(self.fitting.remove(rank)),
        }
        if self.fitting.is_empty() {
            // Without scores, the workers after the first fitting one were not judged.
            self.spec = None;
        }
        Some(&contents.0)
    }

    fn judge_all(&mut self, job: &J) {
        self.fitting.clear();
        for &position in &self.changed {
            self.fit_count += 1;
            let Some(points) = self.scheduler.points(job, self.workers[position].1) else { continue };

            self.fitting.push((position, points));
            if self.scheduler.score.is_none() {
                break;
            }
        }
    }
}

impl<J: Resource, W: Resource> Placer<J, W> {
    pub(crate) fn new(scheduler: Scheduler<J, W>) -> Self {
        Self { scheduler, clock: 0, waiting: BTreeMap::new(), workers: BTreeMap::new() }
    }

    fn mark_changed(&mut self, worker: &str) {
        self.clock += 1;
        if let Some(room) = self.workers.get_mut(worker) {
            *room = Room { changed_at: self.clock, contents: None };
        }
    }

    /// Fills in the workers that have changed. One that cannot be read takes no jobs, and is reported.
    fn load(&mut self, snapshot: &Snapshot) -> Result {
        let mut outcome = Ok(());
        for (name, room) in self.workers.iter_mut().filter(|(_, room)| room.contents.is_none()) {
            let load = || -> Result<_> {
                let worker = snapshot.entry(&layout::id(W::KIND, name)).expect("it was not removed").object::<W>()?;
                let placed = snapshot.members(&layout::of_label(J::KIND, &self.scheduler.label, name));
                let specs = placed.map(|job| Ok(job.desired::<J>()?.spec.clone())).collect::<Result<_>>()?;
                Ok((!worker.is_deleting).then_some((worker, specs)))
            };
            match load() {
                Ok(contents) => room.contents = contents,
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Places the waiting jobs until the transaction is full. Adds the workers that it has chosen to `chosen`, and the
    /// jobs that need no worker to `ended`.
    fn place(&mut self, step: &mut Step<'_>, chosen: &mut Vec<String>, ended: &mut Vec<(Revision, Id)>) -> Result {
        let Scheduler { label, is_finished, .. } = &self.scheduler;
        let newest_change = self.workers.values().map(|room| room.changed_at).max().unwrap_or(0);
        let mut candidates = Candidates::new(&self.scheduler, self.workers.values_mut());

        for (key @ (_, id), tried_at) in self.waiting.iter_mut().filter(|(_, tried_at)| **tried_at < newest_change) {
            if candidates.fit_count >= FITS_MAX {
                step.again_after(Duration::ZERO);
                break;
            }

            // The releaser reports a job that cannot be read.
            let entry = step.snapshot.entry(id).expect("a waiting job exists");
            let Some(job) = entry.object::<J>().ok().filter(|job| !job.is_deleting && !is_finished(job)) else {
                ended.push(key.clone());
                continue;
            };

            let Some(worker) = candidates.place(&job.spec, &entry.document()?.spec, *tried_at) else {
                *tried_at = self.clock;
                continue;
            };
            if !chosen.contains(&worker.name) {
                chosen.push(worker.name.clone());
                step.get::<W>(&worker.name)?;
                let _: Vec<Arc<Desired<J>>> = step.desired(Select::Label(label, &worker.name))?;
            }
            step.update(&job, |job| drop(job.labels.insert(label.clone(), worker.name.clone())))?;
            step.checkpoint()?;
        }
        Ok(())
    }
}

impl<J: Resource, W: Resource> Controller for Placer<J, W> {
    fn name(&self) -> &str {
        "scheduler"
    }

    fn discover(&mut self, change: &Change, found: &mut dyn FnMut(Id)) {
        let (kind, name) = layout::split(&change.id);
        if kind == W::KIND {
            match change.new {
                Some(_) => self.workers.insert(name.to_owned(), Room { changed_at: 0, contents: None }),
                None => self.workers.remove(name),
            };
            self.mark_changed(name);
        }

        if kind == J::KIND {
            let label = self.scheduler.label.clone();
            let [old, new] = change.documents();
            if !old.zip(new).is_some_and(|(old, new)| old.desires_the_same(new)) {
                for worker in [old, new].into_iter().filter_map(|document| document?.labels.get(&label)) {
                    self.mark_changed(worker);
                }
            }

            if let Some(old) = &change.old {
                self.waiting.remove(&(old.created, change.id.clone()));
            }
            if let Some((entry, document)) = change.new.as_ref().zip(new)
                && !document.labels.contains_key(&label)
            {
                self.waiting.insert((entry.created, change.id.clone()), 0);
            }
        }

        if (kind == W::KIND || kind == J::KIND) && !self.waiting.is_empty() {
            found(J::KIND.into());
        }
    }

    fn reconcile(&mut self, step: &mut Step<'_>, _: &str, _: Option<Bytes>) -> Result {
        let loaded = self.load(step.snapshot);
        let (mut chosen, mut ended) = (Vec::new(), Vec::new());
        let placed = self.place(step, &mut chosen, &mut ended);

        for key in &ended {
            self.waiting.remove(key);
        }

        // The transaction may be refused, and the room that it would have taken is then free for other jobs.
        for worker in &chosen {
            self.mark_changed(worker);
        }
        if chosen.is_empty() { loaded } else { placed }
    }
}
