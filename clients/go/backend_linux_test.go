// Tests the backend against a real cluster, under a loop like that of StreamSpace.

package regent

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

const (
	// Makes the test program run as a replica of this name.
	replicaVariable = "REGENT_TEST_REPLICA"

	// The proportions of StreamSpace's defaults.
	replicaTTL           = 3 * time.Second
	replicaRetryInterval = 100 * time.Millisecond
	replicaRenewInterval = 2 * time.Second
	replicaStopTimeout   = 300 * time.Millisecond
)

// The interface of StreamSpace's backends.
type leaderBackend interface {
	TryAcquire(ctx context.Context) (bool, error)
	Renew(ctx context.Context) error
	Release(ctx context.Context) error
	GetLeader(ctx context.Context) (string, error)
	Close() error
}

// runReplica polls until the process is killed. For each Renew it prints its token, the time before the call, and whether it
// still leads.
func runReplica(name string) {
	ctx := context.Background()
	client := must(NewClient(Config{URLs: strings.Split(os.Getenv("REGENT_URL"), ","), Token: os.Getenv("REGENT_TOKEN")}))
	election := Election{Lease: "replicas", Holder: name, TTL: replicaTTL, StopTimeout: replicaStopTimeout}
	adapter := must(NewBackend(must(NewElector(client, election)), replicaRenewInterval))
	var backend leaderBackend = adapter
	for ; ; time.Sleep(replicaRetryInterval) {
		leads, _ := backend.TryAcquire(ctx)
		if !leads {
			continue
		}
		token := adapter.Leadership().Token()
		// Calls earlier than it must, which shows the latest moment at which the backend still promises.
		for ; leads; time.Sleep(replicaRetryInterval) {
			now := bootMillis()
			leads = backend.Renew(ctx) == nil
			fmt.Println(token, now, leads)
		}
	}
}

type replica struct {
	name, log string
	process   *os.Process
	isCutOff  atomic.Bool
}

// startReplica starts a replica that reaches each node through a proxy.
func startReplica(t *testing.T, name string) *replica {
	r := &replica{name: name, log: filepath.Join(t.TempDir(), name)}
	var urls []string
	for _, node := range cluster.Nodes {
		proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(node.HTTP)))
		proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) }
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
			if r.isCutOff.Load() {
				hang(request)
			}
			proxy.ServeHTTP(w, request)
		}))
		t.Cleanup(server.Close)
		urls = append(urls, server.URL)
	}
	process := command(must(os.Executable()))
	process.Env = append(os.Environ(), replicaVariable+"="+name, "REGENT_URL="+strings.Join(urls, ","))
	process.Stdout, process.Stderr = must(os.Create(r.log)), os.Stderr
	check(process.Start())
	r.process = process.Process
	t.Cleanup(func() {
		process.Process.Kill()
		process.Wait()
	})
	return r
}

// tenure is the time for which a replica was promised to be the only leader.
type tenure struct {
	replica     *replica
	from, until int64
	hasEnded    bool
}

// tenures returns all tenures by token, and the highest token. It fails the test if two overlap.
func tenures(t *testing.T, replicas []*replica) (all map[uint64]tenure, latest uint64) {
	all = map[uint64]tenure{}
	for _, r := range replicas {
		for line := range strings.Lines(string(must(os.ReadFile(r.log)))) {
			var token uint64
			var at int64
			var leads bool
			if _, err := fmt.Sscan(line, &token, &at, &leads); err != nil || !strings.HasSuffix(line, "\n") {
				continue
			}
			found, isKnown := all[token]
			if !isKnown {
				found = tenure{replica: r, from: at}
			}
			if found.replica != r {
				t.Fatal("two replicas have token", token)
			}
			if found.hasEnded = !leads; leads {
				found.until = at + (replicaRenewInterval + replicaStopTimeout).Milliseconds()
			}
			all[token], latest = found, max(latest, token)
		}
	}
	for token, earlier := range all {
		for laterToken, later := range all {
			if laterToken > token && later.from < earlier.until {
				t.Fatalf("%s led from %d, but %s was promised until %d",
					later.replica.name, later.from, earlier.replica.name, earlier.until)
			}
		}
	}
	return all, latest
}

