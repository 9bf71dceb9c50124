// Package leaderelection polls a backend at the same moments as StreamSpace does. The README shows its file regent.go.
package leaderelection

import (
	"context"
	"log"
	"time"
)

// LeaderElectorConfig has the settings of StreamSpace that regent.go uses.
type LeaderElectorConfig struct {
	AgentID                    string
	RenewDeadline, RetryPeriod time.Duration
}

// Poll takes part in the election until ctx ends or the leadership is lost.
func Poll(ctx context.Context, agentID string, onElected, onLost func()) {
	config := &LeaderElectorConfig{AgentID: agentID}
	backend, err := newRegentBackend(config)
	if err != nil {
		log.Fatal(err)
	}
	defer backend.Close()
	for leads := false; !leads; leads, _ = backend.TryAcquire(ctx) {
		if !wait(ctx, config.RetryPeriod) {
			return
		}
	}
	onElected()
	for wait(ctx, config.RenewDeadline) {
		if backend.Renew(ctx) != nil {
			onLost()
			return
		}
	}
}

func wait(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
