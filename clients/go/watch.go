package tombolo

import (
	"cmp"
	"context"
	"iter"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "tombolo.example/tombolo/tombolov1"
)

// WatchOptions select the keys and the start of a watch. The zero value watches all changes from now on.
type WatchOptions struct {
	Prefix string
	// Start is the first key, and End the key after the last one.
	Start, End string
	// Snapshot begins with the current data.
	Snapshot bool
	// After is the Token of a batch, from any region. If set, the watch continues there, and ignores Snapshot.
	After string
	// Previous adds the replaced versions to the Proto of each change.
	Previous bool
	// CheckpointInterval is the longest time without a batch, 2 seconds by default. After three missed ones, the watch
	// moves to another node.
	CheckpointInterval time.Duration
}

// Batch has consecutive events of one shard, and never ends within a commit. A batch without events is a checkpoint.
type Batch struct {
	Events []Event
	// Token is text for [WatchOptions.After]. Store it together with the effects of the events, or after them.
	Token string
}

// EventKind says what an [Event] reports.
type EventKind int

// The kinds of events.
const (
	// EventPut reports a write, or a key in a snapshot.
	EventPut EventKind = iota + 1
	// EventDelete reports a deletion.
	EventDelete
	// EventReset says that changes of the shard were missed. A snapshot of the shard follows.
	EventReset
	// EventSnapshotDone ends the snapshot of the shard.
	EventSnapshotDone
)

// Event is a step of the change feed; see docs/concepts/change-feed.md.
type Event struct {
	Kind  EventKind
	Shard uint32
	Key   string
	// Value has the bytes of a put. Siblings and the elements of typed values are in Proto.
	Value []byte
	// Expires is zero if the value never expires.
	Expires time.Time
	// Current says that the key still has the result of this event. A copy applies only such events.
	Current bool
	// Proto has all details.
	Proto *pb.WatchEvent
}

// newEvent returns false for checkpoints, and for events of later releases.
func newEvent(proto *pb.WatchEvent) (Event, bool) {
	event := Event{Shard: proto.Shard, Proto: proto}
	var version *pb.Version
	switch body := proto.Body.(type) {
	case *pb.WatchEvent_Change:
		event.Kind, event.Key, event.Current, version = EventPut, string(body.Change.Key), body.Change.Current, body.Change.Version
		if body.Change.Kind == pb.ChangeKind_CHANGE_KIND_DELETE {
			event.Kind = EventDelete
		}
	case *pb.WatchEvent_SnapshotEntry:
		event.Kind, event.Key, event.Current = EventDelete, string(body.SnapshotEntry.Key), true
		if versions := body.SnapshotEntry.Versions; len(versions) > 0 {
			event.Kind, version = EventPut, versions[0]
		}
	case *pb.WatchEvent_Reset_:
		event.Kind = EventReset
	case *pb.WatchEvent_SnapshotDone:
		event.Kind = EventSnapshotDone
	}
	event.Value = version.GetValue().GetData()
	if expires := version.GetExpireTime(); expires != nil {
		event.Expires = expires.AsTime()
	}
	return event, event.Kind != 0
}

// Watch iterates over changes until the context ends or an error is final. Once a node has answered, it outlasts splits
// and outages of any length. To keep a copy of the keys, use [Namespace.Mirror].
func (n *Namespace) Watch(ctx context.Context, options WatchOptions) iter.Seq2[Batch, error] {
	return func(yield func(Batch, error) bool) {
		if err := n.watch(ctx, options, func(batch Batch) bool { return yield(batch, nil) }); err != nil {
			yield(Batch{}, err)
		}
	}
}

// snapshotLevel is Linearizable, unless one node's data is enough.
func (n *Namespace) snapshotLevel() Consistency {
	if n.consistency == Local || n.consistency == Causal && n.session == nil {
		return Local
	}
	return Linearizable
}

// awaitSession waits until a snapshot would have what the session has seen, and what a Global read needs.
func (n *Namespace) awaitSession(ctx context.Context, options WatchOptions) error {
	if n.consistency != Global {
		if n.session == nil || n.consistency == Local {
			return nil
		}
		n = n.WithConsistency(Causal)
	}
	_, err := n.Page(ctx, Query{Prefix: options.Prefix, Start: options.Start, End: options.End, KeysOnly: true, Limit: 1})
	return err
}

func (n *Namespace) watch(ctx context.Context, options WatchOptions, yield func(Batch) bool) error {
	after, err := tokenText.DecodeString(options.After)
	if err != nil {
		return refused(codes.InvalidArgument, ErrResumeTokenInvalid, "WatchOptions.After is not the token of a batch")
	}
	if options.CheckpointInterval < 0 {
		return invalid("WatchOptions.CheckpointInterval is negative")
	}
	if options.Snapshot && len(after) == 0 {
		if err := n.awaitSession(ctx, options); err != nil {
			return err
		}
	}
	interval := cmp.Or(options.CheckpointInterval, 2*time.Second)
	// The events since the last token. A new stream sends them again.
	var pending []Event
	request := func() proto.Message {
		pending = nil
		request := &pb.WatchRequest{
			Namespace: n.name, Prefix: []byte(options.Prefix), StartKey: []byte(options.Start), EndKey: []byte(options.End),
			Previous: options.Previous, CheckpointInterval: durationpb.New(interval), ContinueAtSplits: true,
		}
		if len(after) > 0 {
			request.Start = &pb.WatchRequest_ResumeToken{ResumeToken: after}
		} else if options.Snapshot {
			request.Start = &pb.WatchRequest_Snapshot{Snapshot: &pb.Snapshot{}}
			request.Linearizable = n.snapshotLevel() == Linearizable
		}
		return request
	}
	receive := func(response *pb.WatchResponse) bool {
		for _, received := range response.Events {
			if event, isKnown := newEvent(received); isKnown {
				pending = append(pending, event)
			}
		}
		if len(response.ResumeToken) == 0 {
			return true
		}
		batch := Batch{pending, tokenText.EncodeToString(response.ResumeToken)}
		after, pending = response.ResumeToken, nil
		return yield(batch)
	}
	responses := stream[pb.WatchResponse]{pb.WatchService_Watch_FullMethodName, request, receive, nil, interval}
	if err := responses.run(ctx, n.client); err != nil {
		return err.ofRead()
	}
	return nil
}
