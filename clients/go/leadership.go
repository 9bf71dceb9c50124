package regent

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
)

const (
	// Maximum number of renewals in flight. A cluster that does not answer causes about twenty.
	maxInFlight = 32
	// Timers stop while the machine is suspended, so the clock is read at least this often.
	clockCheckMillis = 100
	// Each node gets this part of the TTL to release the lease.
	releaseTimeoutPart = 4
)

// Causes of the end of a leadership, as [context.Cause] returns them. If the cluster refuses a renewal, the cause is an
// [*Error].
var (
	ErrLapsed   = errors.New("the cluster confirmed no renewal in time")
	ErrResigned = errors.New("the leader resigned")
)

// Leadership is a held lease, which is renewed in the background. Once it has ended, it never becomes valid again. It is safe
// for concurrent use.
//
// Call [Leadership.Resign] when the work has stopped, also after the leadership has ended.
type Leadership struct {
	client   *Client
	election Election
	token    uint64
	ctx      context.Context
	end      context.CancelCauseFunc
	// Time at which the leadership ends without a further renewal: the stop timeout before the end of the guard.
	deadline atomic.Int64
}

// Token returns the fencing token, which is higher than that of all earlier leaders.
func (l *Leadership) Token() uint64 { return l.token }

// IsValid reports whether this program may act now. Call it directly before each action. It reads the clock, so it is correct
// immediately after the program was frozen or the machine was suspended.
func (l *Leadership) IsValid() bool {
	if !l.isRenewedFor(0) {
		l.end(ErrLapsed)
	}
	return l.ctx.Err() == nil
}

// Context returns a context that is cancelled when the leadership ends, at least [Election.StopTimeout] before the lease can
// expire. It has the values of the context of the campaign.
//
// Its methods Err and Done read the clock, as IsValid does. Contexts that are derived from it, and goroutines that already
// wait, learn of the end up to 100 ms after a freeze.
func (l *Leadership) Context() context.Context { return guardedContext{l.ctx, l} }

// Resign ends the leadership and releases the lease, upon which the next candidate leads immediately. Stop the work first.
// After an error the lease expires with its TTL.
func (l *Leadership) Resign(ctx context.Context) error {
	l.end(ErrResigned)
	ctx, cancel := context.WithTimeout(ctx, min(l.election.TTL, callTimeout))
	defer cancel()
	_, err := l.client.send(ctx, l.request("release", min(l.election.TTL/releaseTimeoutPart, writeTimeout)))
	if err != nil && !hasCode(err, "lease_lost", "lease_not_found") {
		return fmt.Errorf("regent: failed to release lease %s; it will expire after its TTL: %w", l.election.Lease, err)
	}
	return nil
}

// isRenewedFor reports whether the leadership needs no renewal for this time.
func (l *Leadership) isRenewedFor(duration time.Duration) bool {
	deadline := l.deadline.Load()
	return l.client.now()+duration.Milliseconds() < deadline
}

func (l *Leadership) request(action string, timeout time.Duration) request {
	return request{lease: l.election.Lease, action: action, body: map[string]any{"token": l.token}, timeout: timeout}
}

// renewal is the result of one request.
type renewal struct {
	node     int
	seq, ttl int64
	err      error
}

// renew renews the lease until the leadership ends. It closes ready as soon as the leadership lasts for more than minimum;
// before that, the leadership cannot lapse.
func (l *Leadership) renew(grant reply, minimum time.Duration, ready chan<- struct{}) {
	client := l.client
	guard := newGuard(grant.TTL)
	// The time of a grant from the queue is unknown, so only its first renewal counts.
	if !grant.Waited {
		guard.recordAck(guard.recordSent(grant.sentAt), grant.TTL)
	}
	schedule := schedule{nodes: len(client.urls), first: int(client.preferred.Load())}
	request := l.request("renew", min(l.election.TTL, callTimeout))
	results := make(chan renewal, maxInFlight)
	inFlight := 0
	for l.ctx.Err() == nil {
		l.deadline.Store(guard.validUntil - l.election.StopTimeout.Milliseconds())
		if ready != nil && l.isRenewedFor(minimum) {
			close(ready)
			ready = nil
		}
		now := client.now()
		wakeAt := now + clockCheckMillis
		if ready == nil {
			if !l.IsValid() {
				return
			}
			wakeAt = min(wakeAt, l.deadline.Load())
		}
		if inFlight < maxInFlight && schedule.nextDue(guard) <= now {
			seq := guard.recordSent(now)
			node := schedule.nextNode(now, seq, guard)
			inFlight++
			go func() {
				answer, err := client.attempt(l.ctx, request, node)
				results <- renewal{node, seq, answer.TTL, err}
			}()
		}
		if inFlight < maxInFlight {
			wakeAt = min(wakeAt, schedule.nextDue(guard))
		}
		select {
		case <-l.ctx.Done():
		case <-time.After(time.Duration(wakeAt-now) * time.Millisecond):
		case result := <-results:
			inFlight--
			switch {
			case hasCode(result.err, "lease_lost", "lease_not_found", "forbidden", "unauthenticated"):
				l.end(result.err)
				guard.lost()
			case result.err != nil:
				client.logger.Debug("failed to renew lease; retrying", "lease", l.election.Lease, "error", result.err)
				schedule.recordFailure(result.node, client.now())
			case guard.recordAck(result.seq, result.ttl):
				schedule.recordSuccess(result.node, result.seq)
				client.preferred.Store(int64(result.node))
			}
		}
	}
}

// guardedContext checks the clock whenever it is asked, because timers are late after a freeze.
type guardedContext struct {
	context.Context
	leadership *Leadership
}

func (c guardedContext) Done() <-chan struct{} {
	c.leadership.IsValid()
	return c.Context.Done()
}

func (c guardedContext) Err() error {
	c.leadership.IsValid()
	return c.Context.Err()
}
