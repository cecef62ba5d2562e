//! A real S3 server on loopback, with TLS and credentials: SeaweedFS.

use super::{Source, WAIT_MAX};
use mechi_harness::certificates::Authority;
use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::http;
use serde_json::json;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// Each has a port for HTTP and one for gRPC.
const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];

pub(super) struct Seaweed {
    home: PathBuf,
    ports: [(Port, Port); 4],
    child: Option<Child>,
}

impl Seaweed {
    /// Starts a server, and makes a bucket of it the location of `source`.
    pub(super) fn serve(source: &mut Source) -> Self {
        let (home, authority) = (PathBuf::from(&source.location), Authority::new("s3"));
        let made = authority.issue("s3", &["127.0.0.1"]);
        let credentials = [json!({"accessKey": "mechi", "secretKey": "only-for-tests"})];
        let config = json!({"identities": [{"name": "mechi", "credentials": credentials, "actions": ["Admin"]}]});
        for (name, content) in [
            ("ca.crt", authority.pem()),
            ("s3.crt", made.certificate),
            ("s3.key", made.key),
            ("s3.json", config.to_string()),
        ] {
            fs::write(home.join(name), content).expect("ours");
        }
        let mut seaweed = Self { home, ports: SERVICES.map(|_| (Port::keep(), Port::keep())), child: None };
        seaweed.start();
        let env = [
            ("AWS_ENDPOINT_URL_S3", format!("https://127.0.0.1:{}", seaweed.ports[0].0)),
            ("AWS_CA_BUNDLE", seaweed.home.join("ca.crt").display().to_string()),
            ("AWS_ACCESS_KEY_ID", "mechi".into()),
            ("AWS_SECRET_ACCESS_KEY", "only-for-tests".into()),
        ];
        (source.location, source.env) = ("s3://backups/mechi".into(), env.map(|(name, it)| (name.into(), it)).into());
        seaweed
    }

    /// Starts the process, and waits until it has the bucket.
    pub(super) fn start(&mut self) {
        let log = File::options().create(true).append(true).open(self.home.join("log")).expect("ours");
        let mut command = Command::new(oracle::seaweedfs());
        command.current_dir(&self.home).args([
            "-logtostderr",
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
        ]);
        command.args(["-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=64", "-s3"]);
        command.args(["-s3.config=s3.json", "-s3.cert.file=s3.crt", "-s3.key.file=s3.key", "-s3.port.iceberg=0"]);
        command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        for (service, (http, grpc)) in SERVICES.iter().zip(&self.ports) {
            command.args([format!("-{service}.port={http}"), format!("-{service}.port.grpc={grpc}")]);
        }
        self.child = Some(command.stdout(log.try_clone().expect("a file")).stderr(log).spawn().expect("it starts"));
        // A bucket is a folder of the filer.
        let request = "POST /buckets/backups/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n";
        let (began, filer) = (Instant::now(), format!("127.0.0.1:{}", self.ports[1].0));
        while !matches!(http(&filer, request), Ok((201 | 409, _))) {
            assert!(began.elapsed() < WAIT_MAX, "{}", fs::read_to_string(self.home.join("log")).expect("a log"));
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait()).expect("it ends");
        }
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        self.kill();
    }
}
