// Tests the elector against a real cluster.

package regent

import (
	"context"
	"errors"
	"testing"
	"time"
)

// campaign starts a campaign, and returns a function that waits for its result.
func campaign(t *testing.T, ctx context.Context, elector *Elector) func() (*Leadership, error) {
	var leadership *Leadership
	done := make(chan error, 1)
	go func() {
		var err error
		leadership, err = elector.Campaign(ctx)
		done <- err
	}()
	return func() (*Leadership, error) {
		eventually(t, "the end of the campaign of "+elector.election.Holder, func() bool { return len(done) > 0 })
		err := <-done
		return leadership, err
	}
}

// awaitRenewal waits until a renewal that was sent after this call is acknowledged.
func awaitRenewal(t *testing.T, leadership *Leadership) {
	election := leadership.election
	later := bootMillis() + (election.TTL - election.StopTimeout).Milliseconds()
	eventually(t, "a renewal", func() bool { return leadership.deadline.Load() > later || !leadership.IsValid() })
	if !leadership.IsValid() {
		t.Fatal("the leadership ended:", context.Cause(leadership.Context()))
	}
}

func TestLeaseAndQueueSurviveAKilledNode(t *testing.T) {
	ctx, victim := t.Context(), raftLeader(t)
	survivor := cluster.Nodes[victim.ID%len(cluster.Nodes)]
	election := func(holder string) Election { return Election{Lease: "killed", Holder: holder, TTL: 10 * time.Second} }
	first := must(electorAt(victim, election("first")).Campaign(ctx))
	second := campaign(t, ctx, electorAt(victim, election("second")))
	awaitQueue(t, "killed", "second")
	third := campaign(t, ctx, electorAt(survivor, election("third")))
	awaitQueue(t, "killed", "second", "third")

	victim.kill(t)
	awaitRenewal(t, first)
	awaitRenewal(t, first)
	awaitQueue(t, "killed", "second", "third")
	for _, next := range []func() (*Leadership, error){second, third} {
		check(first.Resign(ctx))
		leadership := must(next())
		if context.Cause(first.Context()) != ErrResigned || !leadership.IsValid() || leadership.Token() <= first.Token() {
			t.Fatal("wrong handover from", first.Token(), "to", leadership.Token())
		}
		first = leadership
	}
	check(first.Resign(ctx))
	check(first.Resign(ctx))
}

func TestLeaseSurvivesAFrozenNode(t *testing.T) {
	victim := raftLeader(t)
	leadership := must(electorAt(victim, Election{Lease: "frozen", TTL: 10 * time.Second}).Campaign(t.Context()))
	victim.freeze(t)
	awaitRenewal(t, leadership)
	check(leadership.Resign(t.Context()))
}

func TestCancelledCampaignLeavesTheQueue(t *testing.T) {
	elector := electorAt(cluster.Nodes[0], Election{Lease: "cancelled", Holder: "me", TTL: time.Minute})
	ctx, cancel := context.WithCancel(t.Context())
	leadership := must(elector.Campaign(ctx))
	waiting := campaign(t, ctx, elector)
	awaitQueue(t, "cancelled", "me")
	cancel()
	if _, err := waiting(); !errors.Is(err, context.Canceled) || !leadership.IsValid() {
		t.Fatal("cancelling must end the wait, and only the wait:", err)
	}
	awaitQueue(t, "cancelled")
	check(leadership.Resign(t.Context()))
}

func TestRevocationCancelsTheContext(t *testing.T) {
	elector := electorAt(cluster.Nodes[0], Election{Lease: "revoked"})
	work, cancel := context.WithCancel(must(elector.Campaign(t.Context())).Context())
	defer cancel()
	api(t, "DELETE", "leases/revoked?reason=test", nil)
	eventually(t, "the end of the work", func() bool { return work.Err() != nil })
	if cause := context.Cause(work); !hasCode(cause, "lease_lost") || must(elector.Leader(t.Context())) != "" {
		t.Fatal("wrong cause, or still a leader:", cause)
	}
}

func TestCampaignReturnsPermanentErrors(t *testing.T) {
	for _, test := range []struct {
		token, lease string
		status       int
	}{{"wrong", "free", 401}, {cluster.Token, "user/other/job", 403}, {cluster.Token, "a b?c", 400}} {
		client := must(NewClient(Config{URLs: urlsFrom(cluster.Nodes[0]), Token: test.token}))
		_, err := campaign(t, t.Context(), must(NewElector(client, Election{Lease: test.lease})))()
		if response := new(Error); !errors.As(err, &response) || response.Status != test.status {
			t.Errorf("%s: got %v, want status %d", test.lease, err, test.status)
		}
	}
}
