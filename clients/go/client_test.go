// Tests against scripted nodes, with a clock that the test moves.

package regent

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// hang answers nothing until the client gives up.
func hang(request *http.Request) {
	io.Copy(io.Discard, request.Body)
	<-request.Context().Done()
	panic(http.ErrAbortHandler)
}

func grant(w http.ResponseWriter, token int, waited bool) {
	fmt.Fprintf(w, `{"token": %d, "ttlMs": 100000, "waited": %t, "newField": 1}`, token, waited)
}

// scripted returns an elector with a TTL of 100 s, whose leadership therefore lasts for 88 s, and its clock.
func scripted(t *testing.T, nodes ...http.HandlerFunc) (*Elector, *atomic.Int64) {
	config := Config{Token: "secret\n", TLS: &tls.Config{RootCAs: x509.NewCertPool()}}
	for _, node := range nodes {
		server := httptest.NewTLSServer(node)
		t.Cleanup(server.Close)
		t.Cleanup(server.CloseClientConnections)
		config.URLs = append(config.URLs, server.URL+"/")
		config.TLS.RootCAs.AddCert(server.Certificate())
	}
	client, clock := must(NewClient(config)), new(atomic.Int64)
	client.now = clock.Load
	return must(NewElector(client, Election{Lease: "a/b", TTL: 100 * time.Second})), clock
}

// grantsOnly grants the lease, and answers no other request.
func grantsOnly(w http.ResponseWriter, request *http.Request) {
	if request.URL.EscapedPath() != "/api/v1/leases/a%2Fb/acquire" {
		hang(request)
	}
	grant(w, 7, false)
}

func TestOverloadedClusterIsAskedAgainAfterItsDelay(t *testing.T) {
	overloaded := func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusTooManyRequests)
		fmt.Fprint(w, `{"code": "busy", "detail": "overloaded", "retryAfterMs": 300}`)
	}
	elector, _ := scripted(t, overloaded, grantsOnly)
	started := time.Now()
	must(elector.Campaign(t.Context())).end(ErrResigned)
	if waited := time.Since(started); waited < 300*time.Millisecond {
		t.Fatal("the next node was asked after", waited)
	}
}

func TestSuspendEndsTheLeadership(t *testing.T) {
	for name, hasEnded := range map[string]func(*Leadership) bool{
		"IsValid": func(l *Leadership) bool { return !l.IsValid() },
		"Err":     func(l *Leadership) bool { return l.Context().Err() != nil },
		"Done": func(l *Leadership) bool {
			select {
			case <-l.Context().Done():
				return true
			default:
				return false
			}
		},
	} {
		elector, clock := scripted(t, grantsOnly)
		leadership := must(elector.Campaign(t.Context()))
		if clock.Store(87_999); hasEnded(leadership) {
			t.Error(name, "reports the end too early")
		}
		if clock.Store(88_000); !hasEnded(leadership) || context.Cause(leadership.Context()) != ErrLapsed {
			t.Error(name, "does not report the lapse")
		}
	}
}

func TestSuspendCancelsWorkThatAlreadyWaits(t *testing.T) {
	elector, clock := scripted(t, grantsOnly)
	work, cancel := context.WithTimeout(must(elector.Campaign(t.Context())).Context(), 15*time.Second)
	defer cancel()
	clock.Store(88_000)
	if <-work.Done(); context.Cause(work) != ErrLapsed {
		t.Fatal("the work ended with", context.Cause(work))
	}
}

func TestValidityCountsFromSending(t *testing.T) {
	var clock *atomic.Int64
	elector, clock := scripted(t, func(w http.ResponseWriter, request *http.Request) {
		clock.Store(10_000)
		grantsOnly(w, request)
	})
	leadership := must(elector.Campaign(t.Context()))
	if clock.Store(88_000); leadership.IsValid() {
		t.Fatal("the validity counts from the response")
	}
}

// waitingContext reports that a call has begun to wait.
type waitingContext struct {
	context.Context
	onWait func()
}

func (c waitingContext) Done() <-chan struct{} {
	c.onWait()
	return c.Context.Done()
}

