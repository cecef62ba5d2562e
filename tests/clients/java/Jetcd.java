import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.CompletableFuture;

/** Tests jetcd, as the user app over TLS. Run it with assertions: java -ea. */
final class Jetcd {
    public static void main(String[] arguments) throws Exception {
        var builder = Client.builder().endpoints(System.getenv("ENDPOINT")).authority("127.0.0.1");
        builder.sslContext(tls -> tls.trustManager(file("CA")).keyManager(file("CERT"), file("KEY")));
        try (var client = builder.user(bytes("app")).password(bytes("secret")).build()) {
            aWatchSeesTheEndOfALease(client);
            aLockGoesToTheNextHolder(client);
            aLeaderProclaimsAValue(client);
            var refusal = client.getKVClient().get(bytes("/other")).handle((found, error) -> error).get();
            assert refusal.toString().contains("permission denied");
        }
    }

    static void aWatchSeesTheEndOfALease(Client client) throws Exception {
        var key = bytes("/app/a");
        var lease = lease(client);
        var put = Op.put(key, bytes("1"), PutOption.builder().withLeaseId(lease).build());
        var created = client.getKVClient().txn().If(new Cmp(key, Cmp.Op.EQUAL, CmpTarget.version(0))).Then(put).commit().get();
        assert created.isSucceeded();
        assert client.getLeaseClient().keepAliveOnce(lease).get().getTTL() == 600;
        var event = new CompletableFuture<WatchEvent>();
        var options = WatchOption.builder().withRevision(created.getHeader().getRevision() + 1).build();
        client.getWatchClient().watch(key, options, response -> response.getEvents().forEach(event::complete));
        client.getLeaseClient().revoke(lease).get();
        assert event.get().getEventType() == WatchEvent.EventType.DELETE;
    }

    static void aLockGoesToTheNextHolder(Client client) throws Exception {
        var locks = client.getLockClient();
        var first = locks.lock(bytes("/app/lock"), lease(client)).get();
        var second = locks.lock(bytes("/app/lock"), lease(client));
        var unlocked = locks.unlock(first.getKey()).get();
        assert second.get().getHeader().getRevision() >= unlocked.getHeader().getRevision();
    }

    static void aLeaderProclaimsAValue(Client client) throws Exception {
        var elections = client.getElectionClient();
        var leader = elections.campaign(bytes("/app/election"), lease(client), bytes("1")).get().getLeader();
        elections.proclaim(leader, bytes("2")).get();
        assert elections.leader(bytes("/app/election")).get().getKv().getValue().equals(bytes("2"));
        elections.resign(leader).get();
    }

    static long lease(Client client) throws Exception {
        return client.getLeaseClient().grant(600).get().getID();
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }

    static File file(String variable) {
        return new File(System.getenv(variable));
    }
}
