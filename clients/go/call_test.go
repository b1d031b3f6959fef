package tombolo

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "tombolo.example/tombolo/tombolov1"
)

func TestOutcomeCoversAllAttempts(t *testing.T) {
	doubtful := serverError(codes.Unavailable, "OUTCOME_UNKNOWN", "retry", "same_id", "write", "may stand")
	for name, test := range map[string]struct {
		script  []error
		outcome Outcome
	}{
		"retried":           {[]error{draining, doubtful, nil}, Done},
		"refused":           {[]error{draining, denied}, NotApplied},
		"refused in doubt":  {[]error{doubtful, denied}, Unknown},
		"proxy":             {[]error{status.Error(codes.Unavailable, "502"), denied}, Unknown},
		"final in any code": {[]error{serverError(codes.Unavailable, "LATER", "retry", "never")}, NotApplied},
		"internal":          {[]error{serverError(codes.Internal, "INTERNAL", "retry", "never", "write", "may stand")}, Unknown},
		"committed":         {[]error{serverError(codes.DeadlineExceeded, "ACK_REGIONS_PENDING", "retry", "never", "write", "stands")}, NotReplicated},
	} {
		t.Run(name, func(t *testing.T) {
			ids := make(chan RequestID, 10)
			err := fake(t, func(stream grpc.ServerStream) error {
				id := received[pb.CommitRequest](stream).RequestId
				ids <- RequestID{id.Client, id.Number, test.outcome != NotApplied}
				if err := test.script[min(len(ids), len(test.script))-1]; err != nil {
					return err
				}
				return stream.SendMsg(&pb.CommitResponse{Committed: true})
			}).Put(ctx, "k", nil)
			if OutcomeOf(err) != test.outcome || len(ids) < len(test.script) ||
				errors.Is(err, ErrOutcomeUnknown) != (test.outcome == Unknown) ||
				errors.Is(err, ErrNotReplicated) != (test.outcome == NotReplicated) {
				t.Fatalf("%v after %d attempts: %v", OutcomeOf(err), len(ids), err)
			}
			first := <-ids
			for len(ids) > 0 {
				if id := <-ids; id != first {
					t.Errorf("the id has changed from %v to %v", first, id)
				}
			}
			if failure := new(Error); errors.As(err, &failure) && failure.RequestID != first {
				t.Errorf("the error has the id %v, not %v", failure.RequestID, first)
			}
		})
	}
}

func TestRefusedRepeatStaysUnknown(t *testing.T) {
	refusing := fake(t, func(grpc.ServerStream) error { return denied })
	doubting := fake(t, func(grpc.ServerStream) error {
		return serverError(codes.Internal, "INTERNAL", "retry", "never", "write", "may stand")
	})
	for outcome, first := range map[Outcome]*Namespace{NotApplied: refusing, Unknown: doubting} {
		err := first.Put(ctx, "k", nil)
		for range 2 {
			if err = refusing.Put(ctx, "k", nil, WithRequestID(err.(*Error).RequestID)); OutcomeOf(err) != outcome {
				t.Errorf("%v instead of %v", OutcomeOf(err), outcome)
			}
		}
	}
}

func TestCanceledWriteIsUnknownButNotARead(t *testing.T) {
	cancels := make(chan context.CancelFunc, 1)
	keys := fake(t, func(stream grpc.ServerStream) error {
		(<-cancels)()
		<-stream.Context().Done()
		return nil
	})
	next := func() context.Context {
		ctx, cancel := context.WithCancel(ctx)
		cancels <- cancel
		return ctx
	}
	if err := keys.Put(next(), "k", nil); !errors.Is(err, context.Canceled) || OutcomeOf(err) != Unknown {
		t.Error(err)
	}
	if _, err := keys.Get(next(), "k"); !errors.Is(err, context.Canceled) || OutcomeOf(err) != NotApplied {
		t.Error(err)
	}
}