// StreamSpace renews after two thirds of the TTL, so that one late renewal leaves too little time for the next promise.
func TestRenewWaitsForARenewalOrTheEnd(t *testing.T) {
	for _, want := range []error{nil, ErrLapsed, context.Canceled} {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		recovered, recoverNode := context.WithCancel(t.Context())
		defer recoverNode()
		elector, clock := scripted(t, func(w http.ResponseWriter, request *http.Request) {
			if path.Base(request.URL.Path) == "renew" {
				<-recovered.Done()
			}
			grant(w, 7, false)
		})
		backend := must(NewBackend(elector, 67*time.Second))
		must(backend.TryAcquire(ctx))
		leadership := backend.Leadership()
		clock.Store(20_999)
		check(backend.Renew(waitingContext{ctx, func() { t.Fatal("Renew waits although the time suffices") }}))
		clock.Store(21_000)
		onWait := map[error]func(){nil: recoverNode, ErrLapsed: func() { clock.Store(88_000) }, context.Canceled: cancel}[want]
		err := backend.Renew(waitingContext{ctx, onWait})
		if !errors.Is(err, want) || leadership.IsValid() != (want == nil) || want == nil && recovered.Err() == nil {
			t.Errorf("Renew returned %v, want %v", err, want)
		}
		leadership.end(ErrResigned)
	}
}

// Regression: the leader worked on while TryAcquire asked a cluster that it could not reach.
func TestTryAcquireReportsTheEndWithoutARequest(t *testing.T) {
	elector, clock := scripted(t, grantsOnly)
	backend := must(NewBackend(elector, time.Second))
	must(backend.TryAcquire(t.Context()))
	clock.Store(88_000)
	if must(backend.TryAcquire(t.Context())) || !must(backend.TryAcquire(t.Context())) {
		t.Fatal("the first call must report the end, and the second one acquire")
	}
	backend.Leadership().end(ErrResigned)
}

// Regression: a leader that had been frozen executed an old command.
func TestDoSkipsActionsAfterAFreeze(t *testing.T) {
	elector, clock := scripted(t, grantsOnly)
	backend := must(NewBackend(elector, time.Second))
	must(backend.TryAcquire(t.Context()))
	clock.Store(88_000)
	backend.Do(func() { t.Error("the action ran") })
}

func TestRunEndsWithTheWorkOrTheLeadership(t *testing.T) {
	for _, want := range []error{io.EOF, ErrLapsed, nil} {
		elector, clock := scripted(t, func(w http.ResponseWriter, _ *http.Request) { grant(w, 7, false) })
		backend := must(NewBackend(elector, time.Second))
		must(backend.TryAcquire(t.Context()))
		err := backend.Run(func() error {
			switch want {
			case ErrLapsed:
				clock.Store(88_000)
			case nil:
				backend.Release(t.Context())
			default:
				return want
			}
			<-t.Context().Done()
			return nil
		})
		if !errors.Is(err, want) || backend.Run(func() error { panic("the work ran without a lease") }) != ErrNotLeader {
			t.Errorf("Run returned %v, want %v", err, want)
		}
	}
}

