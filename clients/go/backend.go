package regent

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// Interval at which a waiting Renew looks for a confirmed renewal.
const renewalCheckInterval = 20 * time.Millisecond

// Errors of a [Backend].
var (
	ErrNotLeader = errors.New("regent: this replica does not lead")
	ErrClosed    = errors.New("regent: the backend is closed")
)

// Backend has the five methods of StreamSpace's election backends. It is safe for concurrent use.
//
// Its caller knows no deadline: it works from a successful TryAcquire until a Renew fails. So each success is a promise that
// no other replica leads for the renew interval plus [Election.StopTimeout]. The backend renews in the background. While the
// remaining time does not cover that promise, Renew waits: for a renewal, or for the end of the leadership. The caller works
// during that wait, which is safe because the leadership ends the stop timeout before the lease can expire.
//
// A caller that is frozen, or calls Renew late, may still work while another replica leads. Only [Backend.Leadership] helps
// against that. A caller that never calls again keeps the lease while its process reaches the cluster.
type Backend struct {
	elector       *Elector
	renewInterval time.Duration
	// Nil unless the caller believes that it leads. The leadership may have ended since its last call.
	leadership atomic.Pointer[Leadership]
	// Serializes acquiring and releasing, and protects isClosed.
	mutex    sync.Mutex
	isClosed bool
}

// NewBackend returns a backend whose caller calls Renew at least every renewInterval (StreamSpace's RenewDeadline).
//
// The sum of renewInterval and the stop timeout may be four fifths of the TTL, which allows StreamSpace's defaults of 10 s and
// 15 s. The rest is the time that a renewal may take.
func NewBackend(elector *Elector, renewInterval time.Duration) (*Backend, error) {
	election := elector.election
	limit := election.TTL - election.TTL/renewalsPerTTL - election.StopTimeout
	if renewInterval <= 0 || renewInterval > limit {
		return nil, fmt.Errorf("regent: the renew interval is %v; with a TTL of %v and a StopTimeout of %v it must be "+
			"above 0 and at most %v: renew more often, or raise the TTL",
			renewInterval, election.TTL, election.StopTimeout, limit)
	}
	return &Backend{elector: elector, renewInterval: renewInterval}, nil
}

// TryAcquire acquires the lease if it is free, and reports whether this replica leads. It does not join the queue, so
// candidates that use [Elector.Campaign] come first. For a leader it acts as Renew.
func (b *Backend) TryAcquire(ctx context.Context) (bool, error) {
	if b.leadership.Load() != nil {
		// A leader must learn of its end now, and not after an attempt to acquire the lease again.
		return b.Renew(ctx) == nil, nil
	}
	b.mutex.Lock()
	defer b.mutex.Unlock()
	switch {
	case b.isClosed:
		return false, ErrClosed
	case b.leadership.Load() != nil: // a concurrent call has just acquired it
		return b.Renew(ctx) == nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	leadership, err := b.elector.acquire(ctx, b.elector.acquireRequest(0), b.renewInterval)
	switch {
	case hasCode(err, "lease_held", "lease_lost", "lease_not_found"):
		return false, nil
	case err != nil:
		return false, fmt.Errorf("regent: failed to acquire lease %s: %w", b.elector.election.Lease, err)
	}
	b.leadership.Store(leadership)
	return true, nil
}

// Renew returns nil if this replica may work until its next call. It waits only while renewals are late, and fails at least the
// stop timeout before the lease can expire. If ctx ends during that wait, so does the leadership.
//
// After an error, which matches [ErrNotLeader], the caller must stop; the lease is left to expire, so that the caller has the
// time for that.
func (b *Backend) Renew(ctx context.Context) error {
	leadership := b.leadership.Load()
	if leadership == nil {
		return ErrNotLeader
	}
	for leadership.IsValid() {
		if leadership.isRenewedFor(b.renewInterval) {
			return nil
		}
		select {
		case <-ctx.Done():
			leadership.end(context.Cause(ctx))
		case <-leadership.ctx.Done():
		case <-time.After(renewalCheckInterval):
		}
	}
	b.leadership.CompareAndSwap(leadership, nil)
	return fmt.Errorf("%w: %w", ErrNotLeader, context.Cause(leadership.ctx))
}

// Release ends the leadership, waits for the stop timeout, and releases the lease. It waits because StreamSpace calls it while
// the work still stops. If ctx ends first, the lease expires with its TTL.
func (b *Backend) Release(ctx context.Context) error {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	leadership := b.leadership.Swap(nil)
	if leadership == nil {
		return nil
	}
	leadership.end(ErrResigned)
	sleep(ctx, b.elector.election.StopTimeout)
	return leadership.Resign(ctx)
}

// GetLeader returns the [Election.Holder] of the leader, or "" if there is none.
func (b *Backend) GetLeader(ctx context.Context) (string, error) { return b.elector.Leader(ctx) }

// Close releases the lease as Release does. TryAcquire fails from then on.
func (b *Backend) Close() error {
	b.mutex.Lock()
	b.isClosed = true
	b.mutex.Unlock()
	return b.Release(context.Background())
}

// Leadership returns the current leadership, with its fencing token and its context. It is never nil: a replica that does not
// lead gets one that has ended.
func (b *Backend) Leadership() *Leadership {
	if leadership := b.leadership.Load(); leadership != nil {
		return leadership
	}
	ended := b.elector.newLeadership(context.Background(), 0)
	ended.end(ErrNotLeader)
	return ended
}
