// The driver of `python -m bench hashicorp`: one peer of a hashicorp/raft cluster, which makes its own calls.
//
// It imports github.com/hashicorp/raft 1.8.0 (commit dd4346d) and github.com/hashicorp/raft-wal 0.5.0 (commit 8f01f25).
//
// Arguments: INDEX DIRECTORY CONTROL_PORT PEER_PORT...
//
// All ports are on the loopback interface. The control port serves HTTP:
//
//	/state                       "Leader", "Follower" or "Candidate"
//	/version                     the version of Go
//	/writes?callers=N&seconds=S  the writes per second of N goroutines
package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
)

const (
	host     = "127.0.0.1:"
	keyCount = 1000
)

var value = strings.Repeat("a", 128)

// dictionary does the work of Dictionary in machines.py: an update is "key=value", and returns the previous value.
type dictionary map[string]string

func (values dictionary) Apply(entry *raft.Log) interface{} {
	key, data, _ := bytes.Cut(entry.Data, []byte("="))
	previous := values[string(key)]
	values[string(key)] = string(data)
	return previous
}

func (dictionary) Snapshot() (raft.FSMSnapshot, error) { return nil, errors.ErrUnsupported }
func (dictionary) Restore(io.ReadCloser) error         { return errors.ErrUnsupported }

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func startPeer(index int, directory string, ports []string) *raft.Raft {
	var members raft.Configuration
	for _, port := range ports {
		server := raft.Server{ID: raft.ServerID(port), Address: raft.ServerAddress(host + port)}
		members.Servers = append(members.Servers, server)
	}
	config := raft.DefaultConfig()
	config.LocalID = members.Servers[index].ID
	config.LogLevel = "error"
	config.SnapshotThreshold = math.MaxUint64
	config.MaxAppendEntries = 1024
	config.BatchApplyCh = true

	log := must(wal.Open(directory))
	cache := must(raft.NewLogCache(8192, log))
	transport := must(raft.NewTCPTransport(host+ports[index], nil, 3, 10*time.Second, os.Stderr))
	snapshots := raft.NewDiscardSnapshotStore()
	must(0, raft.BootstrapCluster(config, cache, log, snapshots, transport, members))

	// Every key has a value from the start, so that every write has the same result.
	values := dictionary{}
	for number := 0; number < keyCount; number++ {
		values[key(int64(number))] = value
	}
	return must(raft.NewRaft(config, values, cache, log, snapshots, transport))
}

func key(number int64) string {
	return fmt.Sprintf("key%04d", number%keyCount)
}

// writeUntil makes one write at a time, and at least one. It adds them to count.
func writeUntil(peer *raft.Raft, deadline time.Time, count *atomic.Int64) error {
	for {
		future := peer.Apply([]byte(key(count.Add(1))+"="+value), 0)
		if err := future.Error(); err != nil {
			return err
		}
		if future.Response() != value {
			return fmt.Errorf("a write returned %q instead of the previous value", future.Response())
		}
		if time.Now().After(deadline) {
			return nil
		}
	}
}

func writesPerSecond(peer *raft.Raft, callers int, seconds float64) (float64, error) {
	var count atomic.Int64
	outcomes := make(chan error, callers)
	started := time.Now()
	deadline := started.Add(time.Duration(seconds * float64(time.Second)))
	for caller := 0; caller < callers; caller++ {
		go func() { outcomes <- writeUntil(peer, deadline, &count) }()
	}
	for caller := 0; caller < callers; caller++ {
		if err := <-outcomes; err != nil {
			return 0, err
		}
	}
	return float64(count.Load()) / time.Since(started).Seconds(), nil
}

func main() {
	peer := startPeer(must(strconv.Atoi(os.Args[1])), os.Args[2], os.Args[4:])
	http.HandleFunc("/state", func(response http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(response, peer.State())
	})
	http.HandleFunc("/version", func(response http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(response, runtime.Version())
	})
	http.HandleFunc("/writes", func(response http.ResponseWriter, request *http.Request) {
		callers := must(strconv.Atoi(request.FormValue("callers")))
		seconds := must(strconv.ParseFloat(request.FormValue("seconds"), 64))
		rate, err := writesPerSecond(peer, callers, seconds)
		if err != nil {
			http.Error(response, err.Error(), http.StatusInternalServerError)
			return
		}
		fmt.Fprint(response, rate)
	})
	panic(http.ListenAndServe(host+os.Args[3], nil))
}