// StreamSpace panics when Renew fails, which would abort a release that needs several attempts.
func TestRenewFailsOnlyAfterRunHasReleased(t *testing.T) {
	var requests atomic.Int64
	elector, _ := scripted(t, func(w http.ResponseWriter, _ *http.Request) {
		if n := requests.Add(1); n > 1 && n < 5 {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		grant(w, 7, false)
	})
	backend := must(NewBackend(elector, time.Second))
	must(backend.TryAcquire(t.Context()))
	ended := backend.Leadership().Context().Done()
	go backend.Run(func() error { return nil })
	if <-ended; backend.Renew(t.Context()) == nil || requests.Load() != 5 {
		t.Fatal("Renew returned after", requests.Load(), "requests")
	}
}

// Regressions: each request to a frozen node left a connection open, and the default TLS settings offered HTTP/2.
func TestHandshakeWithAFrozenNodeEnds(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	client := must(NewClient(Config{URLs: []string{"https://" + listener.Addr().String()}, Token: "t"}))
	ctx, cancel := context.WithCancel(t.Context())
	go client.attempt(ctx, request{lease: "a", timeout: waitTimeout}, 0)
	connection := must(listener.Accept())
	cancel()
	defer connection.Close()
	check(connection.SetDeadline(time.Now().Add(waitTimeout)))
	if hello, err := io.ReadAll(connection); err != nil || strings.Contains(string(hello), "\x02h2\x08") {
		t.Fatalf("the handshake %q ended with %v", hello, err)
	}
}

func TestCampaignRetriesAndRenewsBeforeItLeads(t *testing.T) {
	var calls atomic.Int64
	keys := make(chan string, 5)
	node := func(w http.ResponseWriter, request *http.Request) {
		if path.Base(request.URL.Path) == "acquire" {
			keys <- request.Header.Get("Idempotency-Key")
		}
		switch calls.Add(1) {
		case 1:
			http.Error(w, "<html>", http.StatusBadGateway)
		case 2:
			fmt.Fprint(w, "{}")
		case 3:
			http.Error(w, `{"code": "lease_held"}`, http.StatusConflict)
		case 4:
			grant(w, 7, true)
		case 5:
			http.Error(w, `{"code": "lease_lost"}`, http.StatusConflict)
		default:
			grant(w, 8, true)
		}
	}
	elector, _ := scripted(t, node, node)
	leadership := must(elector.Campaign(t.Context()))
	if leadership.Token() != 8 || calls.Load() != 7 {
		t.Fatal("token", leadership.Token(), "after", calls.Load(), "calls")
	}
	if key := <-keys; key != <-keys || key != <-keys || key != <-keys || key == <-keys {
		t.Fatal("the key must change only after the grant was withdrawn")
	}
	check(leadership.Resign(t.Context()))
}

func TestInvalidSettingsAreRefused(t *testing.T) {
	for _, url := range []string{"", "ftp://node", "http://", "http://a,http://b", "http://a?b", "http://u:p@a"} {
		if _, err := NewClient(Config{URLs: []string{url}, Token: "t"}); err == nil {
			t.Errorf("accepted the URL %q", url)
		}
	}
	for _, config := range []Config{{Token: "t"}, {URLs: []string{"http://a"}}, {URLs: []string{"http://a"}, Token: "a\nb"}} {
		if _, err := NewClient(config); err == nil {
			t.Errorf("accepted %+v", config)
		}
	}
	for _, election := range []Election{{}, {Lease: "a", TTL: 5}, {Lease: "a", TTL: 2 * time.Hour},
		{Lease: "a", StopTimeout: -1}, {Lease: "a", StopTimeout: 3 * time.Second}} {
		if _, err := NewElector(nil, election); err == nil {
			t.Errorf("accepted %+v", election)
		}
	}
	// StreamSpace renews every 10 s by default.
	for ttl, isSafe := range map[time.Duration]bool{14 * time.Second: false, 15 * time.Second: true} {
		if _, err := NewBackend(must(NewElector(nil, Election{Lease: "a", TTL: ttl})), 10*time.Second); (err == nil) != isSafe {
			t.Errorf("TTL %v: %v", ttl, err)
		}
	}
}

func TestReadmeShowsTheExamples(t *testing.T) {
	words := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	var examples string
	for _, file := range []string{"example_test.go", "internal/standin/main.go", "internal/standin/leaderelection/regent.go"} {
		examples += words(string(must(os.ReadFile(file))))
	}
	for _, block := range strings.Split(string(must(os.ReadFile("README.md"))), "```go")[1:] {
		if code, _, _ := strings.Cut(block, "```"); !strings.Contains(examples, words(code)) {
			t.Error("no tested file contains:", code)
		}
	}
}

func TestAnswerOfANodeOutranksLaterErrors(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var attempts atomic.Int64
	elector, _ := scripted(t, func(w http.ResponseWriter, request *http.Request) {
		w.Header().Set("Connection", "close")
		switch attempts.Add(1) {
		case 1:
			http.Error(w, `{"code": "no_quorum", "detail": "no quorum"}`, http.StatusServiceUnavailable)
		case 2:
			http.Error(w, "error of a proxy", http.StatusBadGateway)
		case 3:
			panic(http.ErrAbortHandler)
		default:
			cancel()
		}
	})
	if _, err := elector.Campaign(ctx); !hasCode(err, "no_quorum") {
		t.Fatal("Campaign returned", err)
	}
}

// The first attempt times out, and a later one uses its connection.
func TestSlowDNSOnlyDelaysARequest(t *testing.T) {
	elector, _ := scripted(t, func(w http.ResponseWriter, _ *http.Request) { grant(w, 7, false) })
	transport := elector.client.http.Transport.(*http.Transport)
	dial := transport.DialContext
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		sleep(ctx, 2500*time.Millisecond)
		return dial(ctx, network, address)
	}
	must(elector.Leader(t.Context()))
}
