// The attempts of a call.

package tombolo

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "tombolo.example/tombolo/tombolov1"
)

// The limit of a call's first attempt. It doubles whenever an attempt reaches it, so that slow calls succeed.
const firstPatience = 2 * time.Second

// A write is not repeated with less time than this, or than a tenth of its timeout. Its outcome would be unknown.
const minWriteTime = 100 * time.Millisecond

// attempts is the state of one call, or of a stream since it last made progress.
type attempts struct {
	// Nil for a client of one region.
	trip *trip
	// Nil for a client of several regions, and for a request without keys.
	holder   *holderCheck
	nodes    *nodes
	previous *node
	patience time.Duration
	pauses   pauses
	repeats  repeats
	// The most telling error so far, with the outcome of all attempts.
	err *Error
}

func (c *Client) newAttempts(request proto.Message) attempts {
	return attempts{
		trip: c.regions.newTrip(request), holder: c.newHolderCheck(request), nodes: c.nodes, patience: c.firstPatience(),
		pauses: pauses{first: 20 * time.Millisecond, last: time.Second}, repeats: repeats{budget: &c.budget},
	}
}

func (c *Client) firstPatience() time.Duration {
	if c.regions == nil {
		return firstPatience
	}
	// Two attempts in one region leave time for another region.
	return min(firstPatience, max(c.timeout/4, minSilence))
}

// acquire returns the connection for the next attempt, or nil if the call has ended with a.err.
func (a *attempts) acquire(ctx context.Context) *connection {
	if a.trip != nil && a.trip.current == nil {
		region, err := a.trip.choose(ctx)
		if err != nil && (a.err == nil || !err.retry) {
			a.record(*err)
		}
		if region != nil {
			a.nodes, a.previous = region.client.nodes, nil
		} else if ctx.Err() == nil {
			return nil
		}
	}
	if err := a.holder.confirm(ctx); err != nil {
		a.record(failure{Error: err})
		return nil
	}
	if err := ctx.Err(); err != nil {
		if context.Cause(ctx) == context.DeadlineExceeded {
			err = context.DeadlineExceeded
		}
		a.giveUp(err)
		return nil
	}
	a.nodes.awaitHandshake(ctx, a.patience)
	conn := a.nodes.acquire(a.previous)
	if conn == nil {
		a.giveUp(ErrClosed)
		return nil
	}
	a.previous = conn.node
	return conn
}

func (a *attempts) record(f failure) {
	if a.err == nil {
		a.err = f.Error
	}
	outcome := max(a.err.Outcome, f.Outcome)
	// Running out of time tells less than the failure before it, and nothing tells more than a commit.
	if !f.isSilence() && (a.err.Outcome != NotReplicated || f.Outcome == NotReplicated) {
		a.err = f.Error
	}
	a.err.Outcome = outcome
}

// failed records an attempt, and pauses. It returns false if the call has ended with a.err.
func (a *attempts) failed(ctx context.Context, f failure) bool {
	if f.Reason == "" {
		f.Message = a.previous.address + ": " + f.Message
	}
	a.record(f)
	a.holder.failed(f)
	if f.retry && ctx.Err() == nil && (!f.waited || f.Reason == "" || f.Reason == "DEADLINE") {
		a.nodes.markFailed(a.previous)
	}
	if a.trip != nil && a.trip.leaves(ctx, f, a.err.Outcome) {
		return true
	}
	if !f.retry {
		if f.waited {
			a.err.cause = context.DeadlineExceeded
		}
		return false
	}
	if f.waited {
		a.patience = min(2*a.patience, maxTimeout)
	}
	sleep(ctx, f.delay+a.pauses.next())
	return true
}

// awaitToken waits until the budget pays for a repeat, if the failure was for lack of room.
func (a *attempts) awaitToken(ctx context.Context, f failure) {
	for f.Code == codes.ResourceExhausted && ctx.Err() == nil && !a.nodes.isClosed() && !a.repeats.take() {
		sleep(ctx, jittered(a.pauses.last))
	}
}

