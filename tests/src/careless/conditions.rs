//! What real sites have and fresh test clusters lack: distance, small disks, little memory, backups, bursts.

use super::site::Site;
use anyhow::{Context, Result};
use mechi_harness::cluster::proxy::{Diallers, Proxy};
use mechi_harness::rng::Rng;
use mechi_harness::small_disk::SmallDisk;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The size of a small disk. A member with [`Conditions::is_large`] fits.
const DISK_MIB: u64 = 768;

/// The free space on a disk that is nearly full.
const NEARLY_FULL_MIB: u64 = 200;

/// The file that has nearly filled it.
const OTHER_PROGRAM: &str = "other-program";

const ROUND_TRIP: Duration = Duration::from_millis(30);

/// The conditions of one sequence.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// A round trip between members takes 30 ms.
    pub is_distant: bool,
    /// Each machine has a small disk.
    pub has_small_disks: bool,
    /// Another program has nearly filled the first of them.
    pub is_nearly_full: bool,
    /// Each WAL is on its own mount.
    pub has_wal_mounts: bool,
    /// Members run with the smallest `--memory-limit`.
    pub has_little_memory: bool,
    /// Continuous backups are on.
    pub has_backups: bool,
    /// A client sends hundreds of puts at once, every few seconds.
    pub has_bursts: bool,
    /// The store has 70 MiB of values.
    pub is_large: bool,
    /// One member of the etcd that is taken over has another key, user, permission or lease, and no alarm.
    pub has_diverged: bool,
}

impl Conditions {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let (has_small_disks, is_large) = (rng.chance(40), rng.chance(8));
        Self {
            is_distant: rng.chance(30),
            has_small_disks,
            is_nearly_full: rng.chance(50) && has_small_disks && !is_large,
            has_wal_mounts: rng.chance(30),
            has_little_memory: rng.chance(30),
            has_backups: rng.chance(30),
            has_bursts: rng.chance(30),
            is_large,
            has_diverged: false,
        }
    }
}

impl Site {
    /// Gives the machines their disks, links and settings. Settings are variables, which etcd ignores if it lacks them.
    pub(super) fn equip(&mut self, conditions: Conditions) -> Result<()> {
        let mut env = vec![("ETCD_SNAPSHOT_LOG_BYTES", "1MiB".to_owned()), ("ETCD_BCRYPT_COST", "4".into())];
        env.extend(conditions.has_little_memory.then(|| ("ETCD_MEMORY_LIMIT", "64MiB".into())));
        if conditions.has_backups {
            std::fs::create_dir(self.path("backups"))?;
            env.push(("ETCD_BACKUP_INTERVAL", "400ms".into()));
            env.push(("ETCD_BACKUP_TO", self.path("backups").display().to_string()));
        }
        if conditions.has_small_disks || conditions.has_wal_mounts {
            self.disks = Some(SmallDisk::mount(&self.path("disks"), 1));
        }
        for n in 0..self.machines.len() {
            let (wal, machine) = (self.path(&format!("wal-{n}")), &mut self.machines[n]);
            machine.server.env = env.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
            if let Some(disks) = &self.disks {
                machine.server.wrapper = disks.enter();
                // The logs stay outside, since the harness opens them.
                conditions.has_small_disks.then(|| disks.add(&machine.server.home, DISK_MIB));
                conditions.has_wal_mounts.then(|| disks.add(&wal, DISK_MIB));
                machine.wal_dir = conditions.has_wal_mounts.then(|| wal.join("wal"));
            }
            if conditions.is_distant {
                self.make_distant(n)?;
            }
        }
        if conditions.is_nearly_full { self.fill_disk(0, OTHER_PROGRAM, NEARLY_FULL_MIB).map(drop) } else { Ok(()) }
    }

    /// Deletes the file that has nearly filled a disk, if there is one.
    pub(super) fn make_room(&self) -> Result<()> {
        let path = self.seen(&self.machines[0].server.home.join(OTHER_PROGRAM));
        if path.exists() {
            std::fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Puts a slow link in front of machine `n`'s peer port.
    pub(super) fn make_distant(&mut self, n: usize) -> Result<()> {
        let (_runtime, machine) = (self.runtime.enter(), &mut self.machines[n]);
        let link = Proxy::start(([127, 0, 0, 1], machine.server.peer_port.number()).into(), Diallers::Anybody, 0)?;
        link.change(0, |rule| rule.both(|one_way| one_way.delay = ROUND_TRIP / 2));
        link.set_open(false);
        machine.server.advertised_peer_url = Some(format!("https://{}", link.endpoint()));
        self.left_links.extend(machine.link.replace(link).inspect(|old| old.set_open(false)));
        Ok(())
    }

    /// Writes the file `name` to machine `n`'s small disk, until `left_mib` are free; returns its path.
    pub(super) fn fill_disk(&self, n: usize, name: &str, left_mib: u64) -> Result<PathBuf> {
        self.note(format!("fill the disk of machine {n} up to {left_mib} MiB"));
        let path = self.seen(&self.machines[n].server.home.join(name));
        let (mut file, block) = (std::fs::File::create(&path)?, vec![0; 1 << 20]);
        (0..=DISK_MIB).find(|_| file.write_all(&block).is_err()).context("the disk is not small")?;
        file.set_len(file.metadata()?.len().saturating_sub(left_mib << 20))?;
        Ok(path)
    }

    /// The path by which this process reaches a file of the machines.
    pub(super) fn seen(&self, path: &Path) -> PathBuf {
        self.disks.as_ref().map_or_else(|| path.to_owned(), |disks| disks.outside(path))
    }
}
