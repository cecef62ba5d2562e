//! The backup that `--from` or the cluster names: a snapshot file, or continuous backups, which only `mechi backup` can
//! read.

use crate::call::Call;
use crate::commands::snapshot::server;
use crate::exit::{Exit, bad_args};
use crate::limits::HASH_PIECE_BYTES;
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use aws_lc_rs::digest::{Context, SHA256};
use mechi_client::Kind;
use mechi_client::proto::mechi::v1::{LoadRequest, inspect_request::Topic};
use mechi_etcd::database::Database;
use mechi_etcd::snapshot;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader};

/// The flags that are passed on to `mechi backup` unchanged.
const PASSED_FLAGS: [&str; 3] = ["key-file", "cluster", "backup"];

/// The environment variables that select the S3 server, and so determine which bucket an `s3://` URL refers to.
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

const REGION_VARIABLES: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

/// A snapshot file, or the directory or URL of continuous backups.
pub(crate) struct Origin {
    path: PathBuf,
    /// The path without a password.
    pub(crate) shown: String,
    pub(crate) is_continuous: bool,
    /// The variables with which the cluster reaches its bucket, unless this process has its own.
    variables: Vec<(&'static str, String)>,
}

/// Refuses an empty `--from`, flags that need another kind of backup there, and without it the flags that `need_from`.
pub(crate) fn check_flags(call: &Call, need_from: &[&str]) -> Result<(), Exit> {
    let (unusable, needed) = match Origin::of(call) {
        None => (need_from.to_vec(), "--from"),
        Some(origin) if origin.shown.is_empty() => return Err(bad_args("--from is empty")),
        Some(origin) if origin.is_continuous => (vec!["skip-hash-check"], "a snapshot file in --from"),
        Some(origin) if origin.path.exists() => (PASSED_FLAGS.to_vec(), "a continuous backup in --from"),
        // Opening the backup reports that it is missing.
        Some(_) => return Ok(()),
    };

    match unusable.iter().find(|name| call.flags.changed(name)) {
        Some(name) => Err(bad_args(format!("--{name} needs {needed}"))),
        None => Ok(()),
    }
}

impl Origin {
    /// Reads `--from`; `None` if the flag is not given.
    pub(crate) fn of(call: &Call) -> Option<Self> {
        if !call.flags.changed("from") {
            return None;
        }

        let path = PathBuf::from(OsStr::from_bytes(call.flags.bytes("from")));
        let shown = mechi_client::without_password(&path.to_string_lossy()).to_string();
        Some(Self { is_continuous: path.is_dir() || shown.contains("://"), path, shown, variables: Vec::new() })
    }

    /// Asks the cluster for its continuous backups; `None` if it names none.
    pub(crate) async fn of_cluster(session: &Session) -> Option<Self> {
        let place = match session.client.inspect(Topic::Load(LoadRequest {})).await {
            Ok(response) => response.load?.backup_place?,
            Err(error) if error.kind() == Kind::Unimplemented => return None,
            Err(error) => {
                complain(&format!("the cluster does not say where its backups are: {}", session.error_message(&error)));
                return None;
            }
        };

        let mut variables = Vec::new();
        for (names, value) in [(&ENDPOINT_VARIABLES[..], place.endpoint), (&REGION_VARIABLES, place.region)] {
            if !value.is_empty() && names.iter().all(|name| std::env::var_os(name).is_none()) {
                variables.push((names[0], value));
            }
        }
        let shown = shown(place.location.as_bytes());
        Some(Self { path: place.location.into(), shown, is_continuous: true, variables })
    }

    /// Opens the snapshot file, and checks it.
    pub(crate) fn open_snapshot(&self, call: &Call) -> Result<Database, String> {
        self.open_file(call, &self.path)
    }

