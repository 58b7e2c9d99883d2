//go:build unix

package ratelimit

import (
	"math"
	"syscall"
)

// maxOpenFiles returns the process's limit of open files.
func maxOpenFiles() uint64 {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return math.MaxUint64
	}
	return uint64(limit.Cur)
}
