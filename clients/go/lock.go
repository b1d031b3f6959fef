// Locks, as leases with fencing numbers. src/core/lock.rs has the form of their keys and values, which servers
// recognize.
//
// Invariant: the holder counts its lease from before it sends a write, and gives up with a third of it left. So it stops
// before the server lets another one in.

package tombolo

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"google.golang.org/grpc/codes"

	pb "tombolo.example/tombolo/tombolov1"
)

const (
	lockPollInterval, lockRetryPause = 200 * time.Millisecond, 100 * time.Millisecond
	// How long an acquisition that has failed waits until it is undone.
	lockUndoTimeout = 2 * time.Second
	// The low bits of a fencing number are the sequence number; the incarnation is above them.
	fencingSeqBits = 48
)

// LockOptions change [Namespace.Lock]. The zero value waits for the lock, with a time to live of 30 seconds. If several
// regions hold the namespace, Global or Regional must be set.
type LockOptions struct {
	// TTL is how long the lock outlasts a holder that has crashed: one second to one day.
	TTL time.Duration
	// Holder describes this program to those that wait. By default, it is the host's name and the process id.
	Holder string
	// Global takes the lock that holds across regions. Its namespace needs a home.
	Global bool
	// Regional takes the lock that excludes only the clients of this region.
	Regional bool
	// NoWait fails with [ErrLockHeld] instead of waiting.
	NoWait bool
}

// Lock is a lock that was taken. It is renewed until [Lock.Release].
type Lock struct {
	keys          *Namespace
	key           string
	value         []byte
	ttl           time.Duration
	fencingNumber uint64
	held          context.Context
	end           context.CancelCauseFunc
}

// Lock waits until it has the lock, or the context ends. It shares its locks with the other clients and `tombolo lock`.
// With several regions, a lock that is not global is always that of the first.
func (n *Namespace) Lock(ctx context.Context, name string, options LockOptions) (*Lock, error) {
	host, _ := os.Hostname()
	ttl, holder := cmp.Or(options.TTL, 30*time.Second), cmp.Or(options.Holder, fmt.Sprintf("%s:%d", host, os.Getpid()))
	if name == "" || ttl < time.Second || ttl > 24*time.Hour {
		return nil, invalid("a lock needs a name, and a TTL of one second to one day")
	}
	if options.Regional {
		holder += " [regional]"
	}
	value := fmt.Appendf(nil, "%s [ttl=%dms] (%016x%016x)", holder, ttl.Milliseconds(), rand.Uint64(), rand.Uint64())
	l := &Lock{keys: n.client.Namespace(n.name), value: value, ttl: ttl}
	if options.Global {
		l.key = name + "@*"
	}
	for mayHold := false; ; sleep(ctx, lockPollInterval/2+rand.N(lockPollInterval)) {
		var sent time.Time
		var err error
		if l.key == "" {
			err = l.findRegion(ctx, name)
		}
		if err == nil {
			sent, err = l.take(ctx)
			mayHold = mayHold && !errors.Is(err, ErrLockHeld) || OutcomeOf(err) != NotApplied || errors.Is(err, ErrLockLost)
		}
		if err == nil {
			l.held, l.end = context.WithCancelCause(context.WithoutCancel(ctx))
			go func() { l.end(l.renewUntilLost(sent)) }()
			return l, nil
		}
		if options.NoWait || ctx.Err() != nil || !mayLockLater(err) {
			if mayHold {
				undo, cancel := context.WithTimeout(context.WithoutCancel(ctx), lockUndoTimeout)
				defer cancel()
				_ = l.remove(undo) // Otherwise it expires.
			}
			if failure := (*Error)(nil); errors.As(err, &failure) {
				failure.cause = cmp.Or(failure.cause, ctx.Err())
			}
			return nil, err
		}
	}
}

func mayLockLater(err error) bool {
	var failure *Error
	if !errors.As(err, &failure) || errors.Is(err, ErrClosed) {
		return false
	}
	switch failure.Reason {
	// An operator can bring a region back.
	case ErrLockHeld, ErrLockLost, "COUNTERS_WENT_BACK", "REGION_FENCED":
		return true
	case "QUOTA_EXCEEDED":
		return false
	}
	return !isRefusal(failure.Code)
}

