// Tests Node's etcd3, as the user app over TLS.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { after, test } = require("node:test");
const { Etcd3, EtcdLockFailedError, EtcdPermissionDeniedError } = require("etcd3");

const { ENDPOINT, CA, CERT, KEY } = process.env;
const client = new Etcd3({
  hosts: ENDPOINT,
  credentials: { rootCertificate: readFileSync(CA), certChain: readFileSync(CERT), privateKey: readFileSync(KEY) },
  auth: { username: "app", password: "secret" },
});
const app = client.namespace("/app/");
after(() => client.close());

test("a watch sees the end of a lease", async () => {
  const lease = app.lease(600);
  await lease.put("a").value("1");
  assert.equal((await lease.keepaliveOnce()).TTL, "600");
  const watcher = await app.watch().key("a").withPreviousKV().create();
  const [[, previous]] = await Promise.all([once(watcher, "delete"), lease.revoke()]);
  assert.equal(String(previous.value), "1");
  await watcher.cancel();
});

test("transactional memory loses no increment", async () => {
  const increment = async (memory) => memory.put("n").value((await memory.get("n").number()) + 1);
  await Promise.all([1, 2, 3, 4].map(() => app.stm({ retries: 10 }).transact(increment)));
  assert.equal(await app.get("n").number(), 4);
});

test("a held lock is refused", async () => {
  await app.lock("one").do(() => assert.rejects(app.lock("one").acquire(), EtcdLockFailedError));
});

test("the next candidate leads when the leader resigns", async () => {
  const election = app.election("leader");
  const first = await election.campaign("first").wait();
  await first.resign();
  const second = await election.campaign("second").wait();
  assert.equal(await client.get(await second.getCampaignKey()).string(), "second");
  await second.resign();
});

test("a key outside the role gives the typed error", async () => {
  await assert.rejects(client.get("/other").string(), EtcdPermissionDeniedError);
});
