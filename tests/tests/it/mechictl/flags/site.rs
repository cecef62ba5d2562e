//! The member and the files on which the cases run, and what can be observed of one run.

use super::cases::End;
use super::recorder::{Log, Recorder, Request};
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::process::{Server, send_signal};
use mechi_harness::{command, oracle, wait};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command};

/// What a run has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Observed {
    /// The exit code, or 0 if the test has stopped the command.
    pub(super) code: i32,
    pub(super) out: String,
    pub(super) err: String,
    pub(super) requests: Vec<Request>,
    /// The names of the files and folders that it has made in its working directory.
    files: Vec<String>,
}

pub(super) struct Site {
    server: Server,
    recorder: Recorder,
    lease: String,
}

impl Site {
    pub(super) fn start() -> Self {
        let server = Server::mechi(&[&NO_ELECTIONS[..], &["--bcrypt-cost=4"]].concat()).started();
        for line in [
            "put first 0",
            "put /d/a 1",
            "put /d/a 2",
            "put /d/a 3",
            "put /d/b 3",
            "put /registry/pods/default/web 4",
            "put observed/leader 5",
            "role add app",
            "user add app:word",
            "user grant-role app app",
            "quota set /d/*/ --keys=100",
            &format!("snapshot save {}/snapshot.db", server.home.display()),
        ] {
            server.mechictl(line).ok();
        }
        let granted = server.mechictl("lease grant 3600").ok();
        let lease = granted.split(' ').nth(1).expect("an id").to_owned();

        make_backups(&server.home);
        Self { recorder: Recorder::start(server.endpoint()), server, lease }
    }

    /// Runs `mechictl` with these words in an empty folder.
    pub(super) fn run(&self, words: &[&str], end: End) -> Observed {
        let folder = tempfile::tempdir_in(&self.server.home).expect("a folder");
        let [input, out, err] = ["input", "out", "err"].map(|name| self.server.home.join(name));
        fs::write(&input, if words[0] == "txn" { "\nget /d/a\n\n\n" } else { "word\nword\n" }).expect("writes");

        let log = self.recorder.begin_run(end == End::FirstLine);
        let mut child = Command::new(oracle::mechictl())
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .args(["--dial-timeout=60s", "--command-timeout=60s", "--endpoints", &self.recorder.endpoint()])
            .args(words.iter().map(|word| self.fill_in(word)))
            .current_dir(&folder)
            .stdin(File::open(&input).expect("opens"))
            .stdout(File::create(&out).expect("creates"))
            .stderr(File::create(&err).expect("creates"))
            .spawn()
            .expect("it starts");
        let is_stopped = stop_at(end, &mut child, &log, &out);
        let code = child.wait().expect("it ends").code().unwrap_or(-1);

        let read = |path: &Path| String::from_utf8_lossy(&fs::read(path).expect("reads")).into_owned();
        let entries = fs::read_dir(&folder).expect("lists");
        let files = entries.map(|entry| entry.expect("lists").file_name().to_string_lossy().into_owned()).collect();
        let observed = Observed { code, out: read(&out), err: read(&err), requests: log.requests(), files };
        observed.repeatable_part(end, is_stopped)
    }

    fn fill_in(&self, word: &str) -> String {
        word.replace("$files", &self.server.home.to_string_lossy())
            .replace("$lease", &self.lease)
            .replace("$recorder", &self.recorder.endpoint())
            .replace("$busy_port", &self.server.client_port.number().to_string())
    }
}

/// Waits until a command that does not end by itself has got far enough, and stops it. Returns whether it has.
fn stop_at(end: End, child: &mut Child, log: &Log, out: &Path) -> bool {
    let is_far_enough = || match end {
        End::Request(method) => log.requests().iter().any(|request| request.method == method),
        _ => out.metadata().is_ok_and(|file| file.len() > 0),
    };
    if !matches!(end, End::FirstLine | End::Request(_)) {
        return false;
    }

    wait::blocking("the command gets on, or ends", || is_far_enough() || child.try_wait().expect("waits").is_some());
    if child.try_wait().expect("waits").is_none() {
        // After SIGTERM a lock is released at once.
        send_signal(child.id(), 15).expect("the process is there");
    }
    is_far_enough()
}

impl Observed {
    /// Removes what differs between two runs of one line.
    fn repeatable_part(mut self, end: End, is_stopped: bool) -> Self {
        match end {
            End::FirstLine if is_stopped => {
                self.requests.retain(|request| request.method == "LeaseGrant");
                let out = without_numbers(self.out.lines().next().unwrap_or_default());
                self = Self { out, requests: self.requests, ..Self::default() };
            }
            End::Request(method) if is_stopped => {
                let requests = self.requests.into_iter().take_while(|request| request.method != method).collect();
                self = Self { requests, ..Self::default() };
            }
            End::Measured => self.out = without_numbers(&self.out),
            _ => {}
        }

        self.requests.sort();
        self.files.sort();
        self
    }
}

/// Replaces each word that has a digit, such as a duration or an id.
fn without_numbers(text: &str) -> String {
    let is_in_word = |letter: char| letter.is_alphanumeric() || letter == '.';
    let letters: Vec<char> = text.chars().collect();

    let mut masked = String::new();
    for word in letters.chunk_by(|one, next| is_in_word(*one) && is_in_word(*next)) {
        masked.extend(if word.iter().any(char::is_ascii_digit) { &['0'] } else { word });
    }
    masked
}

/// Makes `backups` in `home`, without encryption, and a file `key`. Their member is stopped, so they stay as they are.
fn make_backups(home: &Path) {
    fs::write(home.join("key"), [7; 32]).expect("writes");
    fs::set_permissions(home.join("key"), Permissions::from_mode(0o600)).expect("sets the mode");

    let backups = home.join("backups");
    fs::create_dir(&backups).expect("creates");

    // The full copy gets one key, and the later puts are changes in the backup.
    let mut server = Server::mechi(&[]).started();
    server.mechictl("put first 0").ok();
    server.stop().expect("it stops");
    server.flags.extend([format!("--backup-to={}", backups.display()), "--backup-interval=1s".to_owned()]);
    server.spawn().expect("it starts");

    let verify = || command::mechi(&format!("backup verify {}", backups.display())).out;
    wait::blocking("the backup has its full copy", || verify().contains("verified"));
    for value in 1..=3 {
        server.mechictl(&format!("put /d/a {value}")).ok();
    }
    wait::blocking("the backup has the puts", || verify().contains("at revision 5"));
    server.stop().expect("it stops");
}
