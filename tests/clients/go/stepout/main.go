// Command stepout holds a lock, watches all keys, and writes and reads, until its input ends.
//
// It takes its endpoints and the TTL of its lease. tests/tests/it/step_out.rs describes and judges its output.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

// watch leaves it to the library to resume the watch.
func watch(client *clientv3.Client) {
	for response := range client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(1)) {
		for _, event := range response.Events {
			fmt.Println("event", response.Header.MemberId, event.Kv.ModRevision)
		}
	}
	log.Fatal("the watch has ended")
}

// renew reports the responses to the session's keep-alives, which all channels of one lease share.
func renew(client *clientv3.Client, lease clientv3.LeaseID) {
	for response := range must(client.KeepAlive(ctx, lease)) {
		fmt.Println("renewal", response.MemberId)
	}
	log.Fatal("the lease has ended")
}

func call(client *clientv3.Client, operation clientv3.Op) {
	limited, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()

	switch response, err := client.Do(limited, operation); {
	case err != nil:
		fmt.Println("error", err)
	case operation.IsPut():
		fmt.Println("call", response.Put().Header.MemberId)
	default:
		fmt.Println("call", response.Get().Header.MemberId)
	}
}

func main() {
	client := must(clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")}))
	session := must(concurrency.NewSession(client, concurrency.WithTTL(must(strconv.Atoi(os.Args[2])))))
	if err := concurrency.NewMutex(session, "/locks/go").Lock(ctx); err != nil {
		log.Fatal(err)
	}

	go watch(client)
	go renew(client, session.Lease())
	go func() {
		for range time.Tick(100 * time.Millisecond) {
			call(client, clientv3.OpPut("go", ""))
			call(client, clientv3.OpGet("go"))
		}
	}()
	must(io.ReadAll(os.Stdin))
}
