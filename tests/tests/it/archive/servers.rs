//! Real S3 servers on loopback, with credentials: SeaweedFS with TLS, and MinIO with Object Lock.

use super::Source;
use mechi_harness::certificates::Authority;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server, http};
use mechi_harness::{command, oracle, wait};
use serde_json::json;
use std::fs;
use std::path::PathBuf;

/// Those of SeaweedFS. Each has a port for HTTP and one for gRPC.
const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];

const FLAGS: &str = "-logtostderr server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
    -master.volumeSizeLimitMB=256 -volume.max=64 -s3 -s3.config=s3.json -s3.cert.file=s3.crt -s3.key.file=s3.key \
    -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock";

const LOCK: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
    <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";

/// A server with the bucket `backups`.
pub(super) struct Bucket {
    pub(super) server: Server,
    ports: [(Port, Port); 4],
    /// Creates the bucket if it is missing; returns whether it is there.
    create: fn(&Self) -> bool,
}

impl Bucket {
    /// Starts SeaweedFS, and makes its bucket the location of `source`.
    pub(super) fn seaweedfs(source: &mut Source) -> Self {
        let (home, authority) = (PathBuf::from(&source.location), Authority::new("s3"));
        let made = authority.issue("s3", &["127.0.0.1", "s3.invalid"]);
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
        let create = |bucket: &Self| {
            // A bucket is a folder of the filer.
            let request = "POST /buckets/backups/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n";
            matches!(http(&format!("127.0.0.1:{}", bucket.ports[1].0), request), Ok((201 | 409, _)))
        };
        let seaweed = Self { server, ports, create };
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

    /// Starts MinIO, and makes its bucket the location of `source`.
    pub(super) fn minio(source: &mut Source) -> Self {
        let (home, ports) = (PathBuf::from(&source.location), SERVICES.map(|_| (Port::keep(), Port::keep())));
        let mut server = Server::at(Kind::Mechi, &home, &[]);
        let (shown, (api, console)) = (home.display(), &ports[0]);
        let line = format!(
            "server {shown}/data --certs-dir {shown}/certs --address 127.0.0.1:{api} \
             --console-address 127.0.0.1:{console}"
        );
        (server.program, server.command_line) =
            (Some(oracle::minio()), Some(line.split(' ').map(Into::into).collect()));
        let env = [("ROOT_USER", "mechi"), ("ROOT_PASSWORD", "only-for-tests"), ("UPDATE", "off"), ("BROWSER", "off")];
        server.env = env.map(|(name, value)| (format!("MINIO_{name}"), value.into())).into();
        let create = |bucket: &Self| {
            let put = |query: &str, body: &str| {
                let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body.as_bytes());
                let hash: String = hash
                    .as_ref()
                    .iter()
                    .flat_map(|byte| [byte >> 4, byte & 15])
                    .map(|it| char::from(b"0123456789abcdef"[usize::from(it)]))
                    .collect();
                let line = format!(
                    "-sf --noproxy * -X PUT --aws-sigv4 aws:amz:us-east-1:s3 -u mechi:only-for-tests -H \
                     x-amz-bucket-object-lock-enabled:true -H x-amz-content-sha256:{hash} -d {body} \
                     http://127.0.0.1:{}/backups{query}",
                    bucket.port()
                );
                command::run("curl", line.split(' ')).is_done
            };
            put("", "");
            put("?object-lock=", LOCK)
        };
        let minio = Self { server, ports, create };
        minio.start();
        source.location = "s3://backups/prod~eu/été".into();
        source.set("AWS_ENDPOINT_URL", &format!("http://127.0.0.1:{}", minio.port()));
        source.set("AWS_ACCESS_KEY_ID", "mechi");
        source.set("AWS_SECRET_ACCESS_KEY", "only-for-tests");
        minio
    }

    /// The port of S3.
    pub(super) fn port(&self) -> u16 {
        self.ports[0].0.number()
    }

    /// Starts the process, and waits until it has the bucket.
    pub(super) fn start(&self) {
        self.server.spawn_only().expect("it starts");
        wait::blocking("the bucket exists", || (self.create)(self));
    }
}
