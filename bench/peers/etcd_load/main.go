// Command etcd_load generates load on an etcd cluster and prints the latencies as JSON.
//
// It uses etcd's official client with minimal overhead: several connections, no work between
// operations, and preallocated latency buffers. It builds offline against Debian's
// golang-etcd-server-dev with `GO111MODULE=off GOPATH=/usr/share/gocode go build`.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	mathrand "math/rand"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/clientv3"
)

type result struct {
	Operations int     `json:"operations"`
	Errors     int     `json:"errors"`
	Seconds    float64 `json:"seconds"`
	Began      float64 `json:"began"`       // Unix time in seconds
	CPUSeconds float64 `json:"cpu_seconds"` // used by this process during the measurement
	Took       []int64 `json:"took_us"`
}

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:2379", "comma-separated client addresses")
	clients := flag.Int("clients", 1, "operations in flight")
	connections := flag.Int("connections", 8, "number of connections shared by the clients")
	seconds := flag.Float64("seconds", 3, "duration of the measurement in seconds")
	gets := flag.Float64("gets", 0, "fraction of operations that are linearizable gets, from 0 to 1")
	keys := flag.Int("keys", 10000, "number of keys")
	size := flag.Int("size", 256, "value size in bytes")
	fill := flag.Bool("fill", false, "write every key once and exit")
	what := flag.String("what", "", "alternative workload: transactions, passing or watches")
	rate := flag.Float64("rate", 1000, "puts per second in the watches workload")
	share := flag.Int("share", 100, "in the watches workload, send one put in `N` to a watched key")
	flag.Parse()
	keyOf := func(number int) string { return fmt.Sprintf("bench/%d", number) }

	value := make([]byte, *size)
	if _, err := rand.Read(value); err != nil {
		fail(err)
	}
	if *connections > *clients {
		*connections = *clients
	}
	connect := func() *clientv3.Client {
		client, err := clientv3.New(clientv3.Config{
			Endpoints:   strings.Split(*endpoints, ","),
			DialTimeout: 5 * time.Second,
		})
		if err != nil {
			fail(err)
		}
		return client
	}
	if *what == "passing" {
		tell(timed(func() []int64 { return passOn(connect, *clients, *seconds) }))
		return
	}
	pool := make([]*clientv3.Client, *connections)
	for i := range pool {
		pool[i] = connect()
		defer pool[i].Close()
	}
	if *what == "watches" {
		writer := connect()
		defer writer.Close()
		tell(timed(func() []int64 {
			return watched(writer, pool, *clients, *rate, *share, *seconds)
		}))
		return
	}
	if *fill {
		fillKeys(pool, *clients, *keys, keyOf, string(value))
		return
	}

	took := make([][]int64, *clients)
	errors := make([]int, *clients)
	// Warm up with one operation before timing starts, as the other stores' clients do.
	var group, ready sync.WaitGroup
	ready.Add(*clients)
	start := make(chan struct{})
	var until time.Time
	for number := 0; number < *clients; number++ {
		group.Add(1)
		go func(number int) {
			defer group.Done()
			chance := mathrand.New(mathrand.NewSource(int64(number)))
			client, mine := pool[number%len(pool)], make([]int64, 0, 65536)
			var next func() error
			switch {
			case *what == "transactions":
				next = newTransaction(client, keyOf, *keys, string(value), chance)
			case *what != "":
				fail(fmt.Errorf("unknown workload %q", *what))
			default:
				next = func() error {
					key := keyOf(chance.Intn(*keys))
					var err error
					if chance.Float64() < *gets {
						_, err = client.Get(context.Background(), key)
					} else {
						_, err = client.Put(context.Background(), key, string(value))
					}
					return err
				}
			}
			warmed := next()
			ready.Done()
			<-start
			if warmed != nil {
				errors[number]++
			}
			for {
				asked := time.Now()
				if !asked.Before(until) {
					break
				}
				err := next()
				if err != nil {
					errors[number]++
					continue
				}
				mine = append(mine, time.Since(asked).Microseconds())
			}
			took[number] = mine
		}(number)
	}
	ready.Wait()
	found := timed(func() []int64 {
		until = time.Now().Add(time.Duration(*seconds * float64(time.Second)))
		close(start)
		group.Wait()
		return together(took)
	})
	for _, some := range errors {
		found.Errors += some
	}
	tell(found)
}

// timed runs work and returns its latencies, elapsed time and this process's CPU time.
func timed(work func() []int64) result {
	used, begun := cpuSeconds(), time.Now()
	took := work()
	return result{
		Operations: len(took),
		Seconds:    time.Since(begun).Seconds(),
		Began:      float64(begun.UnixNano()) / 1e9,
		CPUSeconds: cpuSeconds() - used,
		Took:       took,
	}
}

func together(parts [][]int64) []int64 {
	all := []int64{}
	for _, part := range parts {
		all = append(all, part...)
	}
	return all
}

func tell(found result) {
	if err := json.NewEncoder(os.Stdout).Encode(found); err != nil {
		fail(err)
	}
}

func fillKeys(pool []*clientv3.Client, clients, keys int, keyOf func(int) string, value string) {
	var group sync.WaitGroup
	for number := 0; number < clients; number++ {
		group.Add(1)
		go func(number int) {
			defer group.Done()
			for key := number; key < keys; key += clients {
				client := pool[number%len(pool)]
				if _, err := client.Put(context.Background(), keyOf(key), value); err != nil {
					fail(err)
				}
			}
		}(number)
	}
	group.Wait()
}

func cpuSeconds() float64 {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		fail(err)
	}
	seconds := func(t syscall.Timeval) float64 { return float64(t.Sec) + float64(t.Usec)/1e6 }
	return seconds(usage.Utime) + seconds(usage.Stime)
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, "etcd_load:", err)
	os.Exit(1)
}
