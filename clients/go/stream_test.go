package tombolo

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "tombolo.example/tombolo/tombolov1"
)

func TestScanContinuesAfterEachBreak(t *testing.T) {
	const all = "abcd"
	keys := fake(t, func(stream grpc.ServerStream) error {
		request := received[pb.ScanRequest](stream)
		done := len(request.PageToken)
		response := &pb.ScanResponse{Results: []*pb.KeyResult{{Key: []byte{all[done]}}}}
		if done+1 < len(all) {
			response.PageToken = []byte(all[:done+1])
		}
		_ = stream.SendMsg(response)
		return draining
	})
	first := must(keys.Page(ctx, Query{Limit: 3}))
	last := must(keys.Page(ctx, Query{After: first.Next}))
	if got := names(first.Entries) + "|" + names(last.Entries) + "|" + last.Next; got != "a b c|d|" {
		t.Error(got)
	}
}

func names(entries []Entry) string {
	var keys []string
	for _, entry := range entries {
		keys = append(keys, entry.Key)
	}
	return strings.Join(keys, " ")
}

func change(shard uint32, key string, current bool) *pb.WatchEvent {
	change := &pb.Change{Key: []byte(key), Kind: pb.ChangeKind_CHANGE_KIND_PUT, Version: versions("v")[0], Current: current}
	return &pb.WatchEvent{Shard: shard, Body: &pb.WatchEvent_Change{Change: change}}
}

func reset(shard uint32) *pb.WatchEvent {
	return &pb.WatchEvent{Shard: shard, Body: &pb.WatchEvent_Reset_{Reset_: &pb.Reset{}}}
}

func snapshotDone(shard, left uint32) *pb.WatchEvent {
	return &pb.WatchEvent{Shard: shard, Body: &pb.WatchEvent_SnapshotDone{SnapshotDone: &pb.SnapshotDone{ShardsLeft: left}}}
}

func send(stream grpc.ServerStream, token string, events ...*pb.WatchEvent) {
	_ = stream.SendMsg(&pb.WatchResponse{ResumeToken: []byte(token), Events: events})
}

func TestWatchYieldsWholeCommitsOnce(t *testing.T) {
	keys := fake(t, func(stream grpc.ServerStream) error {
		if received[pb.WatchRequest](stream).GetResumeToken() == nil {
			send(stream, "1")
			send(stream, "", change(0, "a", true))
			return draining
		}
		send(stream, "", change(0, "a", true))
		send(stream, "2", change(0, "b", true))
		return denied
	})
	var sizes []int
	var last error
	for batch, err := range keys.Watch(ctx, WatchOptions{}) {
		sizes, last = append(sizes, len(batch.Events)), err
	}
	if !slices.Equal(sizes, []int{0, 2, 0}) || !errors.Is(last, Reason("PERMISSION_DENIED")) {
		t.Error(sizes, last)
	}
}

func TestWatchConnectsOnceMoreWhenItsCredentialsEnd(t *testing.T) {
	keys := fake(t, func(stream grpc.ServerStream) error {
		if after := string(received[pb.WatchRequest](stream).GetResumeToken()); len(after) < 2 {
			send(stream, after+"1", change(0, "a", true))
		}
		return serverError(codes.Unauthenticated, "UNAUTHENTICATED", "retry", "never")
	})
	var sizes []int
	var last error
	for batch, err := range keys.Watch(ctx, WatchOptions{}) {
		sizes, last = append(sizes, len(batch.Events)), err
	}
	if !slices.Equal(sizes, []int{1, 1, 0}) || !errors.Is(last, Reason("UNAUTHENTICATED")) {
		t.Error(sizes, last)
	}
}

func keysOf(mirror *Mirror) string {
	return strings.Join(slices.Sorted(maps.Keys(mirror.All())), " ")
}

func TestMirrorKeepsKeysUntilTheSnapshotEnds(t *testing.T) {
	saved := []byte(`{"format":1,"namespace":"default"}`)
	for _, step := range []struct {
		events []*pb.WatchEvent
		want   string
	}{
		{[]*pb.WatchEvent{change(0, "a", true), change(0, "gone", true), change(1, "z", true), change(1, "lost", false)}, "a gone z"},
		{[]*pb.WatchEvent{reset(0), reset(3), reset(4), snapshotDone(3, 2)}, "a gone z"},
		{[]*pb.WatchEvent{change(4, "a", true), snapshotDone(4, 1)}, "a gone z"},
		{[]*pb.WatchEvent{snapshotDone(0, 0)}, "a z"},
	} {
		// Each step is a restart.
		mirror := must(fake(t, func(stream grpc.ServerStream) error {
			send(stream, "token", step.events...)
			return denied
		}).Mirror(ctx, MirrorOptions{Saved: saved}))
		<-mirror.done
		if got := keysOf(mirror); got != step.want || mirror.Err() == nil {
			t.Fatalf("%q instead of %q: %v", got, step.want, mirror.Err())
		}
		saved = must(mirror.Save())
	}
}

func TestMirrorStartsOverIfItsPositionIsRefused(t *testing.T) {
	saved := `{"format":1,"namespace":"default","token":"b2xk","keys":[{"key":"b2xk","shard":7}]}`
	mirror := must(fake(t, func(stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method != pb.WatchService_Watch_FullMethodName {
			return stream.SendMsg(&pb.GetNamespaceResponse{Namespace: &pb.Namespace{Rule: RuleLWW}})
		}
		if received[pb.WatchRequest](stream).GetSnapshot() == nil {
			return serverError(codes.InvalidArgument, "RESUME_TOKEN_INVALID", "retry", "never")
		}
		send(stream, "token", change(0, "new", true), snapshotDone(0, 0))
		return denied
	}).Mirror(ctx, MirrorOptions{Saved: []byte(saved)}))
	<-mirror.done
	if got := keysOf(mirror); got != "new" {
		t.Error(got, mirror.Err())
	}
}

func TestMirrorAnnouncesAnExpiryWithoutAnEvent(t *testing.T) {
	t.Parallel()
	mirror := must(fake(t, func(stream grpc.ServerStream) error {
		expiring := change(0, "a", true)
		expiring.GetChange().Version.ExpireTime = timestamppb.New(time.Now().Add(300 * time.Millisecond))
		send(stream, "token", expiring, change(0, "b", true))
		<-stream.Context().Done()
		return nil
	}).Mirror(ctx, MirrorOptions{Saved: []byte(`{"format":1,"namespace":"default"}`)}))
	defer mirror.Close()
	bounded, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for values, err := range mirror.Updates(bounded) {
		if ok(t, err); len(values) == 1 && values["b"] != nil {
			break
		}
	}
}

type flakyToken struct{ calls atomic.Int32 }

func (*flakyToken) RequireTransportSecurity() bool { return false }

func (f *flakyToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if f.calls.Add(1)%2 == 1 {
		return nil, errors.New("the token service is busy")
	}
	return nil, nil
}

func TestSourceOfTokensIsAskedAgain(t *testing.T) {
	node := fake(t, func(stream grpc.ServerStream) error {
		return stream.SendMsg(&pb.WatchResponse{ResumeToken: []byte("t")})
	})
	options := []grpc.DialOption{grpc.WithPerRPCCredentials(&flakyToken{})}
	keys := connect(t, Config{Endpoints: []string{node.client.nodes.all[0].address}, DialOptions: options}).Namespace("default")
	batches := 0
	for _, err := range keys.Watch(ctx, WatchOptions{}) {
		if ok(t, err); batches == 2 {
			break
		}
		batches++
	}
}
