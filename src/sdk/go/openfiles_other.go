//go:build !unix

package ratelimit

import "math"

// maxOpenFiles is unbounded, since only Unix has a limit of open files.
func maxOpenFiles() uint64 { return math.MaxUint64 }
