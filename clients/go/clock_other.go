//go:build !linux

package regent

import (
	"sync"
	"time"
)

// Smaller differences between the wall clock and the monotonic clock are errors of measurement.
const minSuspend = 10 * time.Millisecond

var clock = struct {
	sync.Mutex
	last    time.Time
	elapsed time.Duration
}{last: time.Now()}

// bootMillis reads a clock that continues while the machine is suspended. Go's monotonic clock may stop then, so a forward
// jump of the wall clock counts too. A correction of the wall clock can therefore end a leadership early.
func bootMillis() int64 {
	clock.Lock()
	defer clock.Unlock()
	now := time.Now()
	step := now.Sub(clock.last)
	if wall := now.Round(0).Sub(clock.last); wall > step+minSuspend {
		step = wall
	}
	clock.last = now
	clock.elapsed += step
	return clock.elapsed.Milliseconds()
}
