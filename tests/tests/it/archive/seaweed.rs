//! A real S3 server on loopback, with TLS and credentials: SeaweedFS.

use super::Source;
use mechi_harness::certificates::Authority;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, http};
use mechi_harness::{oracle, wait};
use serde_json::json;
use std::fs;
use std::path::PathBuf;

/// Each has a port for HTTP and one for gRPC.
const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];

const FLAGS: &str = "-logtostderr server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
    -master.volumeSizeLimitMB=256 -volume.max=64 -s3 -s3.config=s3.json -s3.cert.file=s3.crt -s3.key.file=s3.key \
    -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock";

pub(super) struct Seaweed {
    pub(super) server: Server,
    ports: [(Port, Port); 4],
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
        let ports = SERVICES.map(|_| (Port::keep(), Port::keep()));
        let mut line: Vec<String> = FLAGS.split_whitespace().map(str::to_owned).collect();
        for (service, (http, grpc)) in SERVICES.iter().zip(&ports) {
            line.extend([format!("-{service}.port={http}"), format!("-{service}.port.grpc={grpc}")]);
        }
        let mut server = Server::at(Kind::Mechi, &home, &[]);
        (server.program, server.command_line) = (Some(oracle::seaweedfs()), Some(line));
        server.wrapper = vec!["env".into(), format!("--chdir={}", home.display())];
        let seaweed = Self { server, ports };
        seaweed.start();
        let env = [
            ("AWS_ENDPOINT_URL_S3", format!("https://127.0.0.1:{}", seaweed.ports[0].0)),
            ("AWS_CA_BUNDLE", home.join("ca.crt").display().to_string()),
            ("AWS_ACCESS_KEY_ID", "mechi".into()),
            ("AWS_SECRET_ACCESS_KEY", "only-for-tests".into()),
        ];
        (source.location, source.env) = ("s3://backups/mechi".into(), env.map(|(name, it)| (name.into(), it)).into());
        seaweed
    }

    /// Starts the process, and waits until it has the bucket.
    pub(super) fn start(&self) {
        self.server.spawn_only().expect("it starts");
        // A bucket is a folder of the filer.
        let request = "POST /buckets/backups/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n";
        let filer = format!("127.0.0.1:{}", self.ports[1].0);
        wait::blocking("the bucket exists", || matches!(http(&filer, request), Ok((201 | 409, _))));
    }
}
