// Uses Mechi through etcd's Go client: a put, a guarded update, a lease, and a watch of all of them.
//
// Usage: go run . [ENDPOINT...]
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	endpoints := os.Args[1:]
	if len(endpoints) == 0 {
		endpoints = []string{"127.0.0.1:2379"}
	}
	if err := run(endpoints); err != nil {
		log.Fatal(err)
	}
}

func run(endpoints []string) error {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	put, err := client.Put(ctx, "example/job", "new")
	if err != nil {
		return err
	}

	// Both workers saw the same revision of the job, so only the first one gets it.
	for _, worker := range []string{"a", "b"} {
		claim, err := client.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision("example/job"), "=", put.Header.Revision)).
			Then(clientv3.OpPut("example/job", worker)).
			Commit()
		if err != nil {
			return err
		}
		fmt.Printf("worker %s claimed the job: %t\n", worker, claim.Succeeded)
	}

	// A key with a lease is deleted when the lease expires or is revoked.
	lease, err := client.Grant(ctx, 60)
	if err != nil {
		return err
	}
	if _, err := client.Put(ctx, "example/worker", "a", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	if _, err := client.Revoke(ctx, lease.ID); err != nil {
		return err
	}

	// A watch from a past revision replays the history in order.
	for response := range client.Watch(ctx, "example/", clientv3.WithPrefix(), clientv3.WithRev(put.Header.Revision)) {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypeDelete {
				fmt.Printf("DELETE %s\n", event.Kv.Key)
				return nil
			}
			fmt.Printf("PUT %s %s\n", event.Kv.Key, event.Kv.Value)
		}
	}
	return ctx.Err()
}
