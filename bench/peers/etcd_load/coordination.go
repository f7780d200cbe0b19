package main

import (
	"context"
	"fmt"
	mathrand "math/rand"
	"strconv"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

// Workloads for bench/transactions.py, bench/locks.py and bench/watches.py.

const (
	lockTTL  = 15                    // seconds
	heldFor  = 50 * time.Millisecond // long enough for the other clients to queue
	listened = 500 * time.Millisecond
)

// newTransaction returns a function that checks that two random keys exist and writes both.
func newTransaction(
	client *clientv3.Client, keyOf func(int) string, keys int, value string, chance *mathrand.Rand,
) func() error {
	return func() error {
		one, two := keyOf(chance.Intn(keys)), keyOf(chance.Intn(keys))
		for one == two { // etcd rejects duplicate keys in a transaction
			two = keyOf(chance.Intn(keys))
		}
		answer, err := client.Txn(context.Background()).If(
			clientv3.Compare(clientv3.CreateRevision(one), ">", 0),
			clientv3.Compare(clientv3.CreateRevision(two), ">", 0),
		).Then(clientv3.OpPut(one, value), clientv3.OpPut(two, value)).Commit()
		if err == nil && !answer.Succeeded {
			err = fmt.Errorf("key %s or %s does not exist; run with -fill first", one, two)
		}
		return err
	}
}

func newSession(client *clientv3.Client) *concurrency.Session {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(lockTTL))
	if err != nil {
		fail(err)
	}
	return session
}

// passOn makes clients with separate connections compete for one lock. It returns the latencies
// from each Unlock call until the next client holds the lock, in microseconds.
func passOn(connect func() *clientv3.Client, clients int, seconds float64) []int64 {
	var group sync.WaitGroup
	var took []int64 // took and released are guarded by the etcd lock
	var released time.Time
	until := time.Now().Add(time.Duration(seconds * float64(time.Second)))
	for number := 0; number < clients; number++ {
		group.Add(1)
		go func() {
			defer group.Done()
			client := connect()
			defer client.Close()
			session := newSession(client)
			defer session.Close()
			for time.Now().Before(until) {
				mutex := concurrency.NewMutex(session, "passed on")
				if err := mutex.Lock(context.Background()); err != nil {
					fail(err)
				}
				if !released.IsZero() {
					took = append(took, time.Since(released).Microseconds())
				}
				time.Sleep(heldFor)
				released = time.Now()
				if err := mutex.Unlock(context.Background()); err != nil {
					fail(err)
				}
			}
		}()
	}
	group.Wait()
	return took
}

// watched returns the latencies from each Put call until each watcher receives the event, in
// microseconds. The watchers share the clients in listeners. The writer sends rate puts per second,
// and one in every share puts goes to a watched key.
func watched(
	writer *clientv3.Client, listeners []*clientv3.Client, watchers int, rate float64, share int,
	seconds float64,
) []int64 {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	found := make([][]int64, watchers)
	var ready, group sync.WaitGroup
	for number := 0; number < watchers; number++ {
		ready.Add(1)
		group.Add(1)
		go func(number int) {
			defer group.Done()
			changes := listeners[number%len(listeners)].Watch(
				ctx, "watched/", clientv3.WithPrefix(), clientv3.WithCreatedNotify(),
			)
			<-changes // wait until the watch is created
			ready.Done()
			for some := range changes {
				now := time.Now().UnixMicro()
				for _, event := range some.Events {
					asked, err := strconv.ParseInt(string(event.Kv.Value), 10, 64)
					if err != nil {
						fail(err)
					}
					found[number] = append(found[number], now-asked)
				}
			}
		}(number)
	}
	ready.Wait()
	var puts sync.WaitGroup
	begun := time.Now()
	for number := 0; number < int(rate*seconds); number++ {
		time.Sleep(time.Until(begun.Add(time.Duration(float64(number) / rate * 1e9))))
		key := fmt.Sprintf("other/%d", number%1000)
		if number%share == 0 {
			key = fmt.Sprintf("watched/%d", number%1000)
		}
		puts.Add(1)
		go func() {
			defer puts.Done()
			now := strconv.FormatInt(time.Now().UnixMicro(), 10)
			if _, err := writer.Put(ctx, key, now); err != nil {
				fail(err)
			}
		}()
	}
	puts.Wait()
	time.Sleep(listened)
	cancel()
	group.Wait()
	return together(found)
}
