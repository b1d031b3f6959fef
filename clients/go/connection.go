// A connection to a node, and the signs that it is alive.

package tombolo

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

const (
	// Waits that time out with less silence in total say nothing about their connection.
	minSilence = 250 * time.Millisecond
	// The same for a wait that the caller cancels. That may be the caller's own timeout of one second.
	minCanceledSilence = 900 * time.Millisecond
	// More than the headers of a reply, and less than the bytes that count as a part of a large one.
	replyOverhead, minTransfer = 256, 4096
	// 128 kbit/s, the slowest link on which a large request needs only one attempt.
	uploadTimePerByte = time.Second / 16_000
	dialTimeout       = time.Second
)

type connection struct {
	*grpc.ClientConn
	// For large requests, so that neither pings nor small calls wait behind them. The first of them opens it.
	uploads *grpc.ClientConn
	// The bytes of those in flight.
	uploading atomic.Int64
	node      *node
	users     int
	isPinged  atomic.Bool
	shared    sharedCalls

	mutex                        sync.Mutex
	repliedAt, readAt, givenUpAt time.Time
	// The bytes that have arrived, and that belong to no complete reply.
	partial int
	// How long calls have waited in vain since the last reply.
	silence time.Duration
}

// markReply takes nil for an error.
func (c *connection) markReply(reply proto.Message) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.repliedAt, c.silence = time.Now(), 0
	if c.partial -= replyOverhead; c.partial > 0 {
		c.partial -= proto.Size(reply)
	}
	c.partial = max(0, c.partial)
}

func (c *connection) hasRepliedWithin(age time.Duration) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return time.Since(c.repliedAt) < age
}

// isReceiving reports whether a part of a large reply has arrived within this time. Other replies may be behind it.
func (c *connection) isReceiving(age time.Duration) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.partial >= minTransfer && time.Since(c.readAt) < age
}

// seemsDead judges a wait that has just ended without an answer. A healthy node answers before a deadline, but it cannot
// foresee a cancellation.
func (c *connection) seemsDead(ctx context.Context, waited time.Duration) bool {
	if c.isReceiving(min(waited, minCanceledSilence)) {
		return false
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.silence += min(waited, time.Since(c.givenUpAt), time.Since(c.repliedAt))
	c.givenUpAt = time.Now()
	if ctx.Err() != context.Canceled || context.Cause(ctx) == context.DeadlineExceeded {
		return max(waited, c.silence) >= minSilence
	}
	return c.silence >= minCanceledSilence
}

// Close closes both connections.
func (c *connection) Close() error {
	return errors.Join(c.ClientConn.Close(), c.uploads.Close())
}

// dialMetered opens the socket of ClientConn.
func (c *connection) dialMetered(ctx context.Context, _ string) (net.Conn, error) {
	socket, err := c.node.dialAddress(ctx, 1)
	if err != nil {
		return nil, err
	}
	return meteredSocket{socket, c}, nil
}

// dialAddress begins with the address of the name that is so many after the last one. A frozen node accepts
// connections, so each new connection must try another address.
func (n *node) dialAddress(ctx context.Context, step int64) (net.Conn, error) {
	host, port, _ := net.SplitHostPort(n.address)
	addresses, err := net.DefaultResolver.LookupHost(ctx, cmp.Or(host, "localhost"))
	slices.Sort(addresses)
	n.hasOtherAddresses.Store(len(addresses) > 1)
	for left := len(addresses); left > 0; left, step = left-1, 1 {
		dialer := net.Dialer{}
		if left > 1 {
			dialer.Timeout = dialTimeout
		}
		var socket net.Conn
		address := addresses[(n.dials.Add(step)-1+int64(len(addresses)))%int64(len(addresses))]
		if socket, err = dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, port)); err == nil {
			return socket, nil
		}
	}
	return nil, err
}

type meteredSocket struct {
	net.Conn
	owner *connection
}

func (s meteredSocket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	s.owner.mutex.Lock()
	defer s.owner.mutex.Unlock()
	s.owner.partial, s.owner.readAt = s.owner.partial+count, time.Now()
	return count, err
}