// findRegion sets the key of a regional lock, and the client for it.
func (l *Lock) findRegion(ctx context.Context, name string) error {
	client := l.keys.client
	if regions := client.regions; regions != nil {
		first := regions.all[0]
		policy, err := regions.policy(ctx, l.keys.name)
		if err = cmp.Or(err, regions.confirm(ctx, first)); err != nil {
			return err.ofRead()
		}
		if !holds(policy, first) {
			return refused(codes.FailedPrecondition, "NOT_HOLDER", "locks are taken in the first region, but %s does not hold %q", first.name, l.keys.name)
		}
		client = first.client
	}
	if client.regionName.Load() == nil {
		// If the endpoints were of several regions, programs with one configuration could take different locks.
		var cluster *pb.GetClusterResponse
		err, isDone := startJob(func() (err *failure) {
			cluster, err = client.nodes.askAll(client.timeout, minSilence)
			return err
		}).wait(ctx)
		if !isDone {
			err = silence()
		}
		if err != nil {
			return err.ofRead()
		}
		client.regionName.Store(&cluster.Region)
	}
	l.keys, l.key = client.Namespace(l.keys.name), name+"@"+*client.regionName.Load()
	return nil
}

// take returns when the last confirmed write was sent. It is safe to repeat.
func (l *Lock) take(ctx context.Context) (time.Time, error) {
	sent := time.Now()
	results, err := l.keys.Commit(ctx, []Write{Put(l.key, l.value, TTL(l.ttl))}, IfAbsent(l.key))
	if failed := (*CheckError)(nil); errors.As(err, &failed) {
		holder, _ := failed.Failed[0].Bytes()
		return sent, refused(codes.FailedPrecondition, ErrLockHeld, "the lock %q is held by %.200q", l.key, holder)
	}
	if err != nil {
		return sent, err
	}
	dot := results[0].GetDot()
	l.fencingNumber = uint64(max(dot.GetIncarnation(), 1)-1)<<fencingSeqBits | dot.GetSeq()
	// The acquisition was slow, as during an election.
	if time.Since(sent) > l.ttl/3 {
		if sent = time.Now(); l.renew(ctx) != nil || time.Since(sent) >= l.ttl*2/3 {
			return sent, lockLost("it expired before the region confirmed it")
		}
	}
	return sent, nil
}

func (l *Lock) renew(ctx context.Context) error {
	return l.keys.Put(ctx, l.key, l.value, TTL(l.ttl), IfValue(l.key, l.value))
}

func (l *Lock) remove(ctx context.Context) error {
	err := l.keys.Delete(ctx, l.key, IfValue(l.key, l.value))
	if errors.Is(err, ErrCheckFailed) {
		return lockLost(lockReplaced)
	}
	return err
}

const lockReplaced = "its key has expired, or was deleted or replaced"

func lockLost(cause string) error {
	return refused(codes.FailedPrecondition, ErrLockLost, "the lock is lost: %s", cause)
}

func (l *Lock) renewUntilLost(sent time.Time) error {
	for {
		ctx, cancel := context.WithDeadline(l.held, sent.Add(l.ttl*2/3))
		sleep(ctx, time.Until(sent.Add(l.ttl/6)))
		var err error
		for ctx.Err() == nil {
			if sent, err = time.Now(), l.renew(ctx); err == nil || errors.Is(err, ErrCheckFailed) || errors.Is(err, ErrClosed) {
				break
			}
			sleep(ctx, lockRetryPause)
		}
		err = cmp.Or(err, ctx.Err())
		if cancel(); errors.Is(err, ErrCheckFailed) {
			return lockLost(lockReplaced)
		} else if err != nil {
			return lockLost(fmt.Sprintf("it was not renewed in time: %v", err))
		}
	}
}

// FencingNumber is higher than that of every earlier holder of this lock.
func (l *Lock) FencingNumber() uint64 { return l.fencingNumber }

// Context ends when the lock is released or lost. If it is lost, the cause is [ErrLockLost]; after failed renewals, a
// third of the time to live is then left to stop working.
func (l *Lock) Context() context.Context { return l.held }

// Release frees the lock. It fails with [ErrLockLost] if the key no longer had this holder's value.
func (l *Lock) Release(ctx context.Context) error {
	l.end(nil)
	return l.remove(ctx)
}
