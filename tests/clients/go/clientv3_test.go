// Package clients tests clientv3 and its concurrency package, as the user app over TLS.
package clients

import (
	"context"
	"errors"
	"os"
	"strconv"
	"sync"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var ctx = context.Background()

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func equal[T comparable](t *testing.T, found, wanted T) {
	t.Helper()
	if found != wanted {
		t.Fatalf("found %v, wanted %v", found, wanted)
	}
}

func connect() *clientv3.Client {
	files := transport.TLSInfo{TrustedCAFile: os.Getenv("CA"), CertFile: os.Getenv("CERT"), KeyFile: os.Getenv("KEY")}
	return must(clientv3.New(clientv3.Config{
		Endpoints: []string{os.Getenv("ENDPOINT")},
		TLS:       must(files.ClientConfig()),
		Username:  "app",
		Password:  "secret",
	}))
}

func value(client *clientv3.Client, key string) string {
	return string(must(client.Get(ctx, key)).Kvs[0].Value)
}

func next(number string) string {
	return strconv.Itoa(must(strconv.Atoi(number)) + 1)
}

// count lets five sessions increment a key twenty times each.
func count(t *testing.T, key string, increment func(*concurrency.Session)) {
	must(connect().Put(ctx, key, "0"))
	var group sync.WaitGroup
	for range 5 {
		group.Go(func() {
			session := must(concurrency.NewSession(connect()))
			for range 20 {
				increment(session)
			}
		})
	}
	group.Wait()
	equal(t, value(connect(), key), "100")
}

func TestAMutexLosesNoIncrement(t *testing.T) {
	count(t, "/app/locked", func(session *concurrency.Session) {
		mutex, client := concurrency.NewMutex(session, "/app/mutex"), session.Client()
		check(mutex.Lock(ctx))
		must(client.Put(ctx, "/app/locked", next(value(client, "/app/locked"))))
		check(mutex.Unlock(ctx))
	})
}

func TestTransactionalMemoryLosesNoIncrement(t *testing.T) {
	count(t, "/app/stm", func(session *concurrency.Session) {
		must(concurrency.NewSTM(session.Client(), func(memory concurrency.STM) error {
			memory.Put("/app/stm", next(memory.Get("/app/stm")))
			return nil
		}))
	})
}

func TestTheNextCandidateLeadsWhenTheLeadersSessionEnds(t *testing.T) {
	first, second := must(concurrency.NewSession(connect())), must(concurrency.NewSession(connect()))
	check(concurrency.NewElection(first, "/app/election").Campaign(ctx, "first"))
	leaders := concurrency.NewElection(second, "/app/election").Observe(ctx)
	go func() { check(concurrency.NewElection(second, "/app/election").Campaign(ctx, "second")) }()
	equal(t, string((<-leaders).Kvs[0].Value), "first")
	check(first.Close())
	equal(t, string((<-leaders).Kvs[0].Value), "second")
}

func TestAWatchSeesTheEndOfALease(t *testing.T) {
	client := connect()
	lease := must(client.Grant(ctx, 600)).ID
	revision := must(client.Put(ctx, "/app/leased", "1", clientv3.WithLease(lease))).Header.Revision
	equal(t, must(client.KeepAliveOnce(ctx, lease)).TTL, 600)
	must(client.Revoke(ctx, lease))
	event := (<-client.Watch(ctx, "/app/leased", clientv3.WithRev(revision+1), clientv3.WithPrevKV())).Events[0]
	equal(t, event.Type, clientv3.EventTypeDelete)
	equal(t, string(event.PrevKv.Value), "1")
}

func TestAKeyOutsideTheRoleGivesTheTypedError(t *testing.T) {
	_, err := connect().Get(ctx, "/other")
	equal(t, errors.Is(err, rpctypes.ErrPermissionDenied), true)
}
