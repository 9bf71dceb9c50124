package regent

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// Interval at which Renew looks for a confirmed renewal, and Release for the end of all actions.
const pollInterval = 20 * time.Millisecond

// Errors of a [Backend].
var (
	ErrNotLeader = errors.New("regent: this replica does not lead")
	ErrClosed    = errors.New("regent: the backend is closed")
)

// Backend has the five methods of StreamSpace's election backends, and two that tie the work to the lease:
// [Backend.Run] wraps the main loop, and [Backend.Do] each action. It is safe for concurrent use.
//
// The election loop knows no deadline: it leads from a successful TryAcquire until a Renew fails. So each success is a promise
// that the lease lasts for the renew interval plus [Election.StopTimeout]. The backend renews in the background. While the
// remaining time does not cover that promise, Renew waits: for a renewal, or for the end of the leadership. The caller works
// during that wait, which is safe because the leadership ends the stop timeout before the lease can expire.
type Backend struct {
	elector       *Elector
	renewInterval time.Duration
	// Nil unless the caller believes that it leads. The leadership may have ended since its last call.
	leadership atomic.Pointer[Leadership]
	// Number of calls of Do in progress.
	actions atomic.Int64
	// Held while Run releases the lease. Renew waits for it, because StreamSpace panics as soon as Renew fails.
	handover sync.Mutex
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

// Run starts work, the main loop of a replica that has just become the leader. It returns nil when Release or Close ends the
// leadership.
//
// Run returns an error when the leadership is lost, without waiting for work. It also fails when work returns, and then closes
// the backend, so that an idle replica does not keep the lease. After an error the caller must end the process immediately.
func (b *Backend) Run(work func() error) error {
	leadership := b.Leadership()
	if !leadership.IsValid() {
		return ErrNotLeader
	}
	result := make(chan error, 1)
	go func() { result <- work() }()
	select {
	case <-leadership.ctx.Done():
	case err := <-result:
		if leadership.IsValid() {
			b.handover.Lock()
			defer b.handover.Unlock()
			return errors.Join(errors.New("regent: the work of the leader has ended"), err, b.Close())
		}
	}
	if cause := context.Cause(leadership.ctx); cause != ErrResigned {
		return fmt.Errorf("%w: %w", ErrNotLeader, cause)
	}
	return nil
}

// Do calls action if this replica leads, and skips it otherwise. It reads the clock, so it is correct after a freeze. The lease
// is not released while an action runs, but it can expire.
func (b *Backend) Do(action func()) {
	// Counts first, so that Release sees every action that passes the check.
	b.actions.Add(1)
	defer b.actions.Add(-1)
	if b.Leadership().IsValid() {
		action()
	}
}

// TryAcquire acquires the lease if it is free, and reports whether this replica leads. It does not join the queue, so
// candidates that use [Elector.Campaign] come first. For a leader it acts as Renew.
func (b *Backend) TryAcquire(ctx context.Context) (bool, error) {
	if b.leadership.Load() != nil {
		// A leader must learn of its end now, and not after an attempt to acquire the lease again.
		return b.renew(ctx) == nil, nil
	}
	b.mutex.Lock()
	defer b.mutex.Unlock()
	switch {
	case b.isClosed:
		return false, ErrClosed
	case b.leadership.Load() != nil: // a concurrent call has just acquired it
		return b.renew(ctx) == nil, nil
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
// time for that. If the work of [Backend.Run] has already returned, the error waits for the release.
func (b *Backend) Renew(ctx context.Context) error {
	err := b.renew(ctx)
	b.handover.Lock()
	defer b.handover.Unlock()
	return err
}

func (b *Backend) renew(ctx context.Context) error {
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
		case <-time.After(pollInterval):
		}
	}
	b.leadership.CompareAndSwap(leadership, nil)
	return fmt.Errorf("%w: %w", ErrNotLeader, context.Cause(leadership.ctx))
}

// Release ends the leadership, and releases the lease as soon as no action of [Backend.Do] runs. If the stop timeout or ctx
// ends first, it fails, and the lease expires with its TTL. Stop all work outside of Do first.
func (b *Backend) Release(ctx context.Context) error {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	leadership := b.leadership.Swap(nil)
	if leadership == nil {
		return nil
	}
	leadership.end(ErrResigned)
	stopping, cancel := context.WithTimeout(ctx, b.elector.election.StopTimeout)
	defer cancel()
	for b.actions.Load() > 0 {
		if stopping.Err() != nil {
			return fmt.Errorf("regent: an action still runs; lease %s will expire after its TTL", b.elector.election.Lease)
		}
		sleep(stopping, pollInterval)
	}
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
