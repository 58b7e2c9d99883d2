// TestReadmes appends the examples of README.md to this file, and runs it in a module of its own.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"time"

	"google.golang.org/grpc"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/grpclimit"
)
