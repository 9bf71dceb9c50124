package regent

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"time"
)

const (
	defaultTTL = 5 * time.Second
	// The default stop timeout is this part of the TTL.
	stopTimeoutPart = 10
	// Time that one request waits in the queue. The candidate leaves a frozen node only after this time.
	queueWait = 5 * time.Second
	// Timeout of a read on one node, and of the response after a wait in the queue.
	responseTimeout = 2 * time.Second
	// Timeout of a write on one node, whose disk may be slow.
	writeTimeout = 6 * time.Second
	// Timeout of a call that does not wait in the queue, over all nodes.
	callTimeout = 10 * time.Second
)

// Election describes a candidate.
type Election struct {
	// Name of the lease, such as "jobs/nightly".
	Lease string
	// Name of this candidate, for people. The default is HOSTNAME/PID.
	Holder string
	// Time after which the lease of a crashed leader expires: 1 s to 1 h. The default is 5 s. With less than 3 s, the
	// failure of a node may end the leadership.
	TTL time.Duration
	// Time that the work needs to stop. Without renewals, the leadership ends this long before the lease can expire. The
	// default is a tenth of the TTL, the maximum half of it.
	StopTimeout time.Duration
}

// Elector is a candidate for one lease. It is safe for concurrent use; each call of Campaign is a candidate of its own.
type Elector struct {
	client   *Client
	election Election
}

// NewElector checks the election and fills in its defaults. It sends no request.
func NewElector(client *Client, election Election) (*Elector, error) {
	host, _ := os.Hostname() // the name is only a description
	election.Holder = cmp.Or(election.Holder, fmt.Sprintf("%s/%d", host, os.Getpid()))
	election.TTL = cmp.Or(election.TTL, defaultTTL)
	election.StopTimeout = cmp.Or(election.StopTimeout, election.TTL/stopTimeoutPart)
	switch {
	case election.Lease == "":
		return nil, errors.New(`regent: Lease is empty; name one, such as "jobs/nightly"`)
	case election.TTL < time.Second || election.TTL.Milliseconds() > maxTTLMillis:
		return nil, fmt.Errorf("regent: TTL is %v; it must be between 1s and 1h", election.TTL)
	case election.StopTimeout < 0 || election.StopTimeout > election.TTL/2:
		return nil, fmt.Errorf("regent: StopTimeout is %v; it must be between 0 and half of the TTL of %v",
			election.StopTimeout, election.TTL)
	}
	return &Elector{client, election}, nil
}

// Campaign waits until this program leads. Candidates are served in the order of their arrival.
//
// Campaign retries while no node answers. It returns an error if ctx ends, or an [*Error] if retries cannot help, for
// example without permission. ctx limits only the wait: the leadership lasts until it is lost or resigned.
func (e *Elector) Campaign(ctx context.Context) (*Leadership, error) {
	acquire := e.acquireRequest(queueWait)
	for {
		started := time.Now()
		leadership, err := e.acquire(ctx, acquire, 0)
		switch {
		case err == nil:
			return leadership, nil
		case hasCode(err, "lease_held"):
			// The same key keeps the place in the queue.
		case hasCode(err, "lease_lost", "lease_not_found"):
			// The cluster withdrew the grant before its first renewal.
			acquire = e.acquireRequest(queueWait)
		default:
			return nil, fmt.Errorf("regent: failed to acquire lease %s: %w", e.election.Lease, err)
		}
		// A node that shuts down answers without waiting.
		sleep(ctx, initialBackoff-time.Since(started))
	}
}

// Leader returns the name of the current holder, or "" if there is none. The answer is for people: it can be outdated when it
// arrives.
func (e *Elector) Leader(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	lease, err := e.client.send(ctx, request{lease: e.election.Lease, timeout: responseTimeout})
	switch {
	case lease.Revoked || hasCode(err, "lease_not_found"):
		return "", nil
	case err != nil:
		return "", fmt.Errorf("regent: failed to read lease %s: %w", e.election.Lease, err)
	}
	return lease.Holder, nil
}

// acquireRequest returns the request of a new candidate. Its key lets any node find the place in the queue or the grant.
func (e *Elector) acquireRequest(wait time.Duration) request {
	return request{
		lease:  e.election.Lease,
		action: "acquire",
		body: map[string]any{
			"holder": e.election.Holder,
			"ttlMs":  e.election.TTL.Milliseconds(),
			"waitMs": wait.Milliseconds(),
		},
		idempotencyKey: rand.Text(),
		timeout:        max(wait+responseTimeout, writeTimeout),
	}
}

// acquire sends the request, and returns a leadership as soon as that is certain to last for more than minimum.
func (e *Elector) acquire(ctx context.Context, acquire request, minimum time.Duration) (*Leadership, error) {
	grant, err := e.client.send(ctx, acquire)
	if err != nil {
		return nil, err
	}
	leadership := e.newLeadership(ctx, grant.Token)
	ready := make(chan struct{})
	go leadership.renew(grant, minimum, ready)
	select {
	case <-ready:
		return leadership, nil
	case <-leadership.ctx.Done():
		return nil, context.Cause(leadership.ctx)
	case <-ctx.Done():
		leadership.end(ErrResigned)
		go leadership.Resign(context.Background()) // if this fails, the lease expires
		return nil, ctx.Err()
	}
}

func (e *Elector) newLeadership(ctx context.Context, token uint64) *Leadership {
	leadership := &Leadership{client: e.client, election: e.election, token: token}
	leadership.ctx, leadership.end = context.WithCancelCause(context.WithoutCancel(ctx))
	return leadership
}
