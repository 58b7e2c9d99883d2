// TestExamples appends the documentation's functions to this file, and runs it in its own module.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/rs/cors"
	"google.golang.org/grpc"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/grpclimit"
)