func TestWriteThatWasNeverSentIsNotApplied(t *testing.T) {
	refuse := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return nil, errors.New("refused") })
	client := connect(t, Config{Endpoints: []string{"localhost:1"}, DialOptions: []grpc.DialOption{refuse}})
	short, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	if err := client.Namespace("default").Put(short, "k", nil); !errors.Is(err, context.DeadlineExceeded) || OutcomeOf(err) != NotApplied {
		t.Error(err)
	}
	client.Close()
	if err := client.Namespace("default").Put(ctx, "k", nil); !errors.Is(err, ErrClosed) || OutcomeOf(err) != NotApplied {
		t.Error(err)
	}
}

func TestSilentConnectionIsReplaced(t *testing.T) {
	t.Parallel()
	var dead atomic.Value
	short, cancel := context.WithCancel(ctx)
	defer cancel()
	keys := fake(t, func(stream grpc.ServerStream) error {
		from, _ := peer.FromContext(stream.Context())
		if dead.CompareAndSwap(nil, from.Addr.String()); dead.Load() == from.Addr.String() {
			time.AfterFunc(minCanceledSilence, cancel)
			<-stream.Context().Done()
		}
		return stream.SendMsg(&pb.GetResponse{Versions: versions("v")})
	})
	_, _ = keys.Get(short, "k")
	second, cancel2 := context.WithTimeout(ctx, patience)
	defer cancel2()
	conn := keys.client.nodes.acquire(nil)
	ok(t, conn.Invoke(second, pb.KvService_Get_FullMethodName, &pb.GetRequest{}, &pb.GetResponse{}))
}

func TestCanceledWaitKeepsAConnectionThatAnswers(t *testing.T) {
	t.Parallel()
	waiting := make(chan bool, 10)
	keys := fake(t, func(stream grpc.ServerStream) error {
		if string(received[pb.GetRequest](stream).Key) == "slow" {
			waiting <- true
			<-stream.Context().Done()
		}
		return stream.SendMsg(&pb.GetResponse{})
	})
	conn := keys.client.nodes.acquire(nil)
	slow, cancel := context.WithCancel(ctx)
	go func() {
		<-waiting
		must(keys.Read(ctx, "fast"))
		time.AfterFunc(time.Second, cancel)
	}()
	begun := time.Now()
	_, _ = keys.Read(slow, "slow")
	// On a stalled machine, the attempt reaches its own limit first.
	if time.Since(begun) < firstPatience && (conn.node.current != conn || !conn.node.failedAt.IsZero()) {
		t.Error("the node counts as failed")
	}
}

func TestShortWaitIsSilenceOnlyAtADeadline(t *testing.T) {
	for cause, want := range map[error]bool{context.Canceled: false, context.DeadlineExceeded: true} {
		ended, cancel := context.WithCancelCause(ctx)
		cancel(cause)
		if new(connection).seemsDead(ended, 2*minSilence) != want {
			t.Error(cause)
		}
	}
}

func TestLimitOfAnAttemptDoesNotEndAWaitForRegions(t *testing.T) {
	t.Parallel()
	var attempts atomic.Int32
	ok(t, fake(t, func(stream grpc.ServerStream) error {
		if attempts.Add(1) > 1 {
			return stream.SendMsg(&pb.CommitResponse{Committed: true})
		}
		time.Sleep(firstPatience * 6 / 10)
		return serverError(codes.DeadlineExceeded, "ACK_REGIONS_PENDING", "retry", "never", "write", "stands")
	}).Put(ctx, "k", nil, AckRegions(1)))
}

func TestRequestIDs(t *testing.T) {
	if id := requestIDFromText("default", []byte("k"), "order 7"); id != (RequestID{10473278047964947015, 8684927204806806186, false}) {
		t.Errorf("the other clients do not make %v", id)
	}
	var client Client
	perClient := map[uint64]int{}
	for range 2 * requestsPerClient {
		perClient[client.NewRequestID().Client]++
	}
	if len(perClient) != 2 {
		t.Error(perClient)
	}
}

func TestSessionKeepsConcurrentReplies(t *testing.T) {
	var session Session
	session.replace(nil, []byte("a"))
	session.replace([]string{"a"}, []byte("b"))
	session.replace([]string{"a"}, []byte("c"))
	parsed := must(ParseSession(tokenText.EncodeToString(pack(session.tokens))))
	if !slices.Equal(parsed.tokens, []string{"b", "c"}) {
		t.Error(parsed.tokens)
	}
	for _, set := range []string{"#", "#\x02\x01a", "#\x01\x05a", "#\x01\x01a\x01b"} {
		if _, err := ParseSession(tokenText.EncodeToString([]byte(set))); !errors.Is(err, ErrSessionTokenInvalid) {
			t.Errorf("%q: %v", set, err)
		}
	}
}