// Fault 4 of StreamSpace: three replicas had three leaders, or none.
func TestThreeReplicasHaveOneLeaderUnderFaults(t *testing.T) {
	replicas := []*replica{startReplica(t, "a"), startReplica(t, "b"), startReplica(t, "c")}
	var token uint64
	var leader *replica
	awaitSuccessor := func(t *testing.T) {
		eventually(t, "another leader", func() bool {
			all, latest := tenures(t, replicas)
			if all[latest].replica == leader {
				return false
			}
			token, leader = latest, all[latest].replica
			return true
		})
	}
	awaitEnd := func(t *testing.T, token uint64) {
		eventually(t, "a failed Renew", func() bool {
			all, _ := tenures(t, replicas)
			return all[token].hasEnded
		})
	}
	awaitSuccessor(t)

	t.Run("leader cut off", func(t *testing.T) {
		old, oldToken := leader, token
		old.isCutOff.Store(true)
		defer old.isCutOff.Store(false)
		awaitSuccessor(t)
		awaitEnd(t, oldToken)
	})
	t.Run("leader and node frozen", func(t *testing.T) {
		old, oldToken := leader, token
		raftLeader(t).freeze(t)
		check(old.process.Signal(syscall.SIGSTOP))
		awaitSuccessor(t)
		// The replica must notice without help from the cluster.
		old.isCutOff.Store(true)
		defer old.isCutOff.Store(false)
		check(old.process.Signal(syscall.SIGCONT))
		awaitEnd(t, oldToken)
	})
	t.Run("leader and node killed", func(t *testing.T) {
		raftLeader(t).kill(t)
		check(leader.process.Kill())
		awaitSuccessor(t)
	})
}

func TestBackendHandsOverAfterTheLastAction(t *testing.T) {
	ctx := t.Context()
	backend := func(holder string) *Backend {
		election := Election{Lease: "handover", Holder: holder, TTL: time.Hour}
		return must(NewBackend(electorAt(cluster.Nodes[0], election), time.Second))
	}
	a, b := backend("a"), backend("b")
	check(a.Release(ctx))
	if must(a.GetLeader(ctx)) != "" || !errors.Is(a.Renew(ctx), ErrNotLeader) {
		t.Fatal("a leader before the first TryAcquire")
	}
	if !must(a.TryAcquire(ctx)) || !must(a.TryAcquire(ctx)) || must(b.TryAcquire(ctx)) || must(b.GetLeader(ctx)) != "a" {
		t.Fatal("a must be the only leader")
	}
	leadership, closed := a.Leadership(), make(chan error)
	a.Do(func() {
		go func() { closed <- a.Close() }()
		<-leadership.Context().Done()
		a.Do(func() { t.Error("an action began after Close") })
		if a.Renew(ctx) == nil || must(b.TryAcquire(ctx)) {
			t.Fatal("no replica may lead until the action has ended")
		}
	})
	eventually(t, "the handover", func() bool { return must(b.TryAcquire(ctx)) })
	check(<-closed)
	check(b.Release(ctx))
	if b.Leadership().IsValid() || b.Leadership().Context().Err() == nil {
		t.Fatal("work that still runs must find an ended leadership")
	}
	if _, err := a.TryAcquire(ctx); err != ErrClosed {
		t.Fatal("closed backend:", err)
	}
}

func TestSlowActionPreventsTheRelease(t *testing.T) {
	election := Election{Lease: "slow", Holder: "a", TTL: time.Hour, StopTimeout: time.Millisecond}
	backend := must(NewBackend(electorAt(cluster.Nodes[0], election), time.Second))
	must(backend.TryAcquire(t.Context()))
	var err error
	backend.Do(func() { err = backend.Release(t.Context()) })
	if err == nil || backend.Close() != nil || must(backend.GetLeader(t.Context())) != "a" {
		t.Fatal("the lease must be left to expire:", err)
	}
}
