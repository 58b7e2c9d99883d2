// Package ratelimit is the Go SDK of the distributed rate limiter. It has a client for the
// limiter's HTTP API, and middleware for net/http.
//
// A policy on the server sets limits, such as 100 permits per minute. A check asks for permits for
// one key, such as a user ID, under one policy. This function checks a user under the policy "api":
//
//	func mayProceed(ctx context.Context, user string) (bool, error) {
//		// A real program creates one client, and shares it among its goroutines.
//		limiter, err := ratelimit.New([]string{"http://127.0.0.1:7480"})
//		if err != nil {
//			return false, err
//		}
//		defer limiter.Close()
//
//		decision, err := limiter.Check(ctx, "api", user)
//		return decision.Allowed, err
//	}
//
// # Creating a client
//
// [New] returns a [Client], and takes any number of [Option] values. Most applications set
// [WithToken], and some also set [WithTLS], [WithTimeout] or [OnUnavailable].
//
// # Counting requests
//
//   - [Client.Check] asks for permits for one key, and returns a [Decision].
//   - [Client.CheckAll] checks several keys, and counts either all of them or none.
//   - [Client.Peek] returns the decision that a check would get, and counts nothing.
//   - [Client.Wait] and [Client.WaitAll] wait in line for permits instead of being denied at once.
//   - [Client.Reserve] counts an estimated cost, which you correct later with [Reservation.Settle].
//     You also use it for concurrency limits.
//   - [Client.Charge] and [Client.ChargeAll] count the cost of work that has already been done.
//   - [Client.Usage] reads how much of its limits a key has used.
//   - [Client.Pause] denies a key to all clients for a short time.
//
// # Limiting a server
//
// [Middleware] checks each request of a net/http server. The package grpclimit does the same for a
// gRPC server. To write middleware for another framework, use [Client.Admit].
//
// # Administration
//
// These methods need an admin token, which you pass to [WithToken]:
//
//   - [Client.SetOverride] gives a key a tier or limits of its own. [Client.Override],
//     [Client.Overrides] and [Client.DeleteOverride] read, list and delete such overrides.
//   - [Client.Block] denies all checks of a key, and [Client.Unblock] ends the block.
//   - [Client.Reset] and [Client.SetUsage] change the counts of a key.
//   - [Client.ListUsage] lists the keys of a policy with their usage.
//   - [Client.Policies] and [Client.SetPolicies] read and replace the policy file.
//
// To act on a key from a listing, pass the option [Listed]. To name a key by its hash, pass [ByHash].
//
// If the response to one of these changes is lost, the client returns an error instead of sending
// the change again. A second copy could undo a change that somebody else has made in the meantime.
//
// # Errors and outages
//
// A denial is not an error, so test the Allowed field of the result. The exceptions are the calls
// that wait or reserve, which return [ErrRateLimitExceeded] if the work may not go ahead.
//
// The methods of a client return errors of the type *[Error]. Use [errors.Is] to compare an error
// with [ErrUnavailable], [ErrInvalidRequest] and the other variables of this package.
//
// The client retries a request that has failed, at another node if it knows of one. Unless the call
// waits, it sends at most five requests and ends within the timeout of [WithTimeout]. A check that
// is sent again may be counted each time, so a key can get less than its limit, but never more.
//
// If the retries fail too, the call returns [ErrUnavailable]. With [OnUnavailable], you can have
// the client allow or deny the request instead. The client logs such failures through [WithLogger],
// and reports them to the callback of [OnOutcome].
//
// The client has a circuit breaker for each endpoint. After three calls in a row have failed to get
// a response from an endpoint, the client skips that endpoint until it responds again. While all
// endpoints are skipped, a check returns at once.
//
// # Contexts
//
// If the context of a call ends, the call returns at once with an error that matches
// [context.Canceled] or [context.DeadlineExceeded]. The client never treats this as an outage. Your
// users can end a request's context by hanging up or by setting a short gRPC deadline, and could
// otherwise get past a client that allows requests during an outage.
//
// A check that was already sent continues in the background, and may still be counted. A call that
// is waiting for its turn leaves the queue.
//
// Charges, and the methods that close a [Reservation], finish even if their context has ended.
//
// # Testing
//
// The package [distributed-rate-limiter/ratelimit/ratelimittest] runs a real node with your
// policies. A test that is not about limits can instead give the middleware a stub that implements
// [Limiter].
package ratelimit
