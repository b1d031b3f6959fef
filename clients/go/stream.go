// The attempts of a stream.

package tombolo

import (
	"context"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// Unlike a deadline, it limits only how long a node waits before its first response.
const startTimeoutHeader = "x-tombolo-start-timeout"

// stream describes a server stream that can be resumed.
type stream[Response any] struct {
	method string
	// request returns the request that continues after the responses so far.
	request func() proto.Message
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
	timeout, until := time.AfterFunc(c.timeout, func() { cancel(context.DeadlineExceeded) }), time.Now().Add(c.timeout)
	defer timeout.Stop()
	a := c.newAttempts(s.request())
	for conn := a.acquire(ctx); conn != nil; conn = a.acquire(ctx) {
		responses := 0
		f := s.attempt(ctx, &a, conn, until, func(response *Response) bool {
			timeout.Stop()
			// A watch begins with a checkpoint even on a node that cannot serve it.
			if responses++; responses > 1 || s.heartbeat == 0 {
				a.err, a.pauses.current, a.patience = nil, 0, c.firstPatience()
				a.trip.succeeded()
			}
			more := s.receive(response)
			if s.heartbeat == 0 {
				a.repeats.succeeded()
				timeout.Reset(c.timeout)
				until = time.Now().Add(c.timeout)
			}
			return more
		})
		if f == nil || s.heartbeat == 0 && s.isComplete() {
			return nil
		}
		// The token of an open stream has expired or was revoked. The client may have a new one.
		f.retry = f.retry || f.waited || responses > 0 && f.Code == codes.Unauthenticated
		if !a.failed(ctx, *f) {
			break
		}
		if s.heartbeat == 0 {
			a.awaitToken(ctx, *f)
		}
	}
	return a.err
}

// attempt reads from one node, and releases the connection. The time that receive takes does not count as silence.
func (s stream[Response]) attempt(
	parent context.Context, a *attempts, conn *connection, until time.Time, receive func(*Response) bool,
) *failure {
	defer a.nodes.release(conn)
	ctx, cancel := context.WithCancelCause(parent)
	defer cancel(nil)
	if deadline, hasOne := parent.Deadline(); hasOne && deadline.Before(until) {
		until = deadline
	}
	if s.heartbeat == 0 {
		left := max(1, time.Until(a.trip.waitUntil(until)).Milliseconds())
		ctx = metadata.AppendToOutgoingContext(ctx, startTimeoutHeader, fmt.Sprintf("%dm", left))
	}
	since, stop := time.Now(), a.supervise(ctx, cancel, conn, false)
	responses, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, s.method)
	sent := err == nil
	if sent {
		// After io.EOF, RecvMsg has the cause.
		if err = responses.SendMsg(s.request()); err == io.EOF {
			err = nil
		}
	}
	for err == nil {
		response := new(Response)
		if err = responses.RecvMsg(response); err != nil {
			break
		}
		stop()
		conn.markReply(any(response).(proto.Message))
		if !receive(response) {
			return nil
		}
		if since = time.Now().Add(s.heartbeat); s.heartbeat == 0 {
			stop = a.supervise(ctx, cancel, conn, false)
		} else {
			stop = expectWithin(3*s.heartbeat+a.patience, cancel, conn)
		}
	}
	if stop(); err == io.EOF && s.heartbeat == 0 {
		return nil
	}
	f := a.judge(parent, conn, err, context.Cause(ctx), sent, max(0, time.Since(since)))
	return &f
}

// expectWithin cancels an endless stream if its next response is late, unless a large one is arriving.
func expectWithin(limit time.Duration, cancel context.CancelCauseFunc, conn *connection) (stop func()) {
	ctx, end := context.WithCancel(context.Background())
	timer := time.AfterFunc(limit, func() {
		for ctx.Err() == nil && conn.isReceiving(firstPatience) {
			sleep(ctx, firstPatience/4)
		}
		if ctx.Err() == nil {
			cancel(errSilent)
		}
	})
	return func() {
		end()
		timer.Stop()
	}
}
