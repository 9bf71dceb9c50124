package regent

import (
	"syscall"
	"unsafe"
)

const clockBoottime = 7

// bootMillis reads CLOCK_BOOTTIME. Unlike the clock of package time, it continues while the machine is suspended.
func bootMillis() int64 {
	var now syscall.Timespec
	_, _, errno := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0)
	if errno != 0 {
		panic("regent: failed to read CLOCK_BOOTTIME, without which no lease is safe: " + errno.Error())
	}
	return now.Nano() / 1e6
}
