// When an attempt is given up: if its node is silent, or if it is slow and the budget pays for its repeat.

package tombolo

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

// A health check needs no credentials, and is admitted under any load.
const pingMethod = "/grpc.health.v1.Health/Check"

var errSlow, errSilent = errors.New("the attempt is slow"), errors.New("the node is silent")

// supervise returns the context of an attempt, which ends with errSlow or errSilent if the attempt is given up.
// The function ends it, too. Only after that may the caller use a.repeats again.
func (a *attempts) supervise(parent context.Context, conn *connection) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(parent)
	patience, ended := a.patience, make(chan struct{})
	// Few attempts last long enough to need a goroutine.
	timer := time.AfterFunc(patience/4, func() {
		defer close(ended)
		cancel(a.repeats.outwait(ctx, conn, patience/4))
	})
	return ctx, func() {
		if cancel(nil); !timer.Stop() {
			<-ended
		}
	}
}

// outwait pings the node of an attempt that has run for one interval, and returns why the attempt should end. Its limit
// is four intervals. Without a token, it goes on for as long as its repeat would have.
func (r *repeats) outwait(ctx context.Context, conn *connection, interval time.Duration) error {
	for ticks, limit := 2, 4; ; ticks++ {
		if !conn.hasRepliedWithin(interval/2) && conn.isPinged.CompareAndSwap(false, true) {
			go conn.ping(ctx)
		}
		if sleep(ctx, interval); ctx.Err() != nil {
			return nil
		}
		if ticks >= 4 && !conn.hasRepliedWithin(3*interval) {
			return errSilent
		}
		if ticks == limit {
			if r.take() {
				return errSlow
			}
			limit = 2*limit + 4
		}
	}
}

func (c *connection) ping(ctx context.Context) {
	defer c.isPinged.Store(false)
	switch status.Code(c.Invoke(ctx, pingMethod, &emptypb.Empty{}, &emptypb.Empty{})) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
	default:
		c.markReply()
	}
}
