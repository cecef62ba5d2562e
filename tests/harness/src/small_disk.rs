//! A small disk for one member: a tmpfs in its own mount namespace, which needs no root.

use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The size in MiB: enough for a log, its reserve and some data.
pub const DISK_MIB: u64 = 320;

/// The name of the file that fills the disk, as another program's data would.
const FILLER: &str = "filler";

/// A disk is at rest if its free space has not changed for this long. A member flushes within five seconds.
const REST: Duration = Duration::from_secs(6);

/// A mounted tmpfs. The `holder` process sleeps in its mount namespace, to keep the namespace alive.
pub struct SmallDisk {
    holder: Child,
    mount: PathBuf,
}

impl SmallDisk {
    /// Mounts an empty tmpfs at a folder, which is created. Only programs started by [`SmallDisk::enter`] see it there.
    ///
    /// Panics if this system does not let its users create namespaces.
    pub fn mount(at: &Path, mib: u64) -> Self {
        std::fs::create_dir_all(at).expect("a folder");
        let script = format!("{} && echo ready && exec sleep 3600", mount_command(at, mib));
        let mut holder = Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-c", &script])
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare runs");
        let mut line = String::new();
        let stdout = holder.stdout.take().expect("piped");
        std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut line).expect("the holder speaks");
        assert_eq!(line, "ready\n", "a tmpfs could not be mounted in a namespace");
        Self { holder, mount: at.to_owned() }
    }

    /// Mounts another tmpfs in the same namespace.
    pub fn add(&self, at: &Path, mib: u64) {
        std::fs::create_dir_all(at).expect("a folder");
        self.run(&mount_command(at, mib));
    }

    /// Leaves no inode free, as another program's many small files would.
    pub fn use_up_inodes(&self) {
        let reported = rustix::fs::statvfs(self.path()).expect("the disk is mounted");
        self.remount(&format!("nr_inodes={}", reported.f_files - reported.f_ffree + 1));
    }

    /// Undoes [`SmallDisk::use_up_inodes`].
    pub fn free_inodes(&self) {
        self.remount("nr_inodes=100000");
    }

    /// Changes the size of the disk.
    pub fn resize(&self, bytes: u64) {
        self.remount(&format!("size={bytes}"));
    }

    fn remount(&self, option: &str) {
        self.run(&format!("mount -t tmpfs -o remount,{option} none '{}'", self.mount.display()));
    }

    fn run(&self, script: &str) {
        let enter = self.enter();
        crate::command::output(Command::new(&enter[0]).args(&enter[1..]).args(["sh", "-c", script])).assert_success();
    }

    /// The command prefix that starts a program inside the namespace.
    pub fn enter(&self) -> Vec<String> {
        let pid = self.holder.id().to_string();
        ["nsenter", "--preserve-credentials", "-U", "-m", "-t", &pid].map(str::to_owned).into()
    }

    /// The path of the disk's folder from outside the namespace.
    pub fn path(&self) -> PathBuf {
        self.outside(&self.mount)
    }

    /// Takes all free space once, as another program would.
    pub fn fill(&self) {
        let mut file =
            std::fs::File::options().create(true).append(true).open(self.path().join(FILLER)).expect("opens");

        // Large pieces fill the disk quickly, and single pages then take any space that is left.
        write_until_full(&mut file, 1 << 20);
        write_until_full(&mut file, 4 << 10);
    }

    /// Like [`SmallDisk::fill`], but first waits until the member has stopped writing.
    ///
    /// A busy member may have temporarily released its ballast (its reserved space), and we must not take that space.
    pub fn fill_at_rest(&self) {
        let measure = || rustix::fs::statvfs(self.path()).expect("the disk is mounted").f_bavail;
        let mut free_blocks = measure();
        let mut changed_at = Instant::now();

        crate::wait::blocking("the disk comes to rest", || {
            let measured = measure();
            if measured != free_blocks {
                free_blocks = measured;
                changed_at = Instant::now();
            }
            changed_at.elapsed() >= REST
        });
        self.fill();
    }

    /// Frees what [`SmallDisk::fill`] has taken, if anything.
    pub fn remove_filler(&self) {
        if let Err(error) = std::fs::remove_file(self.path().join(FILLER)) {
            assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        }
    }

    /// An absolute path in the namespace as seen from outside.
    pub fn outside(&self, path: &Path) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{}", self.holder.id(), path.display()))
    }
}

fn write_until_full(file: &mut std::fs::File, piece_bytes: usize) {
    let piece = vec![1; piece_bytes];
    loop {
        if let Err(error) = file.write_all(&piece) {
            assert_eq!(error.kind(), ErrorKind::StorageFull);
            return;
        }
    }
}

fn mount_command(at: &Path, mib: u64) -> String {
    format!("mount -t tmpfs -o size={mib}m,mode=700 none '{}'", at.display())
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
