// The attempts of calls and streams.

package tombolo

import (
	"context"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The limit of a call's first attempt. It doubles whenever an attempt reaches it, so that slow calls succeed.
const firstPatience = 2 * time.Second

// attempts is the state of one call, or of a stream since it last made progress.
type attempts struct {
	nodes    *nodes
	previous *node
	patience time.Duration
	pauses   pauses
	repeats  repeats
	// The most telling error so far, with the outcome of all attempts.
	err *Error
}

func (c *Client) newAttempts() attempts {
	pauses := pauses{first: 20 * time.Millisecond, last: time.Second}
	return attempts{nodes: c.nodes, patience: firstPatience, pauses: pauses, repeats: repeats{budget: &c.budget}}
}

// acquire returns the connection for the next attempt, or nil if the call has ended with a.err.
func (a *attempts) acquire(ctx context.Context) *connection {
	if err := ctx.Err(); err != nil {
		if context.Cause(ctx) == context.DeadlineExceeded {
			err = context.DeadlineExceeded
		}
		a.giveUp(err)
		return nil
	}
	conn := a.nodes.acquire(a.previous)
	if conn == nil {
		a.giveUp(ErrClosed)
		return nil
	}
	a.previous = conn.node
	return conn
}

// failed records an attempt, and pauses. It returns false if the call has ended with a.err.
func (a *attempts) failed(ctx context.Context, f failure) bool {
	if f.Reason == "" {
		f.Message = a.previous.address + ": " + f.Message
	}
	if a.err == nil {
		a.err = f.Error
	}
	outcome := max(a.err.Outcome, f.Outcome)
	// Running out of time tells less than the failure before it, and nothing tells more than a commit.
	if !f.isSilence() && (a.err.Outcome != NotReplicated || f.Outcome == NotReplicated) {
		a.err = f.Error
	}
	a.err.Outcome = outcome
	if !f.retry {
		if f.waited {
			a.err.cause = context.DeadlineExceeded
		}
		return false
	}
	if f.waited {
		a.patience = min(2*a.patience, maxTimeout)
	}
	if ctx.Err() == nil && (!f.waited || f.Reason == "" || f.Reason == "DEADLINE") {
		a.nodes.markFailed(a.previous)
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
func (c *Client) call(ctx context.Context, method string, request, reply any) *Error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	for a := c.newAttempts(); ; {
		conn := a.acquire(ctx)
		if conn == nil {
			return a.err
		}
		begun := time.Now()
		attempt, end := a.supervise(ctx, conn)
		sent, err := conn.invoke(attempt, method, request, reply)
		cause := context.Cause(attempt)
		end()
		c.nodes.release(conn)
		if err == nil {
			conn.markReply()
			a.repeats.succeeded()
			// Within this call, which knows whether an earlier attempt may have been applied.
			if keepsWaiting(request, reply, deadline) {
				continue
			}
			return nil
		}
		if (cause == errSlow || cause == errSilent) && status.Code(err) == codes.Canceled {
			err = status.Error(codes.DeadlineExceeded, "")
		}
		f := classify(err, sent)
		if f.Reason != "" {
			conn.markReply()
		}
		if f.isSilence() {
			f.Message = "no answer"
			if sent && cause != errSlow && conn.seemsDead(ctx, time.Since(begun)) {
				c.nodes.markSilent(conn)
			}
		}
		// A server may end a wait long before the deadline of the call.
		f.retry = f.retry || f.waited && min(time.Since(begun), time.Until(deadline)) > firstPatience/2
		if !a.failed(ctx, f) {
			return a.err
		}
		a.awaitToken(ctx, f)
	}
}

// stream describes a server stream that can be resumed.
type stream[Response any] struct {
	method string
	// request returns the request that continues after the responses so far.
	request func() any
	// receive returns false to end the stream.
	receive func(*Response) bool
	// isComplete reports whether the last response has arrived. It is nil for an endless stream.
	isComplete func() bool
	// An endless stream has a response this often, and outlasts any outage once a node has answered.
	// In other streams, the client's timeout bounds the wait for each response.
	heartbeat time.Duration
}

// run returns nil at the end of the stream, or when receive has ended it.
func (s stream[Response]) run(ctx context.Context, c *Client) *Error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(c.timeout, func() { cancel(context.DeadlineExceeded) })
	defer timeout.Stop()
	a := c.newAttempts()
	for conn := a.acquire(ctx); conn != nil; conn = a.acquire(ctx) {
		responses := 0
		err := s.attempt(ctx, c.nodes, conn, a.patience, func(response *Response) bool {
			timeout.Stop()
			// A watch begins with a checkpoint even on a node that cannot serve it.
			if responses++; responses > 1 || s.heartbeat == 0 {
				a.err, a.pauses.current = nil, 0
			}
			more := s.receive(response)
			if s.heartbeat == 0 {
				a.repeats.succeeded()
				timeout.Reset(c.timeout)
			}
			return more
		})
		if err == nil || s.heartbeat == 0 && (err == io.EOF || s.isComplete()) {
			return nil
		}
		f := classify(err, true)
		// The token of an open stream has expired or was revoked. The client may have a new one.
		f.retry = f.retry || f.waited || responses > 0 && f.Code == codes.Unauthenticated
		if responses > 1 {
			a.patience = firstPatience
		}
		if !a.failed(ctx, f) {
			break
		}
		if s.heartbeat == 0 {
			a.awaitToken(ctx, f)
		}
	}
	return a.err
}

// attempt reads from one node. The time that receive takes does not count as silence.
func (s stream[Response]) attempt(
	parent context.Context, nodes *nodes, conn *connection, patience time.Duration, receive func(*Response) bool,
) error {
	defer nodes.release(conn)
	ctx, cancel := context.WithCancel(parent)
	defer cancel()
	silence, since, due := time.AfterFunc(patience, cancel), time.Now(), time.Duration(0)
	defer silence.Stop()
	responses, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, s.method)
	if err == nil {
		// After io.EOF, RecvMsg has the cause.
		if err = responses.SendMsg(s.request()); err == io.EOF {
			err = nil
		}
	}
	for err == nil {
		response := new(Response)
		if err = responses.RecvMsg(response); err == nil {
			silence.Stop()
			conn.markReply()
			if !receive(response) {
				return nil
			}
			since, due = time.Now(), s.heartbeat
			silence.Reset(3*due + patience)
		}
	}
	if ctx.Err() == nil {
		return err
	}
	if responses != nil && conn.seemsDead(parent, time.Since(since)-due) {
		nodes.markSilent(conn)
	}
	return status.Error(codes.DeadlineExceeded, "no answer")
}
