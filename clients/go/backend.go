package regent

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// Errors of a [Backend].
var (
	ErrNotLeader = errors.New("regent: this replica does not lead")
	ErrClosed    = errors.New("regent: the backend is closed")
)

// Backend has the five methods of StreamSpace's election backends. It is safe for concurrent use.
//
// Its caller knows no deadline: it works from a successful TryAcquire until a Renew fails. So each success is a promise that
// no other replica leads for the renew interval plus [Election.StopTimeout]. The backend renews in the background, and Renew
// fails as soon as the remaining time no longer covers that promise.
//
// A caller that is frozen, or calls Renew late, may still work while another replica leads. Only [Backend.Leadership] helps
// against that. A caller that never calls again keeps the lease while its process reaches the cluster.
type Backend struct {
	elector       *Elector
	renewInterval time.Duration
	// Latest leadership, which may have ended; nil after a release.
	leadership atomic.Pointer[Leadership]
	// Serializes acquiring and releasing, and protects isClosed.
	mutex    sync.Mutex
	isClosed bool
}

// NewBackend returns a backend whose caller calls Renew at least every renewInterval (StreamSpace's RenewDeadline).
//
// The TTL must be at least twice the sum of renewInterval and the stop timeout. The other half lets the leader survive the
// failure of a node.
func NewBackend(elector *Elector, renewInterval time.Duration) (*Backend, error) {
	election := elector.election
	if renewInterval <= 0 || renewInterval > election.TTL/2-election.StopTimeout {
		return nil, fmt.Errorf("regent: the renew interval is %v; with a TTL of %v and a StopTimeout of %v it must be "+
			"above 0 and at most %v: renew more often, or raise the TTL",
			renewInterval, election.TTL, election.StopTimeout, election.TTL/2-election.StopTimeout)
	}
	return &Backend{elector: elector, renewInterval: renewInterval}, nil
}

// TryAcquire acquires the lease if it is free, and reports whether this replica leads. It does not join the queue, so
// candidates that use [Elector.Campaign] come first.
func (b *Backend) TryAcquire(ctx context.Context) (bool, error) {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.isClosed {
		return false, ErrClosed
	}
	if b.Renew(ctx) == nil {
		return true, nil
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

// Renew returns nil if this replica may work until its next call. It never waits. After an error, which matches
// [ErrNotLeader], the caller must stop; the lease is left to expire, so that the caller has the time for that.
func (b *Backend) Renew(context.Context) error {
	leadership := b.leadership.Load()
	if leadership == nil {
		return ErrNotLeader
	}
	if !leadership.lastsFor(b.renewInterval) {
		return fmt.Errorf("%w: %w", ErrNotLeader, context.Cause(leadership.ctx))
	}
	return nil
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

// Leadership returns the leadership of the latest successful TryAcquire, with its fencing token and its context. It returns nil
// before that, and after Release.
func (b *Backend) Leadership() *Leadership { return b.leadership.Load() }
