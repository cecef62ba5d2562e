//! The operations that users call through the JSON gateway, or with `mechictl`.

use super::reads::expect;
use super::{Bench, CALLS};
use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_harness::process::http;
use mechi_proto::etcdserverpb as pb;
use serde_json::{Value, json};
use std::process::Command;

/// Runs of `mechictl` that one figure of a short command adds up.
const RUNS: usize = 20;

impl Bench<'_> {
    pub(super) async fn use_gateway(&mut self) -> Result<()> {
        let endpoint = self.endpoint();
        let post = |path: &str, body: Value| post(&endpoint, path, &body);
        let Self { client, watch, data, .. } = self;

        let part = data.take(1);
        let get = |key| expect(count_kvs(&post("kv/range", json!({ "key": base64(key) }))?), 1);
        watch.time("gateway: gets", async { part.some(CALLS).iter().try_for_each(get) }).await?;

        let part = data.take(1);
        let range = json!({ "key": base64(&part.key), "range_end": base64(&part.range_end) });
        let list = async { expect(count_kvs(&post("kv/range", range)?), part.keys.len()) };
        watch.time("gateway: list of a hundredth", list).await?;

        let put = |number| json!({ "key": base64(format!("/gateway/{number}")), "value": base64(data.value()) });
        let puts: Vec<Value> = (0..CALLS).map(put).collect();
        let put = |put: &Value| post("kv/put", put.clone()).map(drop);
        watch.time("gateway: puts", async { puts.iter().try_for_each(put) }).await?;

        let txn = |put: &Value| {
            let compare = json!({ "key": put["key"], "target": "VALUE", "value": put["value"] });
            let response = post("kv/txn", json!({ "compare": [compare], "success": [{ "request_put": put }] }))?;
            expect(response.matches("response_put").count(), 1)
        };
        watch.time("gateway: txns that compare a value", async { puts.iter().try_for_each(txn) }).await?;

        let lease = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 3_000, id: 0 }).await?.into_inner().id;
        let request = json!({ "name": base64("/lock"), "lease": lease.to_string() });
        let lock = |_| {
            let locked: Value = serde_json::from_str(&post("lock/lock", request.clone())?)?;
            post("lock/unlock", json!({ "key": locked["key"] })).map(drop)
        };
        watch.time("gateway: locks and unlocks", async { (0..CALLS).try_for_each(lock) }).await?;

        let elect = |_| {
            let won: Value = serde_json::from_str(&post("election/campaign", request.clone())?)?;
            post("election/leader", json!({ "name": request["name"] }))?;
            post("election/resign", json!({ "leader": won["leader"] })).map(drop)
        };
        watch.time("gateway: elections", async { (0..CALLS).try_for_each(elect) }).await
    }

    /// Both servers are called with `mechictl`.
    pub(super) async fn use_mechictl(&mut self) -> Result<()> {
        let (program, endpoints) = (self.programs.mechictl(), format!("--endpoints={}", self.endpoint()));
        let run = |arguments: &[&str]| output(Command::new(&program).arg(&endpoints).args(arguments));
        let Self { watch, data, .. } = self;

        let part = data.take(1);
        let get = |key: &bytes::Bytes| expect(run(&["get", str::from_utf8(key)?])?.lines().count(), 2);
        watch.time("mechictl: gets", async { part.some(RUNS).iter().try_for_each(get) }).await?;

        let part = data.take(1);
        let list = async {
            expect(run(&["get", "--prefix", str::from_utf8(&part.key)?])?.lines().count(), 2 * part.keys.len())
        };
        watch.time("mechictl: list of a hundredth", list).await?;

        let value = data.value();
        let put = |number| run(&["put", &format!("/mechictl/{number}"), str::from_utf8(&value)?]).map(drop);
        watch.time("mechictl: puts", async { (0..RUNS).try_for_each(put) }).await?;

        let status = |_| run(&["endpoint", "status", "--cluster"]).map(drop);
        watch.time("mechictl: endpoint status", async { (0..RUNS).try_for_each(status) }).await
    }
}

fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

fn count_kvs(response: &str) -> usize {
    response.matches(r#""value":"#).count()
}

/// Calls the gateway on a new connection, as `curl` does.
fn post(endpoint: &str, path: &str, body: &Value) -> Result<String> {
    let body = body.to_string();
    let head = format!("Host: {endpoint}\r\nConnection: close\r\nContent-Length: {}", body.len());
    let (code, response) = http(endpoint, &format!("POST /v3/{path} HTTP/1.1\r\n{head}\r\n\r\n{body}"))?;
    ensure!(code == 200, "{path} has the status {code}: {response}");
    Ok(response)
}

/// Runs a command that must succeed, and returns what it prints.
pub(super) fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("start {}", command.get_program().display()))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
