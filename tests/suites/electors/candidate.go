// The candidate in Go of ../electors.rs, which describes its output.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"regent.example/regent"
)

func main() {
	urls := strings.Split(os.Getenv("REGENT_URL"), ",")
	client := must(regent.NewClient(regent.Config{URLs: urls, Token: os.Getenv("REGENT_TOKEN")}))
	elector := must(regent.NewElector(client, regent.Election{Lease: "electors", TTL: 3 * time.Second}))
	for {
		leadership := must(elector.Campaign(context.Background()))
		for now := bootMillis(); leadership.IsValid(); now = bootMillis() {
			fmt.Println("acts", leadership.Token(), now)
			time.Sleep(10 * time.Millisecond)
		}
		fmt.Println("stops", leadership.Token())
		leadership.Resign(context.Background()) // fails while the candidate is cut off
	}
}

func bootMillis() int64 {
	const clockBoottime = 7
	var now syscall.Timespec
	syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0)
	return now.Nano() / 1e6
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