func (a *attempts) giveUp(cause error) {
	if a.err == nil {
		a.err = &Error{Code: codes.DeadlineExceeded, Message: "no attempt has ended"}
	}
	a.err.cause = cause
	switch cause {
	case context.DeadlineExceeded:
		a.err.Message = "timed out: " + a.err.Message
	case ErrClosed:
		a.err.Code, a.err.Reason, a.err.Message = codes.Canceled, "", "the client is closed"
	default:
		a.err.Code, a.err.Reason, a.err.Message = codes.Canceled, "", "the call was canceled"
	}
}

// call sends a request until it succeeds, fails for good, or time runs out. The request must be safe to repeat.
func (c *Client) call(ctx context.Context, method string, request, reply proto.Message) *Error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	commit, isCommit := reply.(*pb.CommitResponse)
	minTime := min(minWriteTime, time.Until(deadline)/10)
	a := c.newAttempts(request)
	defer a.trip.endWrite()
	for isRetry := false; ; isRetry = true {
		conn := a.acquire(ctx)
		if conn == nil {
			return a.trip.conclude(a.err)
		}
		if err := refuseLateRepeat(request); err != nil && isRetry {
			a.nodes.release(conn)
			a.record(failure{Error: err})
			return a.err
		}
		begun := time.Now()
		f := a.attempt(ctx, conn, method, request, reply)
		switch {
		case f != nil && isHolderQuestion(request) && f.Reason == "REGION_SEEDING":
			// Only a holder seeds, and its other shards may serve already.
			return nil
		case f != nil:
		// Within this call, which knows whether an earlier attempt may have been applied.
		case keepsWaiting(request, reply, deadline):
			continue
		case isCommit && !commit.Committed && a.trip.isInDoubt():
			message := "a check failed, perhaps because an earlier attempt in another region was applied"
			return &Error{Code: codes.Unavailable, Message: message, Outcome: Unknown}
		default:
			if written, hasToken := reply.(sessionReply); hasToken {
				a.trip.hasWritten(written.GetSessionToken())
			}
			return nil
		}
		// A server may end a wait long before the deadline of the call.
		f.retry = f.retry || f.waited && min(time.Since(begun), time.Until(deadline)) > firstPatience/2
		if !a.failed(ctx, *f) {
			return a.trip.conclude(a.err)
		}
		if a.awaitToken(ctx, *f); isCommit && time.Until(deadline) < minTime {
			<-ctx.Done()
		}
	}
}

// attempt sends a request once, and releases the connection.
func (a *attempts) attempt(parent context.Context, conn *connection, method string, request, reply proto.Message) *failure {
	defer a.nodes.release(conn)
	deadline, _ := parent.Deadline()
	if until := a.trip.waitUntil(deadline); until != deadline {
		var cancel context.CancelFunc
		parent, cancel = context.WithDeadline(parent, until)
		defer cancel()
	}
	size, begun := int64(proto.Size(request)), time.Now()
	isLarge := size > maxSharedBytes
	if isLarge {
		conn.uploading.Add(size)
		defer conn.uploading.Add(-size)
	}
	ctx, cancel := context.WithCancelCause(parent)
	defer cancel(nil)
	stop := a.supervise(ctx, cancel, conn, isLarge)
	sent, err := conn.invoke(ctx, method, request, reply, isLarge)
	if stop(); err != nil {
		f := a.judge(parent, conn, err, context.Cause(ctx), sent, time.Since(begun))
		return &f
	}
	conn.markReply(reply)
	if health, isCheck := reply.(*grpc_health_v1.HealthCheckResponse); isCheck && health.Status != grpc_health_v1.HealthCheckResponse_SERVING {
		return &failure{Error: refused(codes.Unavailable, "NO_LEADER", "%s is not ready", conn.node.address), retry: true}
	}
	a.repeats.succeeded()
	return nil
}

// judge classifies the error of an attempt, and notes what it says about the connection.
func (a *attempts) judge(ctx context.Context, conn *connection, err, cause error, sent bool, waited time.Duration) failure {
	if (cause == errSlow || cause == errSilent) && status.Code(err) == codes.Canceled {
		err = status.Error(codes.DeadlineExceeded, "")
	}
	f := classify(err, sent)
	if f.Reason != "" {
		conn.markReply(nil)
	}
	if f.isSilence() {
		f.Message = "no answer"
		if cause == errSilent && (sent || conn.node.hasOtherAddresses.Load()) || sent && cause != errSlow && conn.seemsDead(ctx, waited) {
			a.nodes.markSilent(conn)
		}
	}
	return f
}
