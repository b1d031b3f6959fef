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

// supervise cancels an attempt with errSlow or errSilent if it is given up. A large request gets the time that those in
// flight may need. Only after the returned function may the caller use a.repeats again.
func (a *attempts) supervise(ctx context.Context, cancel context.CancelCauseFunc, conn *connection, isLarge bool) (stop func()) {
	interval, ended := a.patience/4, make(chan struct{})
	var slowAfter time.Time
	if isLarge {
		slowAfter = time.Now().Add(time.Duration(conn.uploading.Load()) * uploadTimePerByte)
	}
	ctx, end := context.WithCancel(ctx)
	// Few attempts last long enough to need a goroutine.
	timer := time.AfterFunc(interval, func() {
		defer close(ended)
		if cause := a.repeats.outwait(ctx, conn, interval, slowAfter); cause != nil {
			cancel(cause)
		}
	})
	return func() {
		if end(); !timer.Stop() {
			<-ended
		}
	}
}

// outwait pings the node of an attempt that has run for one interval, and returns why the attempt should end. Its limit
// is four intervals without a transfer. Without a token, it goes on for as long as its repeat would have.
func (r *repeats) outwait(ctx context.Context, conn *connection, interval time.Duration, slowAfter time.Time) error {
	for ticks, limit := 2, 4; ; ticks++ {
		if !conn.hasRepliedWithin(interval/2) && conn.isPinged.CompareAndSwap(false, true) {
			go conn.ping(ctx)
		}
		if sleep(ctx, interval); ctx.Err() != nil {
			return nil
		}
		switch {
		case conn.isReceiving(3 * interval):
			limit = ticks + 4
		case ticks >= 4 && !conn.hasRepliedWithin(3*interval):
			return errSilent
		case time.Now().Before(slowAfter):
			limit = ticks + 4
		case ticks == limit && r.take():
			return errSlow
		case ticks == limit:
			limit = 2*limit + 4
		}
	}
}

func (c *connection) ping(ctx context.Context) {
	defer c.isPinged.Store(false)
	switch status.Code(c.Invoke(ctx, pingMethod, &emptypb.Empty{}, &emptypb.Empty{})) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
	default:
		c.markReply(nil)
	}
}