    /// Opens and checks the snapshot file at `path`, which may have been restored from this origin. Errors name the
    /// origin instead of `path`.
    pub(crate) fn open_file(&self, call: &Call, path: &Path) -> Result<Database, String> {
        let shown = &self.shown;
        let (database, has_sum) = snapshot::open(path).map_err(|why| format!("{shown}: {why}"))?;
        if !has_sum && !call.flags.on("skip-hash-check") {
            return Err(format!("{shown} has no checksum, so damage would be copied: --skip-hash-check accepts it"));
        }
        Ok(database)
    }

    /// A hash that distinguishes this backup from another with the same path or URL. For a snapshot file it covers the
    /// content. Continuous backups keep growing, so for them it covers only the location.
    pub(crate) fn fingerprint(&self, call: &Call) -> Result<Vec<u8>, String> {
        let mut hash = Context::new(&SHA256);
        let hashed =
            if self.is_continuous { self.hash_location(call, &mut hash) } else { self.hash_content(&mut hash) };
        hashed.map_err(|why| format!("{}: {why}", self.shown))?;
        Ok(hash.finish().as_ref().to_vec())
    }

    fn hash_location(&self, call: &Call, hash: &mut Context) -> io::Result<()> {
        let given = self.path.as_os_str().as_bytes();
        let directory = Path::new(OsStr::from_bytes(given.strip_prefix(b"file://").unwrap_or(given)));
        let place = if directory.is_dir() {
            format!("{:?}", (fs::canonicalize(directory)?, fs::metadata(directory)?.ino()))
        } else {
            format!("{:?}", ENDPOINT_VARIABLES.map(std::env::var_os))
        };

        hash.update(place.as_bytes());
        hash.update(format!("{:?}", PASSED_FLAGS.map(|name| call.flags.bytes(name))).as_bytes());
        Ok(())
    }

    fn hash_content(&self, hash: &mut Context) -> io::Result<()> {
        let file = File::open(&self.path)?;
        let bytes = file.metadata()?.len();
        let mut file = file.take(bytes);
        let mut piece = vec![0; HASH_PIECE_BYTES];
        loop {
            match file.read(&mut piece)? {
                0 => return Ok(()),
                count => hash.update(&piece[..count]),
            }
        }
    }

    /// Runs `mechi backup` with `words` on these backups, and passes each line of its output to `take_line`.
    ///
    /// `cluster_id` selects the cluster, unless `--cluster` does.
    pub(crate) async fn run_backup_command(
        &self,
        call: &Call,
        cluster_id: Option<u64>,
        words: &[OsString],
        take_line: &mut dyn FnMut(&str) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut command = tokio::process::Command::new(server());
        command.arg("backup").args(words).envs(self.variables.iter().cloned());
        for name in PASSED_FLAGS.into_iter().filter(|name| call.flags.changed(name)) {
            command.arg(OsStr::from_bytes(&[b"--", name.as_bytes(), b"=", call.flags.bytes(name)].concat()));
        }
        let cluster_id = cluster_id.filter(|_| !call.flags.changed("cluster"));
        if let Some(id) = cluster_id {
            command.arg(format!("--cluster={id:x}"));
        }
        command.arg("--").arg(&self.path);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);

        let failed = |why: io::Error| format!("run {}: {why}", server().display());
        let mut child = command.spawn().map_err(failed)?;
        let mut output = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let mut errors = BufReader::new(child.stderr.take().expect("it is piped")).lines();

        let read_output = async {
            while let Some(line) = output.next_line().await.map_err(failed)? {
                take_line(&line)?;
            }
            Ok::<_, String>(())
        };
        let show_errors = async {
            let mut lacks_cluster = false;
            while let Some(line) = errors.next_line().await.map_err(failed)? {
                lacks_cluster |= line.contains("no backups of the cluster");
                complain(&line);
            }
            Ok(lacks_cluster)
        };
        let ((), lacks_cluster) = tokio::try_join!(read_output, show_errors)?;

        if child.wait().await.map_err(failed)?.success() {
            return Ok(());
        }
        let is_foreign = lacks_cluster && cluster_id.is_some();
        let hint = if is_foreign { "; to take the keys of another cluster, add --other-cluster" } else { "" };
        Err(format!("the backup was not restored{hint}"))
    }
}
