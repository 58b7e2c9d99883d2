// Package resets lets ratelimittest invalidate the denial caches of clients that it does not know.
package resets

import "sync/atomic"

// Count is how often this process has reset a test node.
var Count atomic.Uint64