func TestSessionReportsLostWritesOnce(t *testing.T) {
	keys := fake(t, func(stream grpc.ServerStream) error {
		if string(received[pb.GetRequest](stream).SessionToken) != "rest" {
			return serverError(codes.FailedPrecondition, "SEEN_WRITES_LOST", "retry", "never", "session_token", "cmVzdA==")
		}
		return stream.SendMsg(&pb.GetResponse{})
	}).WithSession(&Session{tokens: []string{"all"}})
	if _, err := keys.Read(ctx, "k"); !errors.Is(err, ErrSeenWritesLost) {
		t.Error(err)
	}
	must(keys.Read(ctx, "k"))
}

func TestErrorsNameTheirCause(t *testing.T) {
	keys := fake(t, func(grpc.ServerStream) error { return denied })
	second := func(_ any, err error) error { return err }
	for cause, err := range map[string]error{
		"Endpoints is empty":    second(Connect(Config{})),
		"is not HOST:PORT":      second(Connect(Config{Endpoints: []string{"http://localhost:1"}})),
		"Config.Timeout":        second(Connect(Config{Endpoints: []string{"localhost:1"}, Timeout: time.Hour})),
		"needs Config.TLS":      second(Connect(Config{Endpoints: []string{"db.invalid:1"}, Token: "t"})),
		"only the options":      second(keys.Touch(ctx, "k", time.Hour, IfAbsent("k"))),
		"not a page token":      second(keys.Page(ctx, Query{After: "?"})),
		"Mirror.Save":           second(keys.Mirror(ctx, MirrorOptions{Saved: []byte("{}")})),
		"key is empty":          keys.Put(ctx, "k", nil, IdempotencyKey("")),
		"must be a JSON object": keys.Patch(ctx, "k", map[string]any(nil)),
		"json.RawMessage":       keys.Patch(ctx, "k", []byte(`{"a":1}`)),
		"cannot have a TTL":     keys.Delete(ctx, "k", TTL(time.Hour)),
		"entry that was read":   keys.Put(ctx, "k", nil, Replacing(Entry{})),
		"would delete all keys": second(keys.DeletePrefix(ctx, "")),
		"a name of its own":     second(Connect(Config{Regions: []Region{{Endpoints: []string{"localhost:1"}}}})),
		"UTF-8":                 keys.client.Namespace("\xff").Put(ctx, "k", nil),
	} {
		if err == nil || !strings.Contains(err.Error(), cause) || OutcomeOf(err) != NotApplied {
			t.Errorf("%s: %v", cause, err)
		}
	}
}

func TestSharedCallsAreRepeatedWithTheirIDsWhenTheStreamBreaks(t *testing.T) {
	listener, ids := must(net.Listen("tcp", "127.0.0.1:0")), make(chan uint64, 2)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		call := received[pb.MultiplexRequest](stream).Calls[0]
		if ids <- call.GetCommit().RequestId.Number; len(ids) == 1 {
			return serverError(codes.Unauthenticated, "UNAUTHENTICATED", "retry", "never", "write", "may stand")
		}
		response := &pb.MultiplexedReply_Commit{Commit: &pb.CommitResponse{Committed: true}}
		return stream.SendMsg(&pb.MultiplexResponse{Replies: []*pb.MultiplexedReply{{Id: call.Id, Response: response}}})
	}))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	client := connect(t, Config{Endpoints: []string{listener.Addr().String()}})
	conn := client.nodes.all[0].current
	bounded, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	conn.Connect()
	for state := conn.GetState(); state != connectivity.Ready && conn.WaitForStateChange(bounded, state); {
		state = conn.GetState()
	}
	conn.shared.running.Add(1)
	client.held.confirmed.Store("default", true)

	ok(t, client.Namespace("default").Put(ctx, "k", nil))
	first := <-ids
	equal(t, <-ids, first)
}
