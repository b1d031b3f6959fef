package tombolo

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"

	pb "tombolo.example/tombolo/tombolov1"
)

// More than the budget has tokens.
const calls = 400

var overloaded = serverError(codes.ResourceExhausted, "OVERLOADED", "retry", "safe")

// putAll returns the errors of concurrent puts.
func putAll(keys *Namespace, timeout time.Duration) []error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	errs := make([]error, calls)
	var group sync.WaitGroup
	for i := range errs {
		group.Add(1)
		go func() {
			defer group.Done()
			errs[i] = keys.Put(ctx, "k", nil)
		}()
	}
	group.Wait()
	return errs
}

// counting returns a node that answers pings, and passes the number of each other attempt to the handler.
func counting(t *testing.T, handler func(grpc.ServerStream, int64) error) (*Namespace, *atomic.Int64) {
	attempts := new(atomic.Int64)
	return fake(t, func(stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method != pingMethod {
			if err := handler(stream, attempts.Add(1)); err != nil {
				return err
			}
		}
		return stream.SendMsg(&pb.CommitResponse{Committed: true})
	}), attempts
}

func hang(stream grpc.ServerStream, _ int64) error {
	<-stream.Context().Done()
	return stream.Context().Err()
}

func TestBudgetLimitsRepeatsThatAddLoad(t *testing.T) {
	t.Parallel()
	for outcome, handler := range map[Outcome]func(grpc.ServerStream, int64) error{
		Unknown:    hang,
		NotApplied: func(grpc.ServerStream, int64) error { return overloaded },
	} {
		t.Run(outcome.String(), func(t *testing.T) {
			t.Parallel()
			keys, attempts := counting(t, handler)
			begun := time.Now()
			errs := putAll(keys, firstPatience*3/2)
			if tokens := budgetSize + time.Since(begun).Seconds()*tokensPerSecond; float64(attempts.Load()-calls) > tokens {
				t.Errorf("%d attempts with %.0f tokens", attempts.Load(), tokens)
			}
			// The deadline may cut off the attempt of a few.
			expected := 0
			for _, err := range errs {
				if OutcomeOf(err) == outcome {
					expected++
				}
			}
			if expected < calls/2 {
				t.Errorf("only %d errors have the outcome", expected)
			}
		})
	}
}

func TestSlowAttemptsAreAwaitedWithoutTokens(t *testing.T) {
	t.Parallel()
	keys, attempts := counting(t, func(stream grpc.ServerStream, attempt int64) error {
		if attempt <= calls {
			sleep(stream.Context(), firstPatience*3/2)
		}
		return stream.Context().Err()
	})
	keys.client.budget = budget{spent: 1e6, countedAt: time.Now()}
	ok(t, errors.Join(putAll(keys, patience)...))
	if attempts.Load() != calls {
		t.Errorf("%d attempts", attempts.Load())
	}
}

func TestAllCallsLeaveASilentConnectionWithoutTokens(t *testing.T) {
	t.Parallel()
	var dead atomic.Value
	keys := fake(t, func(stream grpc.ServerStream) error {
		from, _ := peer.FromContext(stream.Context())
		if dead.CompareAndSwap(nil, from.Addr.String()); dead.Load() == from.Addr.String() {
			return hang(stream, 0)
		}
		return stream.SendMsg(&pb.CommitResponse{Committed: true})
	})
	keys.client.budget = budget{spent: 1e6, countedAt: time.Now()}
	ok(t, errors.Join(putAll(keys, patience)...))
}
