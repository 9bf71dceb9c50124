package regent

import (
	"testing"
	"time"
)

// Timeout of a condition, far above the time that a busy machine needs.
const waitTimeout = time.Minute

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for started := time.Now(); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Since(started) > waitTimeout {
			t.Fatal("timed out waiting for", what)
		}
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
